"""A folder as a tar archive that is the same for every node."""

from __future__ import annotations

import tarfile
from array import array
from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from posixpath import normpath

from gossipcache.system.filesystem import decode_path, encode_path
from gossipcache.transfer.files.listing import FileEntry, FolderEntry, LinkEntry, Listing, TreeEntry

MAX_PLAIN_SIZE_BYTES = 8**11
"""The size of a larger file does not fit into a plain header."""
MAX_LINKS = 40
"""How many links are followed to one file, as in Linux."""


@dataclass(frozen=True, slots=True)
class ContentRange:
    """`size` bytes of the task's content from `offset` on."""

    offset: int
    size: int
    digest: bytes | None = None
    """BLAKE3-256 of these bytes, where they are a whole file of a tree."""
    file: ContentRange | None = None
    """The whole file, where these bytes are only a part of a file of a tree."""

    @property
    def end(self) -> int:
        """The offset after the last byte."""
        return self.offset + self.size

    def part(self, start: int, stop: int) -> ContentRange:
        """The bytes from `start` to before `stop` of this file."""
        if stop - start == self.size:
            return self
        return ContentRange(self.offset + start, stop - start, file=self)


class Archive:
    """A POSIX (pax) tar archive of a tree, of which any range can be read.

    Times, owners and the umask play no part: every node gives the same bytes.
    """

    def __init__(self, listing: Listing, listing_size: int) -> None:
        self.entries = listing.entries
        self._starts = array("Q")
        """Where the header of each entry begins in the archive."""
        self._contents = array("Q")
        """Where the bytes of each entry begin in the task's content."""
        at, content = 0, listing_size
        for entry in self.entries:
            self._starts.append(at)
            self._contents.append(content)
            size = entry.size if isinstance(entry, FileEntry) else 0
            at += _header_size(entry) + size + -size % tarfile.BLOCKSIZE
            content += size
        self.ends_given: dict[int, bool] = {}
        """The files (by their offset in the content) whose end was given as a range. True: the
        digest of the file was verified before."""
        self._end = at
        self.size = at + 2 * tarfile.BLOCKSIZE
        self.size += -self.size % tarfile.RECORDSIZE

    def find(self, path: str) -> ContentRange | None:
        """The file at `path` in the tree, links followed. None if there is none."""
        parts = normpath(encode_path(path)).split(b"/")
        for _ in range(MAX_LINKS):
            # No entry lies below another one. So only the last one up to this path can be on the
            # way to it.
            number = bisect_right(self.entries, parts, key=_parts_of) - 1
            if number < 0:
                return None
            entry = self.entries[number]
            above = _parts_of(entry)
            rest = parts[len(above) :]
            if parts[: len(above)] != above:
                return None
            if isinstance(entry, LinkEntry):
                parts = normpath(b"/".join([*above[:-1], entry.target, *rest])).split(b"/")
            elif isinstance(entry, FileEntry) and not rest:
                return ContentRange(self._contents[number], entry.size, entry.digest)
            else:
                return None
        return None

    def parts(self, start: int, stop: int) -> Iterator[bytes | ContentRange]:
        """The bytes from `start` to before `stop`: some as they are, others as ranges of the
        content."""
        for at, part in self._whole_parts(start):
            if at >= stop:
                return
            size = part.size if isinstance(part, ContentRange) else len(part)
            low, high = max(start - at, 0), min(stop - at, size)
            if low >= high:
                continue
            if isinstance(part, bytes):
                yield part[low:high]
            else:
                yield part.part(low, high)

    def _whole_parts(self, start: int) -> Iterator[tuple[int, bytes | ContentRange]]:
        """The parts from the entry at `start` on, each with its place in the archive."""
        for number in range(max(0, bisect_right(self._starts, start) - 1), len(self.entries)):
            entry, at = self.entries[number], self._starts[number]
            header = _header(entry)
            yield at, header
            if isinstance(entry, FileEntry):
                at += len(header)
                yield at, ContentRange(self._contents[number], entry.size, entry.digest)
                yield at + entry.size, bytes(-entry.size % tarfile.BLOCKSIZE)
        yield self._end, bytes(self.size - self._end)


def _parts_of(entry: TreeEntry) -> list[bytes]:
    return entry.path.split(b"/")


def _header_size(entry: TreeEntry) -> int:
    """The length of `_header(entry)`, in a fraction of the time."""
    target = entry.target if isinstance(entry, LinkEntry) else b""
    size = entry.size if isinstance(entry, FileEntry) else 0
    is_plain = (entry.path + target).isascii() and size < MAX_PLAIN_SIZE_BYTES
    if is_plain and max(len(entry.path) + 1, len(target)) <= tarfile.LENGTH_NAME:
        return tarfile.BLOCKSIZE
    return len(_header(entry))


def _header(entry: TreeEntry) -> bytes:
    info = tarfile.TarInfo(decode_path(entry.path))
    info.mode = 0o644
    if isinstance(entry, FileEntry):
        info.size = entry.size
        info.mode = 0o755 if entry.executable else 0o644
    elif isinstance(entry, FolderEntry):
        info.type, info.mode = tarfile.DIRTYPE, 0o755
    else:
        info.type, info.mode = tarfile.SYMTYPE, 0o777
        info.linkname = decode_path(entry.target)
    return info.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape")
