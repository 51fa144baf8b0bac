"""Read the leaves of a new version from the files that an output already has.

We only guess which file holds the bytes. Each leaf is checked against its digest before it is used.
"""

import os
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import chain, islice
from pathlib import Path

from blake3 import blake3

from gossipcache.errors import IntegrityError
from gossipcache.files.known_files import hash_range
from gossipcache.protocol.blob import DIGEST_BYTES
from gossipcache.protocol.layout import is_padded
from gossipcache.protocol.listing import FileEntry
from gossipcache.protocol.outline import Outline
from gossipcache.system.chunks import CHUNK_BYTES, read_chunks, write_sparse
from gossipcache.system.disk import OsDisk
from gossipcache.system.filesystem import DiskFile, decode_path
from gossipcache.system.os_errors import suppress_failed_call

MAX_SEARCHED_FILES = 1_000_000
"""The output may be a directory such as a home, of which the content is only a small part."""


@dataclass(slots=True)
class SelectedFile:
    """A file of the new version that is not empty."""

    entry: FileEntry
    start: int
    """Its offset in the selection, as `Outline.result` describes that."""
    blob_offset: int
    output: Path
    name: bytes
    """Its path within `output`, or nothing for a single file."""
    source: Path | None = None
    """Another existing file that most likely has its bytes."""

    @property
    def path(self) -> Path:
        """Computed on demand, because that costs as much as stat(2), and few files need it."""
        return self.output / decode_path(self.name)

    @property
    def blob_end(self) -> int:
        return self.blob_offset + self.entry.size


class OutputLeaves:
    """The leaves of the blob in `outline`, as far as the sources of `files` have them."""

    def __init__(self, outline: Outline, files: Iterable[SelectedFile]) -> None:
        self._info = outline.blob
        self._digests = outline.leaf_digests
        self._has_leaves = not outline.is_spread
        has_listing = outline.is_whole and outline.result.listing_size
        self._header = outline.listing if has_listing else b""
        self.files = sorted(files, key=lambda file: file.blob_offset)
        self._zero_digest = blake3(bytes(self._info.leaf_size)).digest()

    def list_leaves(self, file: SelectedFile) -> range:
        """Return the leaves that overlap `file`."""
        leaf_size = self._info.leaf_size
        return range(file.blob_offset // leaf_size, -(-file.blob_end // leaf_size))

    def measure_data(self, file: SelectedFile) -> int:
        """Return the bytes that `file` takes on a disk, where leaves of zeros stay holes."""
        digests = list(map(self._get_digest, self.list_leaves(file)))
        return max(0, file.entry.size - digests.count(self._zero_digest) * self._info.leaf_size)

    def read_leaf(self, leaf: int) -> bytearray | None:
        """Return a verified leaf, or None if the output lacks it."""
        start = leaf * self._info.leaf_size
        data = bytearray(self._info.leaf_length(leaf))
        header = self._header[start : start + len(data)]
        data[: len(header)] = header
        first = bisect_right(self.files, start, key=lambda file: file.blob_end)
        for position in range(first, len(self.files)):
            file = self.files[position]
            if file.blob_offset >= start + len(data):
                break
            begin = max(start, file.blob_offset)
            part = memoryview(data)[begin - start : file.blob_end - start]
            with suppress_failed_call(), closing(_open_source(file.source or file.path)) as source:
                source.read_into(begin - file.blob_offset, part)
        return data if blake3(data).digest() == self._get_digest(leaf) else None

    def read_piece(self, index: int) -> bytes | None:
        """Return a verified piece, or None if the output lacks any of it."""
        leaves = []
        for leaf in self._info.get_leaves(index):
            data = self.read_leaf(leaf)
            if data is None:
                return None
            leaves.append(data)
        return b"".join(leaves)

    def has_content(self, existing: DiskFile, file: SelectedFile) -> bool:
        """Return whether `existing`, which has the right size, is equal to `file`."""
        is_blob = self._has_leaves and file.entry.size == self._info.size
        has_own_leaves = is_blob or self._is_large(file.entry.size)
        if not has_own_leaves:
            return hash_range(existing, 0, file.entry.size) == file.entry.digest
        leaves = enumerate(self.list_leaves(file))
        return all(self._has_leaf(existing, position, leaf) for position, leaf in leaves)

    def find_renamed(self, lacking: Sequence[SelectedFile], leftovers: Iterable[Path]) -> None:
        """Point the `source` of each of `lacking` at a file with its content, if there is one.

        The old name of such a file is either going to be replaced, or among the `leftovers`.
        """
        wanted: dict[int, dict[bytes, list[SelectedFile]]] = defaultdict(dict)
        for file in lacking:
            wanted[file.entry.size].setdefault(self._get_fingerprint(file), []).append(file)
        candidates = chain((file.path for file in lacking), _walk_files(leftovers))
        found: set[int] = set()
        for path in islice(candidates, MAX_SEARCHED_FILES):
            for file in self._match(path, wanted):
                # Large files may differ despite their fingerprints, so we prefer the same path.
                if file.start not in found or path == file.path:
                    file.source = path
                    found.add(file.start)

    def _match(
        self, path: Path, wanted: dict[int, dict[bytes, list[SelectedFile]]]
    ) -> list[SelectedFile]:
        with suppress_failed_call(IntegrityError):  # The file may also shrink.
            size = path.stat().st_size
            if size in wanted:
                with closing(_open_source(path)) as existing:
                    return wanted[size].get(self._read_fingerprint(existing, size), [])
        return []

    def _get_fingerprint(self, file: SelectedFile) -> bytes:
        """Return the digest of a small file, or of the middle leaf of a large one."""
        if not self._is_large(file.entry.size):
            return file.entry.digest
        middle = file.entry.size // self._info.leaf_size // 2
        return self._get_digest(self.list_leaves(file)[middle])

    def _read_fingerprint(self, existing: DiskFile, size: int) -> bytes:
        leaf_size = self._info.leaf_size
        if not self._is_large(size):
            return hash_range(existing, 0, size)
        middle = size // leaf_size // 2
        return blake3(existing.read_at(middle * leaf_size, leaf_size)).digest()

    def _is_large(self, size: int) -> bool:
        """Return whether a file starts at a leaf, and zeros pad its last one; see `layout`."""
        return self._has_leaves and is_padded(size, self._info.leaf_size)

    def _has_leaf(self, existing: DiskFile, position: int, leaf: int) -> bool:
        length = self._info.leaf_length(leaf)
        data = existing.read_at(position * self._info.leaf_size, length)
        return blake3(data.ljust(length, b"\0")).digest() == self._get_digest(leaf)

    def _get_digest(self, leaf: int) -> bytes:
        return self._digests[leaf * DIGEST_BYTES : (leaf + 1) * DIGEST_BYTES]


def try_copy_source(file: SelectedFile, target: DiskFile) -> bool:
    """Copy the `source` of a file to its place in `target`, and return whether it was right."""
    if file.source is None:
        return False
    hasher, offset = blake3(), file.start
    buffer = memoryview(bytearray(min(CHUNK_BYTES, file.entry.size)))
    with suppress_failed_call(), closing(_open_source(file.source)) as source:
        for chunk in read_chunks(source, 0, file.entry.size, buffer):
            hasher.update(chunk)
            write_sparse(target.write_at, offset, chunk)
            offset += len(chunk)
    if hasher.digest() == file.entry.digest:
        return True
    # The download does not write its zeros, so none of our bytes may stay.
    if not target.punch_hole(file.start, file.entry.size):
        end = min(offset + len(buffer), file.start + file.entry.size)  # A write may have failed.
        for start in range(file.start, end, CHUNK_BYTES):
            target.write_at(start, bytes(min(CHUNK_BYTES, end - start)))
    return False


def _open_source(path: Path) -> DiskFile:
    """Open a regular file. A symlink may lead anywhere, because we use only verified bytes."""
    return OsDisk().open(Path(os.path.realpath(path)) if path.is_symlink() else path, "read")


def _walk_files(paths: Iterable[Path]) -> Iterator[Path]:
    for path in paths:
        yield path
        if not path.is_symlink():
            for parent, _, names in path.walk():
                yield from (parent / name for name in names)
