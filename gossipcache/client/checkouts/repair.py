"""Notice that a checkout has changed, and repair it while other programs read it.

We record a stamp for each entry that we put into a checkout, and never look at other entries.
To remove or replace an entry, a program has to change its directory. A check therefore costs one
stat for each directory, and examines only the entries of those that have changed. Hard links can be
written to by another name, so they are always examined. So are large files, which are few, and
which root can overwrite in place. A check needs no content from the node.

A repair takes what has changed from a fresh copy. An export with `overwrite` would not do: it
replaces an entry of another type only with `delete`, which removes what programs have added.

Paths are relative to the directory that contains the checkout. The caller holds its lock.
"""

import os
import stat
import time
from collections.abc import Callable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from gossipcache.files.reserved_names import has_reserved_name
from gossipcache.files.stat_cache import CLOCK_TICK_NS, FileStamp, is_settled
from gossipcache.protocol.blob import LARGE_FILE_BYTES
from gossipcache.system.disk import OsDisk
from gossipcache.system.os_errors import suppress_failed_call
from gossipcache.system.paths import is_present, suppress_absent

MIN_AWAITED_ENTRIES = 256
"""For a directory of this size, we wait one clock tick so that the next check can skip it."""
_WRITE_BITS = 0o222


class EntryStamp(FileStamp, frozen=True, array_like=True, gc=False):
    """The state of a file, a symlink or a directory.

    A replacement in the tick of our own write may get the same inode and times. `mode` and
    `target` still tell it apart. `ctime_ns` is 0 for a hard link, whose other names come and go.
    """

    mode: int
    target: bytes

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)

    def matches(self, found: EntryStamp | None) -> bool:
        """Return whether `found` is still this entry. Any directory matches a directory."""
        if found is None:
            return False
        if self.is_directory:
            return found.is_directory
        return self == (found if self.ctime_ns else replace(found, ctime_ns=0))


Entries = dict[bytes, EntryStamp]
"""The entries of one directory, by name."""


class DirectoryRecord(msgspec.Struct, array_like=True):
    """What we have put into one directory."""

    entries: msgspec.Raw
    """Encoded `Entries`, which most checks do not need."""
    verified: EntryStamp | None = None
    """The stamp that the directory had when its entries were last found intact."""

    def decode_entries(self) -> Entries:
        return msgspec.msgpack.decode(self.entries, type=Entries)


def verify_checkout(path: Path) -> bool:
    """Return whether the checkout is intact, and record the directories that were examined."""
    records = _load_records(path.parent)
    if not records or not _has_original_mtimes(path):
        return False
    base, has_news = os.fsencode(path.parent), False
    for directory, record in records.items():
        location = os.path.join(base, directory)
        found = _read_stamp(location)
        if found is None:
            return False
        if found == record.verified:
            continue
        entries = record.decode_entries()
        if len(entries) >= MIN_AWAITED_ENTRIES and not is_settled(found, time.time_ns()):
            time.sleep(CLOCK_TICK_NS / 10**9)
        started_ns = time.time_ns()
        for name, stamp in entries.items():
            if not stamp.matches(_read_stamp(os.path.join(location, name))):
                return False
        # Saving the records changes the top directory, so its stamp is of no use.
        if directory and is_settled(found, started_ns):
            record.verified, has_news = found, True
    if has_news:
        with suppress_failed_call():  # A full disk costs only time.
            _save_records(path.parent, records)
    return True


def has_links(path: Path) -> bool:
    """Return whether an intact checkout has files that are hard links."""
    return any((path / os.fsdecode(name)).lstat().st_nlink > 1 for name in _load_mtimes(path))


def repair_checkout(
    path: Path, write: Callable[[Path], object], *, keeps_links: bool = True
) -> None:
    """Let `write` create a fresh copy, and move in the entries that are missing or have changed.

    Without `keeps_links`, hard links count as changed.
    """
    staged = path.with_name(".staged")
    OsDisk().remove(staged)  # A killed process may have left it behind.
    staged.mkdir()
    try:
        write(staged / path.name)
        tree = _seal_tree(os.fsencode(staged))
        old_records = _load_records(path.parent)
        for directory, entries in tree.items():
            source = staged / os.fsdecode(directory)
            if is_present(source):  # Otherwise it has been moved as a whole.
                old = old_records[directory].decode_entries() if directory in old_records else {}
                if not keeps_links:
                    old = {name: stamp for name, stamp in old.items() if stamp.ctime_ns}
                _merge_entries(source, path.parent / os.fsdecode(directory), entries, old)
    finally:
        with suppress_failed_call():
            OsDisk().remove(staged)
    path.with_name(".mtime").write_bytes(_encode_mtimes(tree))
    records = {
        directory: DirectoryRecord(msgspec.Raw(msgspec.msgpack.encode(entries)))
        for directory, entries in tree.items()
    }
    _save_records(path.parent, records)


def _seal_tree(base: bytes) -> dict[bytes, Entries]:
    """Make the files below `base` read-only, and return each directory before its children.

    Directories stay writable so that users can delete the checkout. We leave out `__pycache__`.
    Python replaces its files, because their sources have new modification times.
    """
    tree: dict[bytes, Entries] = {}
    pending = [b""]
    while pending:
        directory = pending.pop()
        tree[directory] = {}
        for entry in list(os.scandir(os.path.join(base, directory))):
            if directory and entry.name == b"__pycache__":
                continue
            if has_reserved_name(entry.name):  # The export has failed to remove it.
                continue
            status = entry.stat(follow_symlinks=False)
            if stat.S_ISREG(status.st_mode) and status.st_mode & _WRITE_BITS:
                os.chmod(entry, status.st_mode & ~_WRITE_BITS)
            stamp = _require_stamp(entry.path)
            if stamp.is_directory:
                pending.append(os.path.join(directory, entry.name))
            elif status.st_nlink > 1:
                stamp = replace(stamp, ctime_ns=0)
            tree[directory][entry.name] = stamp
    return tree


def _merge_entries(source: Path, target: Path, entries: Entries, old: Entries) -> None:
    """Move the `entries` that `target` lacks there, and update their stamps.

    We never write into an existing file, which may be the store's. A symlink in place of `target`
    has been replaced together with the entries of its parent.
    """
    if not os.access(target, os.W_OK | os.X_OK):
        target.chmod(target.stat().st_mode | stat.S_IRWXU)
    for name, fresh in entries.items():
        path = target / os.fsdecode(name)
        found, expected = _read_stamp(bytes(path)), old.get(name, fresh)
        if expected.matches(found):
            entries[name] = expected
            continue
        if fresh.is_directory or (found and found.is_directory):
            OsDisk().remove(path)  # Otherwise the rename leaves no gap.
        os.rename(source / path.name, path)
        if fresh.ctime_ns:
            entries[name] = replace(fresh, ctime_ns=path.lstat().st_ctime_ns)


def _require_stamp(path: bytes) -> EntryStamp:
    status = os.lstat(path)
    return EntryStamp(
        size=status.st_size,
        inode=status.st_ino,
        mtime_ns=status.st_mtime_ns,
        ctime_ns=status.st_ctime_ns,
        mode=status.st_mode,
        target=os.readlink(path) if stat.S_ISLNK(status.st_mode) else b"",
    )


def _read_stamp(path: bytes) -> EntryStamp | None:
    with suppress_absent():
        return _require_stamp(path)
    return None


def _load_records(directory: Path) -> dict[bytes, DirectoryRecord]:
    """Return the records of a checkout, parents first. An earlier version may have saved none."""
    try:
        data = (directory / ".stamps").read_bytes()
        return msgspec.msgpack.decode(data, type=dict[bytes, DirectoryRecord])
    except FileNotFoundError, msgspec.DecodeError:
        return {}


def _save_records(directory: Path, records: dict[bytes, DirectoryRecord]) -> None:
    temporary = directory / ".stamps.new"
    temporary.write_bytes(msgspec.msgpack.encode(records))
    temporary.rename(directory / ".stamps")


def _load_mtimes(path: Path) -> dict[bytes, int]:
    return msgspec.msgpack.decode(path.with_name(".mtime").read_bytes(), type=dict[bytes, int])


def _has_original_mtimes(path: Path) -> bool:
    try:
        return all(
            (path / os.fsdecode(name)).lstat().st_mtime_ns == mtime_ns
            for name, mtime_ns in _load_mtimes(path).items()
        )
    except FileNotFoundError, NotADirectoryError, msgspec.DecodeError:
        return False


def _encode_mtimes(tree: dict[bytes, Entries]) -> bytes:
    """Encode the modification times of a file, or of a directory's hard links and large files."""
    [root] = tree[b""].values()
    if not root.is_directory:
        return msgspec.msgpack.encode({b".": root.mtime_ns})
    return msgspec.msgpack.encode(
        {
            os.path.join(directory, name).partition(b"/")[2]: stamp.mtime_ns
            for directory, entries in tree.items()
            for name, stamp in entries.items()
            if not stamp.ctime_ns or (stat.S_ISREG(stamp.mode) and stamp.size >= LARGE_FILE_BYTES)
        }
    )
