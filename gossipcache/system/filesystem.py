"""The file system as all code sees it.

`gossipcache.system.disk` gives the real one, the simulator gives its own. One contract suite runs
on both.
`Disk` is synchronous: in a node, code that uses it runs in a worker (`Env.workers.run`).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Literal, Protocol

Buffer = bytes | bytearray | memoryview
OpenMode = Literal["read", "write", "create"]
RenameMode = Literal["new", "replace", "exchange"]


class DiskFile(Protocol):
    """An open file. Not shared between workers while its position-less calls overlap a close."""

    def read_at(self, offset: int, count: int) -> bytes:
        """Up to `count` bytes from `offset`; fewer only at the end of the file."""

    def read_into(self, offset: int, buffer: memoryview) -> int:
        """Fills `buffer` from `offset`; returns the number of bytes, short only at the end."""

    def write_at(self, offset: int, data: Buffer) -> None:
        """Writes all of `data` at `offset`; not durable before `sync`."""

    def copy_from(self, source: DiskFile, start: int, count: int, at: int) -> None:
        """Copies `count` bytes of `source`, from `start` there to `at` here, and leaves out holes.
        So this part must read as zeros before. Raises `NoSpace`, `IntegrityError`."""

    def allocate(self, size: int) -> None:
        """Reserves room for `size` bytes and makes the file that long. Raises `NoSpace`."""

    def truncate(self, size: int) -> None:
        """Makes the file exactly `size` bytes long."""

    def punch_hole(self, offset: int, count: int) -> bool:
        """Gives back the room of these bytes, which read as zeros then; False where the file
        system cannot. Not durable before `sync`."""

    def size(self) -> int:
        """The file's length in bytes."""

    def stat(self) -> FileStat:
        """As `Disk.stat`."""

    def sync(self) -> None:
        """Returns when all writes are durable."""

    def fileno(self) -> int | None:
        """The descriptor for sendfile, or None where there is none (in the simulator)."""

    def close(self) -> None:
        """Releases the file; a second call does nothing."""


class ReadOnlyFile:
    """What files without a descriptor of their own have in common. Nothing writes to them."""

    def fileno(self) -> None:
        """There is none."""

    def write_at(self, offset: int, data: Buffer) -> None:
        """Never called."""
        raise PermissionError("this content is not written to")

    def copy_from(self, source: DiskFile, start: int, count: int, at: int) -> None:
        """As `write_at`."""
        self.write_at(at, b"")

    def allocate(self, size: int) -> None:
        """As `write_at`."""
        self.write_at(size, b"")

    def truncate(self, size: int) -> None:
        """As `write_at`."""
        self.write_at(size, b"")

    def punch_hole(self, offset: int, count: int) -> bool:
        """As `write_at`."""
        self.write_at(offset, b"")
        return False


class BytesFile(ReadOnlyFile):
    """Bytes in memory as an open file."""

    def __init__(self, data: Buffer) -> None:
        self.data = data

    def read_at(self, offset: int, count: int) -> bytes:
        """As of any file."""
        return bytes(self.data[offset : offset + count])

    def read_into(self, offset: int, buffer: memoryview) -> int:
        """As of any file."""
        part = self.data[offset : offset + len(buffer)]
        buffer[: len(part)] = part
        return len(part)

    def size(self) -> int:
        """As of any file."""
        return len(self.data)

    def stat(self) -> FileStat:
        """Only the size says something."""
        return FileStat("file", 0, len(self.data), 0, 0, 0o600, len(self.data))

    def sync(self) -> None:
        """Does nothing."""

    def close(self) -> None:
        """Does nothing."""


FileId = tuple[int, int]
"""Device and inode number of a file or folder."""


@dataclass(frozen=True, slots=True)
class FileStat:
    """The fields of stat(2) that show whether a file has changed since it was read."""

    kind: Literal["file", "directory", "link", "other"]
    inode: int
    size: int
    mtime_ns: int
    ctime_ns: int = field(compare=False)
    """A new hard link changes it too, so it is no sign of new content."""
    mode: int
    allocated_bytes: int = field(compare=False)
    """Room it takes on the disk; file systems allocate late, so it is no sign of a change."""
    device: int = 0
    """The file system that `inode` belongs to."""
    owner: int = 0
    """The id of the user."""
    links: int = field(default=1, compare=False)
    """How many names it has."""

    @property
    def file_id(self) -> FileId:
        """Tells one file or folder from all others."""
        return self.device, self.inode


class DirHandle(Protocol):
    """An open folder.

    Each call works in this very folder, even if another one stands at its path by now. `name` is
    a single name in the folder. No call follows a symbolic link. So a user who may write to the
    folder cannot direct a call to another place.
    """

    def open(self, name: str, mode: OpenMode) -> DiskFile:
        """As `Disk.open`."""

    def open_dir(self, name: str) -> DirHandle:
        """Opens a folder in this one. Raises `OSError` for a link or anything else."""

    def make_dir(self, name: str) -> DirHandle:
        """Makes and opens a folder, mode 0700. Raises `FileExistsError`."""

    def stat(self, name: str = ".") -> FileStat | None:
        """As `Disk.stat`; without a name the stamp of the folder itself."""

    def list_names(self) -> list[str]:
        """The names in the folder, sorted."""

    def is_owned_by_user(self) -> bool:
        """Whether the folder belongs to this user."""

    def rename(self, name: str, target_dir: DirHandle, new: str, mode: RenameMode) -> None:
        """Moves a file, link or folder atomically to the name `new` in `folder`.

        `new`: raises `FileExistsError` if something stands there · `replace`: takes the place of
        a file or link · `exchange`: swaps the two. Raises `OSError` across file systems, and for
        `exchange` with EINVAL where the file system cannot do it.
        """

    def link(self, existing: DiskFile, name: str) -> None:
        """As `Disk.link`."""

    def clone(self, source: DiskFile, name: str) -> bool:
        """As `Disk.clone`."""

    def symlink(self, target: str, name: str) -> None:
        """Makes a symbolic link whose text is `target`."""

    def creation_mode(self, mode: int, umask: int) -> int:
        """The mode of a new file or folder in this one: `mode` less what the folder's default ACL
        takes away, or else the umask (umask(2))."""

    def set_mode(self, name: str, mode: int) -> None:
        """Sets the mode of a file or folder; a folder keeps its set-group-id bit."""

    def set_mtime(self, name: str, mtime_ns: int) -> None:
        """Sets when a file was changed last, in nanoseconds since 1970."""

    def remove(self, name: str) -> None:
        """Removes a file, a link or an empty folder. Raises `OSError` for a folder in use."""

    def clear(self) -> None:
        """Removes all that is in the folder."""

    def sync(self) -> None:
        """Returns when the names in the folder are durable."""

    def close(self) -> None:
        """Releases the folder; a second call does nothing."""


class Disk(Protocol):
    """The file system, called from workers. Errors of the system are raised as `OSError`,
    but a full disk or quota as `NoSpace`."""

    def open(self, path: PurePath, mode: OpenMode) -> DiskFile:
        """`read`: must exist · `write`: read and write, must exist · `create`: made anew, 0600,
        must not exist. Never follows a symbolic link in the last part."""

    def open_dir(self, path: PurePath) -> DirHandle:
        """Opens the folder that `path` leads to; links are followed."""

    def stat(self, path: PurePath) -> FileStat | None:
        """The file's stamp without following links, or None if nothing is there."""

    def make_dirs(self, path: PurePath) -> None:
        """Makes `path` and its missing parents, mode 0700; an existing folder is fine."""

    def list_dir(self, path: PurePath) -> list[str]:
        """The names in `path`, sorted."""

    def rename(self, old: PurePath, new: PurePath) -> None:
        """Atomically puts `old` in the place of `new`."""

    def link(self, existing: DiskFile, new: PurePath) -> None:
        """Another name for an open file. Raises `OSError` across file systems, and for a file in
        which this user has no rights."""

    def read_symlink(self, path: PurePath) -> str:
        """The text of a symbolic link."""

    def clone(self, source: DiskFile, new: PurePath) -> bool:
        """A copy-on-write copy (reflink) at `new`; False where the file system has none."""

    def set_mode(self, path: PurePath, mode: int) -> None:
        """chmod(2)."""

    def remove(self, path: PurePath) -> None:
        """Removes a file, a link, or a folder with all that is in it; absence is fine."""

    def sync_dir(self, path: PurePath) -> None:
        """Returns when the names in `path` are durable."""

    def sync_all(self, paths: Iterable[PurePath]) -> None:
        """Returns when the contents of these files and the names in these folders are durable;
        where the system can, that costs one wait for all of them."""

    def free_bytes(self, path: PurePath) -> int:
        """Room left for this user on the file system of `path`."""

    def total_bytes(self, path: PurePath) -> int:
        """Return the size of the file system of `path`."""


def write_file_atomically(disk: Disk, path: PurePath, data: bytes) -> None:
    """Puts `data` at `path`, whole or not at all, durable on return."""
    temp_path = path.with_name(path.name + ".new")
    disk.remove(temp_path)
    file = disk.open(temp_path, "create")
    try:
        file.write_at(0, data)
        file.sync()
    finally:
        file.close()
    disk.rename(temp_path, path)
    disk.sync_dir(path.parent)


def encode_path(text: str) -> bytes:
    """A path that a `Disk` gave, as the bytes that stand on the disk (PEP 383)."""
    return text.encode("utf-8", "surrogateescape")


def decode_path(raw: bytes) -> str:
    """The path to give to a `Disk`."""
    return raw.decode("utf-8", "surrogateescape")
