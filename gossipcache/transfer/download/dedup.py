"""Deduplicate downloads by copying content that other local tasks already contain.

Versions of a directory usually share most of their files, which we match by the digests in their
listings. The listings are read when a download starts, so there is no index to maintain.

Versions of a large file often share pieces, as with an append-only log or a checkpoint with frozen
layers. We match those by piece digest.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import islice
from operator import attrgetter

from gossipcache.errors import GossipcacheError
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.files.listing import read_listing
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.index import StoredTask
from gossipcache.transfer.store.store import Store, same_pieces

MAX_SCANNED_LISTING_BYTES = 16 * 2**20
"""Limit on the stored listings that one download reads, equivalent to about 150,000 files."""
MAX_COMPARED_VERSIONS = 8


@dataclass(frozen=True, slots=True)
class _Extent:
    """A byte range of the download that is also stored in another task.

    `start` and `size` locate the range in the download; `offset` is its position in `source`.
    """

    start: int
    size: int
    source: SignedManifest
    offset: int


class LocalDedup:
    """A finder and reader for the parts of a download that are already stored locally.

    All methods block, so call them from a worker thread.
    """

    def __init__(self, store: Store, signed: SignedManifest) -> None:
        """Check whether the whole content is already stored, as a task or within a directory."""
        self._store = store
        self._signed = signed
        self._extents: list[_Extent] = []
        self._piece_extents: dict[int, _Extent] = {}
        """Matches by piece index. These may overlap `_extents`."""
        self._buffer = memoryview(b"")
        others = [
            stored
            for stored in store.tasks(unpublished=True)
            if stored.complete and stored.task_id != signed.task_id
        ]
        self._other_tasks = sorted(others, key=attrgetter("last_use"), reverse=True)
        manifest = signed.manifest
        for task in self._other_tasks:
            if task.size == manifest.size and _has_same_content(task.signed, signed):
                self._extents = [_Extent(0, task.size, task.signed, 0)]
                return
        scheme, _, digest = manifest.digest.partition(":")
        if scheme == "blake3":
            self._add_file_extents([(bytes.fromhex(digest), manifest.size)], 0)

    @property
    def may_share_files(self) -> bool:
        """Whether the download is a directory whose files might exist in other local tasks."""
        is_tree = self._signed.manifest.kind == "tree"
        return is_tree and not self._extents and bool(self._other_tasks)

    def find_duplicate_pieces(self, tree: DigestTree) -> None:
        """Match the piece digests in `tree` against other versions of the task.

        These are the task's superseded content, and tasks with the same cid but a different tag.
        """
        manifest, task_id = self._signed.manifest, self._signed.task_id
        cid = manifest.cid.encode()
        versions = (
            stored
            for stored in self._other_tasks
            if stored.earlier_of == task_id or cid in stored.payload
        )
        for task in islice(versions, MAX_COMPARED_VERSIONS):
            with suppress(GossipcacheError):
                known = self._store.tree(task.signed)
                size = task.signed.manifest.piece_size
                offsets = {
                    known.get_piece_digest(index): index * size
                    for index in range(known.piece_count)
                }
                for index in range(tree.piece_count):
                    if (offset := offsets.get(tree.get_piece_digest(index))) is not None:
                        start, length = index * manifest.piece_size, manifest.piece_length(index)
                        self._piece_extents[index] = _Extent(start, length, task.signed, offset)

    def find_duplicate_files(self, file: DiskFile) -> None:
        """Find local copies of a directory's files; `file` must already contain the listing."""
        manifest = self._signed.manifest
        files = read_listing(file, manifest).files()
        self._add_file_extents(
            [(entry.digest, entry.size) for entry in files], manifest.listing_size
        )

    @property
    def copyable_pieces(self) -> list[int]:
        """The indexes of the pieces that are entirely available locally."""
        manifest, found = self._signed.manifest, set(self._piece_extents)
        start = end = 0  # Merge adjacent extents.
        for extent in [*self._extents, None]:
            if extent is None or extent.start != end:
                stop = end // manifest.piece_size if end < manifest.size else manifest.piece_count
                found.update(range(-(-start // manifest.piece_size), stop))
                start = end if extent is None else extent.start
            end = end if extent is None else extent.start + extent.size
        return sorted(found)

    def read_piece(self, index: int) -> memoryview | None:
        """Read one of `copyable_pieces`, or return None if its source is gone or unreadable.

        The data is unverified, and the next call overwrites it.
        """
        manifest = self._signed.manifest
        if not self._buffer:
            self._buffer = memoryview(bytearray(manifest.piece_size))
        piece = self._buffer[: manifest.piece_length(index)]
        if (same := self._piece_extents.get(index)) is not None:
            return piece if self._read_into(same.source, same.offset, piece) else None
        start, done = index * manifest.piece_size, 0
        position = bisect_right(self._extents, start, key=attrgetter("start")) - 1
        while done < len(piece):
            extent = self._extents[position]
            skipped = start + done - extent.start
            view = piece[done : done + extent.size - skipped]
            if not self._read_into(extent.source, extent.offset + skipped, view):
                return None
            done += len(view)
            position += 1
        return piece

    def _read_into(self, source: SignedManifest, offset: int, buffer: memoryview) -> bool:
        try:
            with closing(self._store.open_complete(source)) as file:
                return file.read_into(offset, buffer) == len(buffer)
        except (GossipcacheError, OSError):
            return False

    def _add_file_extents(self, files: Sequence[tuple[bytes, int]], start: int) -> None:
        """Add an extent for each of `files` that is already in the store.

        The files are laid out contiguously, beginning at offset `start`.
        """
        locations = self._locate_files_in_store({digest: size for digest, size in files if size})
        for digest, size in files:
            if digest in locations:
                source, offset = locations[digest]
                self._extents.append(_Extent(start, size, source, offset))
            start += size

    def _locate_files_in_store(
        self, wanted: Mapping[bytes, int]
    ) -> dict[bytes, tuple[SignedManifest, int]]:
        """Search the store for files, and return the task and offset of each one found.

        `wanted` maps the digest of each file to its size.
        """
        locations: dict[bytes, tuple[SignedManifest, int]] = {}
        sizes, remaining_bytes = frozenset(wanted.values()), MAX_SCANNED_LISTING_BYTES
        for task in self._other_tasks:
            # Filter on the raw payload, because decoding every manifest can take seconds.
            if task.size not in sizes and b"tree:" not in task.payload:
                continue
            manifest = task.signed.manifest
            if manifest.listing_size <= remaining_bytes and len(locations) < len(wanted):
                remaining_bytes -= manifest.listing_size
                for digest, offset in self._iter_file_digests(task):
                    if digest in wanted:
                        locations.setdefault(digest, (task.signed, offset))
        return locations

    def _iter_file_digests(self, task: StoredTask) -> Iterator[tuple[bytes, int]]:
        """Yield the digest and content offset of each file in `task`."""
        manifest = task.signed.manifest
        scheme, _, digest = manifest.digest.partition(":")
        if scheme == "blake3":
            yield bytes.fromhex(digest), 0
        if manifest.kind != "tree":
            return
        with suppress(GossipcacheError, OSError), self._store.using(task.task_id):
            with closing(self._store.open_complete(task.signed)) as file:
                listing = read_listing(file, manifest)
            offset = manifest.listing_size
            for entry in listing.files():
                yield entry.digest, offset
                offset += entry.size


def _has_same_content(first: SignedManifest, second: SignedManifest) -> bool:
    return first.manifest.digest == second.manifest.digest or same_pieces(first, second)
