"""Read a file as a scan has found it, while other programs go on working with it.

After each read, we compare the file's stamp with that of the scan:

    equal                    The data is right, unless a program may be writing through mmap(2).
    only another ctime       It was probably renamed, linked or unlinked.
    a larger size            It may only have grown. Without a digest of the old bytes, we cannot
                             tell, and that version is lost.
    anything else            That version is lost.

In each doubtful case, `confirm` reads the file again. If two passes agree, the file had those
bytes at every moment between them.
"""

import errno
import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from operator import attrgetter
from pathlib import PurePath

from blake3 import blake3

from gossipcache.errors import IntegrityError
from gossipcache.files.known_files import hash_range
from gossipcache.files.stat_cache import CLOCK_TICK_NS, FileStamp, is_replaced, is_settled
from gossipcache.system.chunks import CHUNK_BYTES
from gossipcache.system.disk import OsDisk, OsFile, read_with_stat
from gossipcache.system.filesystem import FileStat
from gossipcache.system.mapped_writes import (
    MAX_WRITEBACK_AGE_NS,
    may_have_mapped_writer,
    try_read_lease,
)
from gossipcache.system.os_errors import failed_call, suppress_failed_call

MAX_CAPTURE_ROUNDS = 8
"""How often a capture goes on with what has been appended. Each round is shorter than the last."""

_close_lock = threading.Lock()
"""Keeps a descriptor open while a reader duplicates it."""


@dataclass(slots=True, eq=False)
class FileVersion:
    """The version of the file at `path` that `stamp` describes. Several threads may read it.

    Attributes:
        digest: That of its content, once it is known.
        is_lost: Whether it has changed, has vanished or is unreadable. This is final.
        error: Why it is unreadable, if it has not changed.
        is_touched: Whether its stamp alone does not vouch for its content.
        may_have_writer: Whether it has been open for writing, for all that we could see.
        has_grown: Whether we have seen it larger, with the same start.
        is_rewritten: Whether a writer that had it open has changed it since we copied it.
    """

    path: str
    stamp: FileStat | FileStamp
    digest: bytes | None = None
    error: OSError | None = None
    is_lost: bool = False
    is_touched: bool = False
    may_have_writer: bool = False
    has_grown: bool = False
    is_rewritten: bool = False
    _held: OsFile | None = None
    _content: bytes | None = None
    _has_checked_mappings: bool = False

    def hold(self) -> None:
        """Keep the file open until `release`, so that it no longer needs its name."""
        with suppress_failed_call():  # A read finds out why.
            self._held = self._open()

    def release(self) -> None:
        with _close_lock:
            file, self._held = self._held, None
        if file is not None:
            file.close()

    def _open(self) -> OsFile:
        with _close_lock:
            if self._held is not None:
                return OsDisk().duplicate(self._held)
        return OsDisk().open(PurePath(self.path), "read")

    def stat(self) -> FileStat:
        """Return the file's present metadata. Raises `OSError`."""
        _, found = self._read_with_stat(0, 0)
        return found

    def capture(self) -> FileStat:
        """Become the version that the file has now, learn its digest, and return its metadata.

        The pass ends at a moment at which the file has just the length that we have read. If a
        later pass agrees with it, that was a state of the whole file.

        Raises:
            OSError: The file is unreadable, has shrunk, or grows faster than we read.
        """
        hasher, offset = blake3(), 0
        first = found = self.stat()
        for _ in range(MAX_CAPTURE_ROUNDS):
            for start in range(offset, found.size, CHUNK_BYTES):
                data, _ = self._read_with_stat(start, min(CHUNK_BYTES, found.size - start))
                hasher.update(data)
            offset, found = found.size, self.stat()
            if found.size <= offset:
                break
        if found.size != offset:
            raise OSError(errno.ESTALE, "it has changed", self.path)
        self.stamp, self.digest = found, hasher.digest()
        if not is_same_version(found, first) or not is_settled(first, time.time_ns()):
            self.is_touched = True
        self.look_for_writer()
        return found

    def copy_to_memory(self) -> None:
        """Keep a captured version, so that it outlives even a rewrite in place."""
        content = self.read(0, self.stamp.size)
        if content is not None and blake3(content).digest() == self.digest:
            self._content = content

    def read(self, offset: int, count: int) -> bytes | None:
        """Return a range, or None if the version is lost. Only `confirm` vouches for the data."""
        if self._content is not None:
            return self._content[offset : offset + count]
        if self.is_lost:
            return None
        try:
            data, found = self._read_with_stat(offset, count)
            if self._may_be_appending(found):
                time.sleep(CLOCK_TICK_NS / 10**9)
                data, found = self._read_with_stat(offset, count)
        except failed_call() as error:
            self._record_error(error)
            return None
        self._compare(found)
        if len(data) < count and not self.is_lost:  # As with the files of sysfs.
            self._record_error(OSError(errno.EIO, "it is shorter than its size"))
        return None if self.is_lost else data

    def _read_with_stat(self, offset: int, count: int) -> tuple[bytes, FileStat]:
        if count and not self._has_checked_mappings:
            with closing(self._open()) as file:
                if may_have_mapped_writer(file, file.stat()):
                    self.is_touched = True
            self._has_checked_mappings = True
        if self._held is None:
            return read_with_stat(self.path, offset, count)
        with closing(self._open()) as file:
            return file.read_at(offset, count), file.stat()

    def _may_be_appending(self, found: FileStat) -> bool:
        """Return whether we may have looked between the two steps of write(2): mtime, then size."""
        if found.mtime_ns == self.stamp.mtime_ns or found.size != self.stamp.size:
            return False
        return abs(time.time_ns() - found.mtime_ns) < CLOCK_TICK_NS

    def _compare(self, found: FileStat) -> None:
        stamp = self.stamp
        if is_replaced(stamp, found):
            self.is_lost = True
        elif found.size > stamp.size and self.digest is not None:
            self.is_touched = self.has_grown = True
        elif found.size != stamp.size or found.mtime_ns != stamp.mtime_ns:
            self.is_lost = True
        elif found.ctime_ns != stamp.ctime_ns:
            self.is_touched = True

    def _record_error(self, error: OSError) -> None:
        has_changed = False
        with suppress_failed_call():
            has_changed = not is_same_version(OsDisk().stat(self.path), self.stamp)
        if isinstance(error, PermissionError) or not has_changed:
            error.filename = self.path
            self.error = error
        self.is_lost = True

    def refresh(self) -> None:
        """Bring the attributes up to date, without reading any content."""
        self.read(0, 0)

    def look_for_growth(self, check_cancelled: Callable[[], None]) -> None:
        """Set `has_grown` or `is_rewritten` if a program has gone on writing since our read.

        A rewrite takes nothing from a version that its writer had closed. But if it was still open,
        we may have caught the writer halfway.
        """
        if self.has_grown or self.is_rewritten or self.digest is None:
            return
        with suppress_failed_call(IntegrityError):
            found = self.stat()
            is_longer = found.size > self.stamp.size
            may_be_halfway = self.may_have_writer and self._content is not None
            if is_replaced(self.stamp, found) or not (is_longer or may_be_halfway):
                return
            with closing(self._open()) as file:
                size = min(found.size, self.stamp.size)
                has_same_start = hash_range(file, 0, size, check_cancelled) == self.digest
            if has_same_start:
                self.has_grown = is_longer
            else:
                self.is_rewritten = may_be_halfway

    def compute_digest(self, check_cancelled: Callable[[], None]) -> bytes | None:
        """Hash the scanned length, or return None if the version is lost."""
        hasher, size = blake3(), self.stamp.size
        for offset in range(0, max(size, 1), CHUNK_BYTES):  # An empty file may have changed too.
            check_cancelled()
            data = self.read(offset, min(CHUNK_BYTES, size - offset))
            if data is None:
                return None
            hasher.update(data)
        return hasher.digest()

    def confirm(self, digest: bytes, check_cancelled: Callable[[], None]) -> bool:
        """Return whether the file really had the content that a pass has read. Else it is lost."""
        is_right = True
        if self.is_touched:
            matches_earlier_pass = self.digest in (None, digest)
            is_right = matches_earlier_pass and self.compute_digest(check_cancelled) == digest
        if is_right:
            self.digest = digest
        else:
            self.is_lost = True
        return is_right

    def find_data(self, start: int, end: int) -> tuple[int, int]:
        """Like `DiskFile.find_data`. Only a later read shows whether it was the right version."""
        if self._content is not None:
            return start, end
        with suppress_failed_call(), closing(self._open()) as file:
            start, end = file.find_data(start, end)
        return start, end

    def look_for_writer(self) -> bool:
        """Return whether the file is open for writing. Call this before a pass that relies on it.

        Such a file gets no read lease. We cannot tell on a network file system, or for the file
        of another user.
        """
        refusal = self._try_lease()
        has_writer = refusal == errno.EAGAIN
        is_recent = time.time_ns() - self.stamp.mtime_ns < MAX_WRITEBACK_AGE_NS
        # The stamp shows neither a write through mmap(2), nor the rest of a long write(2).
        if has_writer or (refusal is not None and is_recent):
            self.is_touched = self.may_have_writer = True
        return has_writer

    def _try_lease(self) -> int | None:
        try:
            with closing(self._open()) as file:
                return try_read_lease(file, file.stat().device)
        except failed_call() as error:
            return error.errno


def is_same_version(found: FileStat | None, expected: FileStat | FileStamp) -> bool:
    """Return whether a file has been neither written to nor replaced."""
    if found is None:
        return False
    # With the same ctime, another inode number is no other file; see `is_replaced`.
    get_version = attrgetter("size", "mtime_ns", "ctime_ns")
    return bool(get_version(found) == get_version(expected))
