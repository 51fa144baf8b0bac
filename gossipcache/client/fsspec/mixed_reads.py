"""Notice that one read, which takes several requests, would mix two versions of an entry."""

import io
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

from cachetools import LRUCache

from gossipcache.client.library.file import READ_BUFFER_BYTES, EntryFile, make_replaced_error
from gossipcache.model.results import ContentResult, ListedDirectory, StatResult

MAX_REMEMBERED_FOOTERS = 4096
MAX_REMEMBERED_LISTINGS = 64
_PARQUET_ENDINGS = (b"PAR1", b"PARE")
_TRAILER_BYTES = 8
"""The length of the footer, and one of those endings. A long footer takes a second read."""

_first_seen: ContextVar[dict[tuple[str, str], int] | None] = ContextVar("directories", default=None)


def note_directory(found: StatResult | ContentResult, tag: str) -> None:
    """Tell `require_same_directories` of a lookup that may have led into a directory entry."""
    if found.path or found.kind == "tree":
        note_version(found.name, tag, found.version)


def note_version(directory: str, tag: str, version: int) -> None:
    seen = _first_seen.get()
    if seen is not None:
        seen.setdefault((directory, tag), version)


@contextmanager
def require_same_directories(stat: Callable[[str, str], StatResult]) -> Iterator[None]:
    """Raise `Conflict` if the block has read from a directory entry that is replaced by its end."""
    seen: dict[tuple[str, str], int] = {}
    token = _first_seen.set(seen)
    try:
        yield
    finally:
        _first_seen.reset(token)
    for (name, tag), version in seen.items():
        if stat(name, tag).version != version:
            raise make_replaced_error(name)


@dataclass(slots=True)
class _Footer:
    blob_id: str | None
    is_used: bool = False
    """Whether rows have been read since."""


@dataclass(slots=True)
class _Listing:
    """The version of a directory entry that was listed last."""

    version: int
    footers: dict[str, _Footer] = field(default_factory=dict)
    """Those that were read at this version, by path inside the directory."""


class ParquetFooters:
    """The versions whose Parquet footers were read through one file system.

    pyarrow opens a file for its footer, drops it, and opens it again for the rows. No call marks
    the end of such a read, so we cannot keep the first version for it: a program that reads again
    would get old rows. But a new read starts at the footer or at the first byte. One that starts
    in between relies on an earlier footer, which must be of the same version.

    Likewise, the read of a directory starts with a listing, and that of one file with its `info`.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._footers = LRUCache[tuple[str, int | None], _Footer](MAX_REMEMBERED_FOOTERS)
        """By path and by the thread that opened the file. None stands for the latest thread."""
        self._listings = LRUCache[tuple[str, str], _Listing](MAX_REMEMBERED_LISTINGS)

    def note_listing(self, directory: ListedDirectory) -> None:
        with self._lock:
            self._listings[directory.name, directory.tag] = _Listing(directory.version)

    def note_info(self, found: StatResult) -> None:
        """Let a file be read by itself, whatever version of its directory was listed."""
        with self._lock:
            listing = self._listings.get((found.name, found.tag))
            if listing is not None and listing.version != found.version:
                listing.footers[found.path] = _Footer(None, is_used=True)

    def check_listed(self, member: ContentResult, tag: str, footer: _Footer) -> None:
        """Raise `Conflict` if the read of a directory would go on in another version of it."""
        with self._lock:
            listing = self._listings.get((member.name, tag))
            if listing is None:
                return
            earlier = listing.footers.get(member.path)
            if member.version == listing.version:
                listing.footers[member.path] = footer
            elif earlier is None or not earlier.is_used:
                del self._listings[member.name, tag]
                raise make_replaced_error(member.name)

    def add(self, path: str, thread: int, footer: _Footer) -> None:
        with self._lock:
            self._footers[path, thread] = self._footers[path, None] = footer

    def find(self, path: str, thread: int) -> _Footer | None:
        """Return the footer that a thread most likely relies on."""
        with self._lock:
            own = self._footers.get((path, thread))
            if own is not None and not own.is_used:
                return own
            return self._footers.get((path, None))


class FooterCheckingReader(io.BufferedReader):
    """A file that raises `Conflict` rather than give rows for the footer of another version.

    Args:
        may_reuse_footer: Whether the caller seems to be pyarrow, whose datasets use a footer for
            any number of scans. Others are held to a footer only until its rows have been read.
    """

    def __init__(
        self,
        file: EntryFile,
        path: str,
        tag: str,
        footers: ParquetFooters,
        *,
        may_reuse_footer: bool,
    ) -> None:
        super().__init__(file, READ_BUFFER_BYTES)
        self.size = file.size
        self._blob_id, self._path, self._footers = file.blob_id, path, footers
        self._found, self._tag = file.found, tag
        self._thread = threading.get_ident()  # Other threads may do the reading.
        self._may_reuse_footer, self._last_end = may_reuse_footer, 0
        self._footer = footers.find(path, self._thread)
        if self._footer is not None and self._footer.is_used and not may_reuse_footer:
            self._footer = None

    def read(self, size: int | None = -1, /) -> bytes:
        start = self.tell()
        data = super().read(size)
        reaches_end, footer = start + len(data) >= self.size, self._footer
        if reaches_end and data.endswith(_PARQUET_ENDINGS):
            # pyarrow reads all of a small file for its footer. Anyone else then has the rows too.
            has_rows = start in (0, self._last_end) and not self._may_reuse_footer
            self._footer = _Footer(self._blob_id, is_used=has_rows)
            self._footers.add(self._path, self._thread, self._footer)
            if self._may_reuse_footer and self._found.path:
                self._footers.check_listed(self._found, self._tag, self._footer)
        elif footer is not None and footer.blob_id == self._blob_id:
            footer.is_used |= start + len(data) < self.size - _TRAILER_BYTES
        elif start == 0:
            self._footer = None
        elif footer is not None and not (reaches_end and size in (None, -1)):
            footer.is_used = True  # Only pyarrow's datasets are held to it again.
            raise make_replaced_error(self._path)
        self._last_end = start + len(data)
        return data
