"""Tests for the checks that precede a mount. They need no FUSE."""

import os
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossipcache.client.mount import session
from gossipcache.errors import Conflict, NotPermitted

NOBODY = 65534


@pytest.fixture
def user_directory():
    """Act as an ordinary user, because root may write anywhere. Provide a directory of theirs."""
    user_ids = os.getresuid()
    if os.geteuid() == 0:
        os.setresuid(NOBODY, NOBODY, 0)
    try:
        with tempfile.TemporaryDirectory(dir="/tmp") as directory:  # TMPDIR may be private.
            yield Path(directory)
    finally:
        os.setresuid(*user_ids)


@pytest.mark.parametrize("below", ["", "new/point"])
def test_mount_point_is_refused_when_it_is_not_writable(user_directory, below):
    (user_directory / "closed").mkdir(0o555)
    with (
        pytest.raises(NotPermitted, match="not writable"),
        session.prepare_mount_point(user_directory / "closed" / below),
    ):
        pass


@pytest.mark.parametrize("below", ["", "point"])
def test_mount_point_is_refused_when_a_file_is_in_the_way(tmp_path, below):
    (tmp_path / "file").touch()
    with pytest.raises(Conflict), session.prepare_mount_point(tmp_path / "file" / below):
        pass


def test_only_new_directories_are_removed(tmp_path):
    (tmp_path / "old").mkdir()
    for point in (tmp_path / "old", tmp_path / "old/new/point"):
        with session.prepare_mount_point(point):
            assert point.is_dir()
        assert list(tmp_path.rglob("*")) == [tmp_path / "old"]


def test_new_parents_are_removed_when_the_mount_point_cannot_be_created(tmp_path):
    with (
        pytest.raises(OSError, match="too long"),
        session.prepare_mount_point(tmp_path / "new" / ("x" * 300)),
    ):
        pass
    assert not any(tmp_path.iterdir())


def test_device_is_named_when_it_is_missing_or_closed(user_directory, monkeypatch):
    monkeypatch.setattr(session, "DEVICE", user_directory / "fuse")
    with pytest.raises(NotPermitted, match="fuse does not exist"):
        session.check_device()
    session.DEVICE.touch(0o400)
    with pytest.raises(NotPermitted, match="fuse, which has mode 0400"):
        session.check_device()
    session.DEVICE.chmod(0o600)
    session.check_device()


def test_refused_mount_advises_an_install_only_when_fusermount_is_missing(tmp_path, monkeypatch):
    def refuse(*_arguments, **_options):
        raise RuntimeError(1)

    monkeypatch.setattr(session, "load_fuse", lambda: refuse)
    monkeypatch.setattr(session.signal, "signal", lambda *_: None)  # Keep the runner's handlers.
    monkeypatch.setenv("PATH", str(tmp_path))
    for is_missing in (True, False):
        with pytest.raises(NotPermitted) as refused:
            session.serve(SimpleNamespace(was_mounted=False), tmp_path)
        assert ("install" in refused.value.hint) == is_missing
        (tmp_path / "fusermount3").touch(0o755)
