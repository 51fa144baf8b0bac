"""Tests for how the client passes an import source to the node, as a descriptor or a stream."""

import errno
import os
import socket
import subprocess
import threading
from pathlib import Path, PurePath

import pytest

from gossipcache import Cache
from gossipcache.client.commands.import_.sources import ImportSource
from gossipcache.client.library.arguments import Importable
from gossipcache.errors import NotPermitted, UsageError
from gossipcache.home.directory import short_socket_path
from gossipcache.requests import MAX_BATCHED_FILE_BYTES
from gossipcache.system.disk import OsDisk
from tests.batches import list_error_types
from tests.embedded import EmbeddedDaemon


def read_source(path: str | Path) -> bytes:
    return b"".join(ImportSource.from_path(str(path)).iter_chunks())


def test_regular_files_are_opened_as_descriptors(tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    (tmp_path / "file").write_bytes(b"x" * 5000)
    (tmp_path / "link").symlink_to("file")
    for name, size in (("empty", 0), ("file", 5000), ("link", 5000)):
        source = ImportSource.from_path(str(tmp_path / name))
        assert source.is_regular_file
        with source.open() as file:
            assert os.fstat(file.fileno()).st_size == size
    assert ImportSource.from_path(str(tmp_path)).is_directory


def test_procfs_and_sysfs_files_are_streamed() -> None:
    assert not ImportSource.from_path("/proc/version").is_regular_file
    assert read_source("/proc/version") == Path("/proc/version").read_bytes() != b""
    assert not ImportSource.from_path("/sys/kernel/mm/transparent_hugepage/enabled").is_regular_file


def test_pipe_is_read_until_eof(tmp_path: Path) -> None:
    reading, writing = os.pipe()
    os.write(writing, b"piped")
    threading.Timer(0.05, os.close, (writing,)).start()
    assert read_source(f"/dev/fd/{reading}") == b"piped"
    os.close(reading)


def test_socket_is_rejected(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as listener, short_socket_path(tmp_path / "socket") as name:
        listener.bind(name)
        with pytest.raises(UsageError, match=str(tmp_path / "socket")):
            ImportSource.from_path(str(tmp_path / "socket"))


def test_missing_file_and_broken_symlink_are_distinguished(tmp_path: Path) -> None:
    path = tmp_path / "file"
    with pytest.raises(UsageError, match=str(path)) as missing:
        ImportSource.from_path(str(path))
    path.symlink_to("nothing")
    with pytest.raises(UsageError, match=str(path)) as dangling:
        ImportSource.from_path(str(path))
    assert dangling.value.message != missing.value.message


@pytest.mark.slow
def test_batch_import_handles_mixed_file_types(daemon: EmbeddedDaemon, tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"mine")
    (tmp_path / "large").write_bytes(bytes(MAX_BATCHED_FILE_BYTES + 1))
    cache = Cache(daemon.home.path)
    cache.import_file(tmp_path / "file", "one", link=True)
    batch: list[Importable] = [
        (tmp_path / "file", "two"),
        ("/proc/version", "three"),
        (tmp_path / "missing", "four"),
        (tmp_path / "large", "five"),
    ]
    assert list_error_types(cache.import_files, batch) == [None, None, UsageError, None]
    assert daemon.read_all() == {
        ("one", ""): b"mine",
        ("two", ""): b"mine",
        ("three", ""): Path("/proc/version").read_bytes(),
        ("five", ""): bytes(MAX_BATCHED_FILE_BYTES + 1),
    }


def test_batch_import_opens_fifo_once(daemon: EmbeddedDaemon, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    writing = subprocess.Popen(["sh", "-c", f"echo content > {tmp_path}/pipe"])
    (imported,) = Cache(daemon.home.path).import_files([(tmp_path / "pipe", "x")])
    assert imported.size == len("content\n")
    assert writing.wait() == 0


def test_directory_import_skips_special_files(daemon: EmbeddedDaemon, tmp_path: Path) -> None:
    directory = tmp_path / "directory"
    directory.mkdir()
    (directory / "file").write_bytes(b"mine")
    os.mkfifo(directory / "pipe")
    imported = Cache(daemon.home.path).import_file(directory, "tree", times=True)
    assert imported.skipped == (str(directory / "pipe"),)
    daemon.cache.export("tree", tmp_path / "out")
    (exported,) = (tmp_path / "out").iterdir()
    assert exported.read_bytes() == b"mine"
    assert exported.stat().st_mtime == pytest.approx((directory / "file").stat().st_mtime, abs=1)


def test_directory_name_may_be_invalid_utf8(daemon: EmbeddedDaemon, tmp_path: Path) -> None:
    directory = tmp_path / os.fsdecode(b"M\xfcller")  # Latin-1
    directory.mkdir()
    Cache(daemon.home.path).import_file(directory, "tree")
    assert ("tree", "") in daemon.read_all()


@pytest.mark.skipif(os.getuid() == 0, reason="root bypasses file permissions")
def test_unreadable_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(b"x")
    (tmp_path / "secret").chmod(0)
    with pytest.raises(NotPermitted):
        read_source(tmp_path / "secret")


def test_unlistable_directory_does_not_fail_rest_of_batch(
    daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("closed", "open"):
        (tmp_path / name).mkdir()

    def list_dir(_disk: OsDisk, path: PurePath) -> list[str]:
        if path.name == "closed":  # chmod would not stop root.
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return os.listdir(path)

    monkeypatch.setattr(OsDisk, "list_dir", list_dir)
    with Cache(daemon.home.path) as cache:
        errors = list_error_types(cache.import_files, [tmp_path / "closed", tmp_path / "open"])
    assert errors == [NotPermitted, None]
