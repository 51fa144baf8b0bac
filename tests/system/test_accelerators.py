"""Each optional system call, with each of its refusals, and with a full or failing disk."""

import errno
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
import trio

from gossipcache.client.commands.export.output_leaves import SelectedFile, try_copy_source
from gossipcache.client.library.stored_file import read_extents
from gossipcache.errors import NoSpace
from gossipcache.protocol.listing import FileEntry
from gossipcache.system import disk as disk_module
from gossipcache.system.accelerators import open_nonblocking
from gossipcache.system.disk import OsDisk, OsFile, create_memory_file, read_with_stat
from gossipcache.system.filesystem import MAX_SEPARATE_SYNCS
from gossipcache.system.sockets import configure_udp_socket
from gossipcache.system.tcp_stream import TcpStream

DISK = OsDisk()
CONTENT = bytes(range(251)) * 1200
REFUSALS = [
    "EPERM",
    "EAGAIN",
    "EACCES",
    "EINVAL",
    "ENOSYS",
    "EOPNOTSUPP",
    "EXDEV",
    "ENOTTY",
    "EBADF",
    "ENOMEM",
    "EBUSY",
]
FAILURES = ["ENOSPC", "EDQUOT", "EIO", "EUCLEAN"]
LEASE_HOLDER = """
import fcntl, os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGIO])
fcntl.fcntl(os.open(sys.argv[1], os.O_RDWR), fcntl.F_SETLEASE, fcntl.F_WRLCK)
print("leased", flush=True)
signal.sigwait([signal.SIGIO])
"""


def fail_call(monkeypatch: pytest.MonkeyPatch, call: str, name: str) -> list[str]:
    """Make `call` fail with the errno `name`. The result gets an item for each attempt."""
    attempts: list[str] = []

    def fail(*_arguments: object, **_options: object) -> int:
        attempts.append(call)
        raise OSError(getattr(errno, name), name)

    def call_libc(function: str, *arguments: object) -> int:
        return fail() if f"libc.{function}" == call else original(function, *arguments)

    original = disk_module._call_libc
    if call.startswith("libc."):
        monkeypatch.setattr(disk_module, "_call_libc", call_libc)
    else:
        monkeypatch.setattr(call, fail, raising=False)
    return attempts


def clone(source: OsFile, directory: Path) -> None:
    try:
        assert not DISK.clone(source, directory / "new")
    finally:
        assert os.listdir(directory) == ["source"]


def copy(source: OsFile, directory: Path) -> None:
    with closing(DISK.open(directory / "new", "create")) as file:
        file.copy_from(source, 7, len(CONTENT) - 7, 3)
    assert (directory / "new").read_bytes() == bytes(3) + CONTENT[7:]


def allocate(source: OsFile, directory: Path) -> None:
    source.allocate(len(CONTENT) + 9)
    assert (directory / "source").read_bytes() == CONTENT + bytes(9)


def punch_hole(source: OsFile, _directory: Path) -> None:
    assert not source.punch_hole(0, 4096)


def discard_wrong_copy(_source: OsFile, directory: Path) -> None:
    entry = FileEntry(
        path=b"file", size=len(CONTENT), digest=bytes(32), executable=False, mtime_ns=0
    )
    wanted = SelectedFile(entry, 1, 0, directory, b"file", directory / "source")
    (directory / "scratch").write_bytes(b"<" + bytes(len(CONTENT)) + b">")
    with closing(DISK.open(directory / "scratch", "write")) as scratch:
        assert not try_copy_source(wanted, scratch)
    assert (directory / "scratch").read_bytes() == b"<" + bytes(len(CONTENT)) + b">"


def rename(_source: OsFile, directory: Path) -> None:
    (directory / "taken").touch()
    with closing(DISK.open_dir(directory)) as handle:
        with pytest.raises(FileExistsError):
            handle.rename("source", handle, "taken", "new")
        handle.rename("source", handle, "new", "new")
    assert sorted(os.listdir(directory)) == ["new", "taken"]


def sync_many(_source: OsFile, directory: Path) -> None:
    synced: list[int] = []
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(os, "fsync", synced.append)
        DISK.sync_all([directory] * (MAX_SEPARATE_SYNCS + 1))
    assert len(synced) == MAX_SEPARATE_SYNCS + 1


def use_memory_file(_source: OsFile, _directory: Path) -> None:
    with closing(OsFile(create_memory_file(), "memory")) as file:
        file.write_at(0, b"key")
        assert Path(f"/proc/self/fd/{file.fileno()}").read_bytes() == b"key"
        assert file.stat().links == 0


def send_to_socket(source: OsFile, _directory: Path) -> None:
    async def send(client: socket.socket) -> None:
        async with TcpStream(trio.socket.from_stdlib_socket(client)) as stream:
            await stream.send_file(source, 1, 5000)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(listener.getsockname())
        with client, listener.accept()[0] as server:
            trio.run(send, client)
            assert server.recv(5000, socket.MSG_WAITALL) == CONTENT[1:5001]


class Accelerator(NamedTuple):
    call: str
    use: Callable[[OsFile, Path], None]
    """Does the work that the call speeds up, and checks the result."""


ACCELERATORS = [
    Accelerator("fcntl.ioctl", clone),
    Accelerator("os.sendfile", copy),
    Accelerator("os.sendfile", send_to_socket),
    Accelerator("os.posix_fallocate", allocate),
    Accelerator("libc.fallocate", punch_hole),
    Accelerator("libc.fallocate", discard_wrong_copy),
    Accelerator("libc.renameat2", rename),
    Accelerator("libc.syncfs", sync_many),
    Accelerator("os.memfd_create", use_memory_file),
]
each_accelerator = pytest.mark.parametrize(
    "accelerator", ACCELERATORS, ids=lambda row: row.use.__name__
)


@pytest.fixture
def source(tmp_path: Path) -> Iterator[OsFile]:
    (tmp_path / "source").write_bytes(CONTENT)
    with closing(DISK.open(tmp_path / "source", "write")) as file:
        yield file


@each_accelerator
@pytest.mark.parametrize("name", REFUSALS)
def test_plain_calls_do_the_work_when_accelerator_is_refused(
    source: OsFile,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    accelerator: Accelerator,
    name: str,
) -> None:
    attempts = fail_call(monkeypatch, accelerator.call, name)
    accelerator.use(source, tmp_path)
    assert attempts


@each_accelerator
@pytest.mark.parametrize("name", FAILURES)
def test_accelerator_reports_full_or_failing_disk(
    source: OsFile,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    accelerator: Accelerator,
    name: str,
) -> None:
    fail_call(monkeypatch, accelerator.call, name)
    with pytest.raises((NoSpace, OSError), match=name):
        accelerator.use(source, tmp_path)


@pytest.mark.parametrize("name", [*REFUSALS, "EIO"])
def test_rename_works_when_links_are_refused_too(
    source: OsFile, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    fail_call(monkeypatch, "libc.renameat2", "EINVAL")
    fail_call(monkeypatch, "os.link", name)
    rename(source, tmp_path)


@pytest.mark.usefixtures("source")
def test_rename_leaves_no_link_when_source_may_not_be_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unlink(name: str, *, dir_fd: int) -> None:
        if name == "source":
            raise PermissionError(errno.EPERM, "the directory is sticky")
        os.remove(name, dir_fd=dir_fd)

    fail_call(monkeypatch, "libc.renameat2", "EPERM")
    monkeypatch.setattr(os, "unlink", unlink)
    with closing(DISK.open_dir(tmp_path)) as handle, pytest.raises(PermissionError):
        handle.rename("source", handle, "new", "new")
    assert os.listdir(tmp_path) == ["source"]


def test_copy_goes_on_where_sendfile_was_refused(
    source: OsFile, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def send_once(target: int, origin: int, offset: int, _count: int) -> int:
        fail_call(monkeypatch, "os.sendfile", "EAGAIN")
        return sendfile(target, origin, offset, 1000)

    sendfile = os.sendfile
    monkeypatch.setattr(os, "sendfile", send_once)
    copy(source, tmp_path)


@pytest.mark.parametrize("name", REFUSALS)
def test_owner_is_probed_when_unnamed_file_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    def open_named(path: str, flags: int, *mode: int, dir_fd: int | None = None) -> int:
        if flags & os.O_TMPFILE == os.O_TMPFILE:
            raise OSError(getattr(errno, name), name)
        return original(path, flags, *mode, dir_fd=dir_fd)

    original, owner = os.open, os.geteuid()
    monkeypatch.setattr(os, "open", open_named)
    monkeypatch.setattr(os, "geteuid", lambda: owner + 1)  # As on NFS that squashes users.
    with closing(DISK.open_dir(tmp_path)) as handle:
        assert handle.is_own_uid(owner)
    assert not os.listdir(tmp_path)


def test_sockets_work_when_tuning_is_refused(
    source: OsFile, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_option(self: socket.socket, level: int, option: int, value: int | bytes) -> None:
        if level != socket.SOL_SOCKET and self.family != socket.AF_UNIX:  # Trio uses the latter.
            raise OSError(errno.ENOPROTOOPT, "Protocol not available")
        original(self, level, option, value)

    original = socket.socket.setsockopt
    monkeypatch.setattr(socket.socket, "setsockopt", set_option)
    with socket.socket(type=socket.SOCK_DGRAM) as datagram:
        configure_udp_socket(datagram)
    send_to_socket(source, tmp_path)


@contextmanager
def hold_lease(path: Path) -> Iterator[None]:
    """Hold a write lease in another process, which gives it up when the kernel asks."""
    command = [sys.executable, "-IS", "-c", LEASE_HOLDER, str(path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as holder:
        try:
            assert holder.stdout is not None
            if not holder.stdout.readline():
                pytest.skip("this file system has no leases")
            yield
        finally:
            holder.kill()


def set_mode(path: Path) -> None:
    with closing(DISK.open_dir(path.parent)) as handle:
        handle.set_mode(path.name, 0o600)


def open_in_directory(path: Path) -> None:
    with closing(DISK.open_dir(path.parent)) as handle:
        handle.open(path.name, "write").close()


LEASE_BREAKERS: dict[str, Callable[[Path], object]] = {
    "open": lambda path: DISK.open(path, "read").close(),
    "open in directory": open_in_directory,
    "read": lambda path: read_with_stat(path, 0, 1),
    "read from store": lambda path: read_extents([0, 1], lambda _: (str(path), 0), 0, 1),
    "set mode": set_mode,
    "sync": lambda path: DISK.sync_all([path]),
}


@pytest.mark.parametrize("name", LEASE_BREAKERS)
def test_open_waits_for_lease(tmp_path: Path, name: str) -> None:
    path = tmp_path / "leased"
    path.write_bytes(b"x")
    with hold_lease(path):
        LEASE_BREAKERS[name](path)
        os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))  # This fails under a write lease.


def test_open_does_not_wait_for_fifo_that_replaces_leased_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse_once(*_arguments: object, **_options: object) -> int:
        monkeypatch.undo()
        raise BlockingIOError(errno.EAGAIN, "leased")

    os.mkfifo(tmp_path / "fifo")
    monkeypatch.setattr(os, "open", refuse_once)
    with pytest.raises(BlockingIOError):
        open_nonblocking(tmp_path / "fifo", os.O_RDONLY)
