"""Tests for the directory that a host checks before it receives anything."""

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from gossipcache.errors import NotPermitted
from gossipcache.sending.host.receiver import _create_directory


@pytest.mark.parametrize(("number", "raised"), [(errno.EACCES, NotPermitted), (errno.EIO, OSError)])
def test_only_a_refusal_is_blamed_on_permissions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int, raised: type[Exception]
) -> None:
    call_libc = Mock(side_effect=OSError(number, "faccessat has failed"))
    monkeypatch.setattr("gossipcache.system.disk._call_libc", call_libc)
    with pytest.raises(raised):
        _create_directory(tmp_path)
