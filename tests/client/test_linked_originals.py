"""Tests that no command changes the files that a user has imported with `--link`."""

import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import Conflict
from gossipcache.home.directory import Home
from gossipcache.home.host import get_umask
from gossipcache.requests import VerifyRequest
from tests.embedded import EmbeddedDaemon

CONTENT = Random(0).randbytes(2 * 2**20 + 5)
EDITED = b"edited" + CONTENT[6:]

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def move_small_downloads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let an export move a downloaded file out of the store, which also changes its mode."""
    monkeypatch.setattr("gossipcache.transfer.store.download_finish.MIN_DETACHED_LEAVES", 1)


@pytest.fixture
def daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[EmbeddedDaemon]:
    """Yield a node whose leaves are so small that it links `CONTENT` within a directory."""
    monkeypatch.setattr("gossipcache.client.commands.import_.tree.LARGE_FILE_BYTES", 2**20)
    with EmbeddedDaemon(Home(tmp_path / "home"), {"transfer.leaf_size_bytes": 2**16}) as running:
        yield running


class Original:
    """A file that is imported as "model", alone or with its directory."""

    def __init__(self, daemon: EmbeddedDaemon, directory: Path, *, is_tree: bool) -> None:
        directory.mkdir()
        self.path = directory / "weights"
        self.path.write_bytes(CONTENT)
        self.source = directory if is_tree else self.path
        daemon.cache.import_file(self.source, "model", link=True, times=True)
        assert self.path.stat().st_nlink == 2

    def describe(self) -> tuple[int, int, int]:
        status = self.path.stat()
        return status.st_mode, status.st_mtime_ns, hash(self.path.read_bytes())

    def locate_in(self, output: Path) -> Path:
        return output / self.path.relative_to(self.source)

    def make_read_only(self) -> None:
        self.path.chmod(0o444 & ~get_umask())


@pytest.fixture(params=["file", "directory"])
def original(daemon: EmbeddedDaemon, tmp_path: Path, request: pytest.FixtureRequest) -> Original:
    return Original(daemon, tmp_path / "source", is_tree=request.param == "directory")


@pytest.mark.parametrize("command", ["get", "export"])
def test_link_is_copy_when_original_is_writable(
    daemon: EmbeddedDaemon, original: Original, tmp_path: Path, command: str
) -> None:
    before, output = original.describe(), tmp_path / "output"
    if command == "get":
        output = daemon.cache.get("model")
        assert not original.locate_in(output).stat().st_mode & 0o222
    else:
        daemon.cache.export("model", output, link=True)
    assert original.describe() == before
    assert not original.locate_in(output).samefile(original.path)


def test_update_of_linked_output_keeps_mode_and_time_of_original(
    daemon: EmbeddedDaemon, original: Original, tmp_path: Path
) -> None:
    original.make_read_only()
    before, output = original.describe(), tmp_path / "output"
    daemon.cache.export("model", output, link=True)
    assert original.locate_in(output).samefile(original.path)
    other = tmp_path / "other" / "weights"
    other.parent.mkdir()
    other.write_bytes(CONTENT)
    other.chmod(0o755)
    os.utime(other, (1000, 1000))
    daemon.cache.import_file(other.parent if output.is_dir() else other, "other", times=True)
    daemon.cache.export("other", output, overwrite=True)
    assert original.locate_in(output).stat().st_mtime == 1000
    assert original.describe() == before


def test_export_in_place_refuses_link_to_original(
    daemon: EmbeddedDaemon, original: Original, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before, output = original.describe(), tmp_path / "output"
    output.hardlink_to(original.path)
    daemon.put("other", b"other")
    monkeypatch.setattr("os.access", lambda *_path, **_how: False)  # A read-only directory.
    with pytest.raises(Conflict):
        daemon.cache.export("other", output, overwrite=True)
    assert original.describe() == before


@pytest.mark.parametrize("verifies_first", [False, True])
def test_repair_keeps_edit_of_original(
    daemon: EmbeddedDaemon, original: Original, tmp_path: Path, verifies_first: bool
) -> None:
    daemon.add_peer().cache.export("model", tmp_path / "remote")
    original.path.write_bytes(EDITED)
    before = original.describe()
    if verifies_first:
        with closing(ControlClient(daemon.home)) as client:
            assert client.send(VerifyRequest()).rotten
    daemon.cache.export("model", tmp_path / "output")
    assert original.locate_in(tmp_path / "output").read_bytes() == CONTENT
    assert original.describe() == before


def test_next_version_and_removal_keep_original(
    daemon: EmbeddedDaemon, original: Original, tmp_path: Path
) -> None:
    before, output = original.describe(), tmp_path / "output"
    peer = daemon.add_peer()
    peer.cache.export("model", tmp_path / "remote")
    original.locate_in(tmp_path / "remote").write_bytes(EDITED)
    peer.cache.import_file(tmp_path / "remote", "model", replace=True)
    daemon.cache.export("model", output)
    assert original.locate_in(output).read_bytes() == EDITED
    daemon.cache.delete("model")
    daemon.cache.gc(all=True)
    assert original.describe() == before
