"""Finds the content of a download in other tasks of this node. This is copied, not fetched.

Two versions of a folder share most of their files. The listing of the new version has the digest of
each file, and so have the listings of stored folders. These are read when a download begins, so
there is no index to keep.

Two versions of a large file often share most of their pieces: a log grows at its end, and a
checkpoint has layers that were not trained. So the digests of the pieces are compared too.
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

MAX_LISTINGS_BYTES = 16 * 2**20
"""So much of the listings of stored folders is read for one download. These are some 150,000
files."""
MAX_VERSIONS = 8
"""So many other versions of the task are compared piece by piece."""


@dataclass(frozen=True, slots=True)
class _Part:
    """`size` bytes of the download from `start` on. They also exist in `source`, at `offset`."""

    start: int
    size: int
    source: SignedManifest
    offset: int


class LocalParts:
    """Parts of a download that this node has in other tasks. All methods block and run in
    workers."""

    def __init__(self, store: Store, signed: SignedManifest) -> None:
        """Looks for the whole content: as another task, or as a file in a folder."""
        self._store = store
        self._signed = signed
        self._parts: list[_Part] = []
        self._pieces: dict[int, _Part] = {}
        """Single pieces, which may also be in `_parts`."""
        self._buffer = memoryview(b"")
        others = [
            one
            for one in store.tasks(unpublished=True)
            if one.complete and one.task_id != signed.task_id
        ]
        self._others = sorted(others, key=attrgetter("last_use"), reverse=True)
        manifest = signed.manifest
        for task in self._others:
            if task.size == manifest.size and _is_same(task.signed, signed):
                self._parts = [_Part(0, task.size, task.signed, 0)]
                return
        scheme, _, digest = manifest.digest.partition(":")
        if scheme == "blake3":
            self._locate([(bytes.fromhex(digest), manifest.size)], 0)

    @property
    def has_files(self) -> bool:
        """Whether `find_files` may find something."""
        is_tree = self._signed.manifest.kind == "tree"
        return is_tree and not self._parts and bool(self._others)

    def find_pieces(self, tree: DigestTree) -> None:
        """Looks for single pieces in other versions of the task: its replaced content, and content
        with the same cid and another tag. `tree` has the digests to look for."""
        manifest, task_id = self._signed.manifest, self._signed.task_id
        cid = manifest.cid.encode()
        versions = (one for one in self._others if one.earlier_of == task_id or cid in one.payload)
        for task in islice(versions, MAX_VERSIONS):
            with suppress(GossipcacheError):
                known = self._store.tree(task.signed)
                size = task.signed.manifest.piece_size
                offsets = {known.piece(index): index * size for index in range(known.piece_count)}
                for index in range(tree.piece_count):
                    if (offset := offsets.get(tree.piece(index))) is not None:
                        start, length = index * manifest.piece_size, manifest.piece_length(index)
                        self._pieces[index] = _Part(start, length, task.signed, offset)

    def find_files(self, file: DiskFile) -> None:
        """Looks for the files of a folder. Its listing stands at the head of `file`."""
        manifest = self._signed.manifest
        files = read_listing(file, manifest).files()
        self._locate([(entry.digest, entry.size) for entry in files], manifest.listing_size)

    @property
    def pieces(self) -> list[int]:
        """The pieces that can be copied whole."""
        manifest, found = self._signed.manifest, set(self._pieces)
        start = end = 0  # Parts that follow each other are one.
        for part in [*self._parts, None]:
            if part is None or part.start != end:
                stop = end // manifest.piece_size if end < manifest.size else manifest.piece_count
                found.update(range(-(-start // manifest.piece_size), stop))
                start = end if part is None else part.start
            end = end if part is None else part.start + part.size
        return sorted(found)

    def read(self, index: int) -> memoryview | None:
        """Piece `index` of `pieces`. It is not verified, and is valid until the next call. None if
        a task has gone or cannot be read."""
        manifest = self._signed.manifest
        if not self._buffer:
            self._buffer = memoryview(bytearray(manifest.piece_size))
        piece = self._buffer[: manifest.piece_length(index)]
        if (same := self._pieces.get(index)) is not None:
            return piece if self._read_into(same.source, same.offset, piece) else None
        start, done = index * manifest.piece_size, 0
        number = bisect_right(self._parts, start, key=attrgetter("start")) - 1
        while done < len(piece):
            part = self._parts[number]
            skipped = start + done - part.start
            wanted = piece[done : done + part.size - skipped]
            if not self._read_into(part.source, part.offset + skipped, wanted):
                return None
            done += len(wanted)
            number += 1
        return piece

    def _read_into(self, source: SignedManifest, offset: int, wanted: memoryview) -> bool:
        try:
            with closing(self._store.open_complete(source)) as file:
                return file.read_into(offset, wanted) == len(wanted)
        except (GossipcacheError, OSError):
            return False

    def _locate(self, files: Sequence[tuple[bytes, int]], start: int) -> None:
        """Finds these files (digest and size), which follow each other from `start` on."""
        places = self._places({digest: size for digest, size in files if size})
        for digest, size in files:
            if digest in places:
                source, offset = places[digest]
                self._parts.append(_Part(start, size, source, offset))
            start += size

    def _places(self, wanted: Mapping[bytes, int]) -> dict[bytes, tuple[SignedManifest, int]]:
        """Where stored tasks have the files `wanted` (sizes by digest): the task and the offset in
        its content."""
        places: dict[bytes, tuple[SignedManifest, int]] = {}
        sizes, left_bytes = frozenset(wanted.values()), MAX_LISTINGS_BYTES
        for task in self._others:
            # To decode all manifests of a large store would take seconds.
            if task.size not in sizes and b"tree:" not in task.payload:
                continue
            manifest = task.signed.manifest
            if manifest.listing_size <= left_bytes and len(places) < len(wanted):
                left_bytes -= manifest.listing_size
                for digest, offset in self._files_in(task):
                    if digest in wanted:
                        places.setdefault(digest, (task.signed, offset))
        return places

    def _files_in(self, task: StoredTask) -> Iterator[tuple[bytes, int]]:
        """The digest of each file in a task, and its offset in the content."""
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


def _is_same(one: SignedManifest, other: SignedManifest) -> bool:
    return one.manifest.digest == other.manifest.digest or same_pieces(one, other)
