"""Tests that `send` never clears the home of the user who receives."""

from pathlib import Path

import pytest

from gossipcache import send
from gossipcache.errors import UsageError
from tests.fakes.hosts import FakeHosts, create_files, hosts

__all__ = ["hosts"]

pytestmark = pytest.mark.slow


@pytest.mark.smoke
def test_delete_refuses_home(hosts: FakeHosts, tmp_path: Path) -> None:
    source = create_files(tmp_path / "source", 1, 10)
    (hosts.a / "thesis").touch()
    with pytest.raises(UsageError):
        send(source, "a:..", as_name="a", delete=True, rsh=hosts.rsh)
    send(source, "a:..", as_name="a", rsh=hosts.rsh)
    assert (hosts.a / "thesis").exists()
    assert (hosts.a / "00").exists()
