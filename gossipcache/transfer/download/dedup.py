"""Deduplicate downloads by copying content that other local blobs already contain.

Versions of a directory usually share most of their files, which we match by the digests in their
listings. The listings are read when a download starts, so there is no index to maintain.

Versions of a large file often share leaves, as with an append-only log or a checkpoint with frozen
layers. We match those by leaf digest.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import islice
from operator import attrgetter

from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import BlobId
from gossipcache.protocol.manifest import Manifest, SignedManifest
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.files.listing import read_listing
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Blob
from gossipcache.transfer.store.store import Store

MAX_SCANNED_LISTING_BYTES = 16 * 2**20
"""Limit on the stored listings that one download reads, equivalent to about 150,000 files."""
MAX_COMPARED_VERSIONS = 8


@dataclass(frozen=True, slots=True)
class _Extent:
    """A byte range of the download that is also stored in another blob.

    `start` and `size` locate the range in the download; `offset` is its position in `source`.
    """

    start: int
    size: int
    source: BlobId
    offset: int

    def is_continued_by(self, other: _Extent) -> bool:
        """Return whether `other` directly follows this extent, in the download and in `source`."""
        end = (self.start + self.size, self.source, self.offset + self.size)
        return end == (other.start, other.source, other.offset)


class LocalDedup:
    """A finder and reader for the parts of a download that are already stored locally.

    Only the task's own blobs and those with several leaves are searched, so the cost does not grow
    with the number of small files in the store. All methods block.
    """

    def __init__(self, store: Store, catalog: Catalog, signed: SignedManifest) -> None:
        """Check whether the download is a file that a stored directory contains."""
        self._store = store
        self._catalog = catalog
        self._manifest = manifest = signed.manifest
        self._blob = manifest.blob
        self._extents: list[_Extent] = []
        self._piece_extents: dict[int, list[_Extent]] = {}
        """The leaves of each piece that was matched by digest. These may overlap `_extents`."""
        self._buffer = memoryview(b"")
        self._candidates = _list_candidates(catalog, signed)
        scheme, _, digest = manifest.digest.partition(":")
        if scheme == "blake3":
            self._add_file_extents([(bytes.fromhex(digest), manifest.size, 0)])

    @property
    def may_share_files(self) -> bool:
        """Whether the download is a directory whose files might exist in other local blobs."""
        return self._manifest.kind == "tree" and bool(self._candidates)

    def find_duplicate_pieces(self, tree: DigestTree) -> None:
        """Match the leaf digests in `tree` against the blobs that are stored under the same cid."""
        digests = [tree.get_leaf_digest(leaf) for leaf in range(tree.leaf_count)]
        wanted, locations = frozenset(digests), dict[bytes, tuple[BlobId, int]]()
        for version in islice(filter(self._has_same_cid, self._candidates), MAX_COMPARED_VERSIONS):
            with suppress(GossipcacheError), self._store.protect(version.blob_id):
                known = self._store.load_tree(version.blob_id)
                for leaf in range(known.leaf_count):
                    digest = known.get_leaf_digest(leaf)
                    if digest in wanted:
                        offset = leaf * version.info.leaf_size
                        locations.setdefault(digest, (version.blob_id, offset))
        blob = self._blob
        for index in range(blob.piece_count if locations else 0):
            leaves = blob.get_leaves(index)
            if all(digests[leaf] in locations for leaf in leaves):
                self._piece_extents[index] = [
                    _Extent(
                        leaf * blob.leaf_size, blob.leaf_length(leaf), *locations[digests[leaf]]
                    )
                    for leaf in leaves
                ]

    def _has_same_cid(self, blob: Blob) -> bool:
        referrers = self._catalog.list_referrers(blob.blob_id)
        return any(item.cid == self._manifest.cid for item in referrers)

    def find_duplicate_files(self, file: DiskFile) -> None:
        """Find local copies of a directory's files; `file` must already contain the listing."""
        try:
            listing = read_listing(file, self._manifest)
        except GossipcacheError:
            return  # Only this manifest is wrong, and the blob may have other names.
        files = listing.locate_files(self._manifest.listing_size, self._manifest.leaf_size)
        self._add_file_extents([(entry.digest, entry.size, offset) for entry, offset in files])

    @property
    def copyable_pieces(self) -> list[int]:
        """The indexes of the pieces that are entirely available locally."""
        blob, found = self._blob, set(self._piece_extents)
        start = end = 0  # Merge adjacent extents.
        for extent in [*self._extents, None]:
            if extent is None or extent.start != end:
                stop = end // blob.piece_size if end < blob.size else blob.piece_count
                found.update(range(-(-start // blob.piece_size), stop))
                start = end if extent is None else extent.start
            end = end if extent is None else extent.start + extent.size
        return sorted(found)

    def read_piece(self, index: int) -> memoryview | None:
        """Read one of `copyable_pieces`, or return None if its source is gone or unreadable.

        The data is unverified, and the next call overwrites it.
        """
        blob = self._blob
        if not self._buffer:
            self._buffer = memoryview(bytearray(blob.piece_size))
        piece = self._buffer[: blob.piece_length(index)]
        extents = self._piece_extents.get(index, self._extents)
        start, done = index * blob.piece_size, 0
        position = bisect_right(extents, start, key=attrgetter("start")) - 1
        while done < len(piece):
            extent = extents[position]
            skipped = start + done - extent.start
            view = piece[done : done + extent.size - skipped]
            if not self._read_into(extent.source, extent.offset + skipped, view):
                return None
            done += len(view)
            position += 1
        return piece

    def _read_into(self, source: BlobId, offset: int, buffer: memoryview) -> bool:
        try:
            with self._store.protect(source), closing(self._store.open_complete(source)) as file:
                return file.read_into(offset, buffer) == len(buffer)
        except (GossipcacheError, OSError):
            return False

    def _add_file_extents(self, files: Sequence[tuple[bytes, int, int]]) -> None:
        """Add an extent for each file that is in the store, given its digest, size and offset."""
        locations = self._locate_files_in_store({digest: size for digest, size, _ in files if size})
        for digest, size, start in files:
            if digest not in locations:
                continue
            extent = _Extent(start, size, *locations[digest])
            # Merge runs of unchanged files, because each extent costs an open of its source.
            if self._extents and self._extents[-1].is_continued_by(extent):
                last = self._extents[-1]
                self._extents[-1] = _Extent(last.start, last.size + size, last.source, last.offset)
            else:
                self._extents.append(extent)

    def _locate_files_in_store(
        self, wanted: Mapping[bytes, int]
    ) -> dict[bytes, tuple[BlobId, int]]:
        """Search the store for files, and return the blob and offset of each one found.

        `wanted` maps the digest of each file to its size.
        """
        locations: dict[bytes, tuple[BlobId, int]] = {}
        sizes, remaining_bytes = frozenset(wanted.values()), MAX_SCANNED_LISTING_BYTES
        for blob in self._candidates:
            manifest = self._find_manifest(blob, may_be_file=blob.size in sizes)
            if (
                manifest
                and manifest.listing_size <= remaining_bytes
                and len(locations) < len(wanted)
            ):
                remaining_bytes -= manifest.listing_size
                for digest, offset in self._iter_file_digests(blob.blob_id, manifest):
                    if digest in wanted:
                        locations.setdefault(digest, (blob.blob_id, offset))
        return locations

    def _find_manifest(self, blob: Blob, *, may_be_file: bool) -> Manifest | None:
        """Return a manifest that gives the BLAKE3 digests of the files in `blob`."""
        for item in self._catalog.list_referrers(blob.blob_id):
            if item.digest_scheme == "tree" or (may_be_file and item.digest_scheme == "blake3"):
                return item.signed.manifest
        return None

    def _iter_file_digests(
        self, blob_id: BlobId, manifest: Manifest
    ) -> Iterator[tuple[bytes, int]]:
        """Yield the digest and content offset of each file in a blob."""
        scheme, _, digest = manifest.digest.partition(":")
        if scheme == "blake3":
            yield bytes.fromhex(digest), 0
        if manifest.kind != "tree":
            return
        with suppress(GossipcacheError, OSError):
            with self._store.protect(blob_id), closing(self._store.open_complete(blob_id)) as file:
                listing = read_listing(file, manifest)
            for entry, offset in listing.locate_files(manifest.listing_size, manifest.leaf_size):
                yield entry.digest, offset


def _list_candidates(catalog: Catalog, signed: SignedManifest) -> list[Blob]:
    """Return the complete blobs to search: the task's own, and then the most recently used."""
    own = [item.blob_id for item in catalog.get_references(signed.task_id)]
    found = map(catalog.find_blob, dict.fromkeys([*own, *list(catalog.large_blobs)]))
    blobs = [blob for blob in found if blob and blob.is_complete and blob.blob_id != signed.blob_id]
    return sorted(blobs, key=lambda blob: (blob.blob_id not in own, -catalog.get_last_use(blob)))
