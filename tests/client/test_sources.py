"""What the caller of an import gives to the node: an open file, or a stream."""

from __future__ import annotations

import errno
import os
import socket
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path, PurePath

import pytest

from gossipcache import Cache
from gossipcache.client.arguments import Importable
from gossipcache.client.sources import ImportSource
from gossipcache.errors import NotPermitted, UsageError
from gossipcache.home.directory import Home
from gossipcache.requests import MAX_BATCHED_FILE_BYTES, ImportRequest
from gossipcache.system.disk import OsDisk
from gossipcache.transfer.files.mtimes import pack_mtimes
from tests.fakes.served import Served, served


@pytest.fixture
def fake(tmp_path: Path) -> Iterator[Served]:
    with served(Home(tmp_path / "home")) as running:
        yield running


def content(path: str | Path) -> bytes:
    return b"".join(ImportSource.from_path(str(path)).open_stream(follow_links=False).parts)


def test_ordinary_files_are_opened_for_the_node(tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    (tmp_path / "file").write_bytes(b"x" * 5000)
    (tmp_path / "link").symlink_to("file")
    for name, size in (("empty", 0), ("file", 5000), ("link", 5000)):
        source = ImportSource.from_path(str(tmp_path / name))
        assert source.is_regular_file
        with source.open() as file:
            assert os.fstat(file.fileno()).st_size == size
    assert ImportSource.from_path(str(tmp_path)).is_directory


def test_files_of_the_kernel_are_read_whole() -> None:
    assert not ImportSource.from_path("/proc/version").is_regular_file
    assert content("/proc/version") == Path("/proc/version").read_bytes() != b""
    assert not ImportSource.from_path("/sys/kernel/mm/transparent_hugepage/enabled").is_regular_file


def test_a_pipe_is_read_to_its_end(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    os.write(writing, b"piped")
    threading.Timer(0.05, os.close, (writing,)).start()
    assert content(f"/dev/fd/{reading}") == b"piped"
    os.close(reading)


def test_a_socket_is_refused_by_name(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "socket"))
        with pytest.raises(UsageError, match="is a socket"):
            ImportSource.from_path(str(tmp_path / "socket"))


def test_what_is_not_there_is_named(tmp_path: Path) -> None:
    (tmp_path / "dangling").symlink_to("nothing")
    with pytest.raises(UsageError, match="does not exist"):
        ImportSource.from_path(str(tmp_path / "missing"))
    with pytest.raises(UsageError, match="broken symlink"):
        ImportSource.from_path(str(tmp_path / "dangling"))


def test_the_library_imports_all_kinds_of_files(fake: Served, tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"mine")
    (tmp_path / "large").write_bytes(bytes(MAX_BATCHED_FILE_BYTES + 1))
    cache = Cache(fake.home.path)
    cache.import_file(tmp_path / "file", "one", link=True)
    batch: list[Importable] = [
        (tmp_path / "file", "two"),
        ("/proc/version", "three"),
        (tmp_path / "missing", "four"),
        (tmp_path / "large", "five"),
    ]
    ended = list(cache.import_files(batch))
    assert [one.error is None for one in ended] == [True, True, False, True]
    assert isinstance(ended[2].error, UsageError)
    assert fake.node.tasks == {
        ("one", ""): b"mine",
        ("two", ""): b"mine",
        ("three", ""): Path("/proc/version").read_bytes(),
        ("five", ""): bytes(MAX_BATCHED_FILE_BYTES + 1),
    }


def test_a_pipe_among_many_files_is_opened_once(fake: Served, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    writing = subprocess.Popen(["sh", "-c", f"echo content > {tmp_path}/pipe"])
    (imported,) = Cache(fake.home.path).import_files([(tmp_path / "pipe", "x")])
    assert imported.get().size == len("content\n")
    assert writing.wait() == 0


def test_a_folder_is_sent_without_what_cannot_be_stored(fake: Served, tmp_path: Path) -> None:
    folder = tmp_path / "folder"
    folder.mkdir()
    (folder / "file").write_bytes(b"mine")
    os.mkfifo(folder / "pipe")
    imported = Cache(fake.home.path).import_file(folder, "tree")
    assert imported.skipped == (str(folder / "pipe"),)
    times = pack_mtimes([(folder / "file").stat().st_mtime_ns])
    assert fake.node.requests[-1] == ImportRequest(folder, "tree", is_tree=True, times=times)
    assert fake.node.tasks["tree", ""].endswith(b"mine")


def test_the_name_of_a_folder_may_be_no_unicode(fake: Served, tmp_path: Path) -> None:
    folder = tmp_path / os.fsdecode(b"M\xfcller")  # as Latin-1 has it
    folder.mkdir()
    Cache(fake.home.path).import_file(folder, "tree")
    assert ("tree", "") in fake.node.tasks


@pytest.mark.skipif(os.getuid() == 0, reason="root reads everything")
def test_a_file_that_the_caller_may_not_read_is_refused(tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(b"x")
    (tmp_path / "secret").chmod(0)
    with pytest.raises(NotPermitted):
        content(tmp_path / "secret")


def test_a_folder_that_cannot_be_listed_fails_alone(
    fake: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("closed", "open"):
        (tmp_path / name).mkdir()

    def listed(_disk: OsDisk, path: PurePath) -> list[str]:
        if path.name == "closed":  # Root may list it all the same.
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return os.listdir(path)

    monkeypatch.setattr(OsDisk, "list_dir", listed)
    with Cache(fake.home.path) as cache:
        closed, opened = cache.import_files([tmp_path / "closed", tmp_path / "open"])
    assert isinstance(closed.error, NotPermitted)
    assert opened.error is None
