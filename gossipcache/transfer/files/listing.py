"""Encode and validate the listing that precedes the files in a directory's content.

The content of a directory is its listing (canonical CBOR) followed by the bytes of its files in
listing order. Zeros pad each large file to leaf boundaries, so that its leaves are the same in
every directory that contains it.

Paths are relative, raw file system bytes, separated by `/`. Entries are sorted by path component,
so each directory has exactly one listing. The listing contains the digest of every file, and its
own digest identifies the tree. Directories are listed only if they are empty.

Listings are untrusted input. Both encoding and decoding reject any listing that could write outside
the destination, or in which two entries collide.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Annotated, Literal

from blake3 import blake3
from msgspec import Meta

from gossipcache.errors import IntegrityError, ProtocolError
from gossipcache.protocol.blob import MAX_SEGMENTS, MIN_SEGMENT_LEAVES
from gossipcache.protocol.codec import CompactRecord, Count, convert, encode
from gossipcache.protocol.manifest import MAX_LISTING_BYTES, Digest, Manifest
from gossipcache.system.filesystem import DiskFile

MAX_ENTRIES = 2**20
MAX_DIRECTORIES = 2**20
"""Limit on implied parent directories, since a short listing could otherwise fill a disk."""
MAX_PATH_BYTES = 4095
MAX_NAME_BYTES = 255
_DECODE_BATCH_ENTRIES = 1000
_CBOR_UINT, _CBOR_BYTES, _CBOR_FALSE, _CBOR_TRUE = 0, 2, 0xF4, 0xF5
_CBOR_ARGUMENT_BYTES = {24: 1, 25: 2, 26: 4, 27: 8}

RelativePath = Annotated[bytes, Meta(min_length=1, max_length=MAX_PATH_BYTES)]


class FileEntry(CompactRecord, frozen=True, tag=0):
    """A regular file, with the BLAKE3-256 digest of its contents."""

    path: RelativePath
    size: Count
    executable: bool
    digest: Digest


class DirectoryEntry(CompactRecord, frozen=True, tag=1):
    """An empty directory."""

    path: RelativePath


class SymlinkEntry(CompactRecord, frozen=True, tag=2):
    """A symlink, whose `target` is relative and stays inside the tree."""

    path: RelativePath
    target: RelativePath


TreeEntry = FileEntry | DirectoryEntry | SymlinkEntry


class Listing(CompactRecord, frozen=True, dict=True):
    """The sorted entries of a directory tree."""

    version: Literal[1]
    entries: tuple[TreeEntry, ...]

    def files(self) -> Iterator[FileEntry]:
        """Iterate over the regular files, in the order in which their data is stored."""
        return (entry for entry in self.entries if isinstance(entry, FileEntry))

    def locate_files(self, listing_size: int, leaf_size: int) -> Iterator[tuple[FileEntry, int]]:
        """Yield each regular file with its offset in the blob. There may be gaps between files.

        Both sizes come from the manifest. A `leaf_size` of 0 stands for a stream without gaps.
        """
        offset = listing_size
        for entry in self.files():
            offset = _pad(offset, entry, leaf_size)
            yield entry, offset
            offset = _pad(offset + entry.size, entry, leaf_size)

    def measure_blob(self, listing_size: int, leaf_size: int) -> int:
        """Return the total size of the listing, the files and their padding."""
        size = listing_size
        for entry, offset in self.locate_files(listing_size, leaf_size):
            size = _pad(offset + entry.size, entry, leaf_size)
        return size

    def choose_segments(self, listing_size: int, leaf_size: int) -> tuple[tuple[int, int], ...]:
        """Return the value of `Manifest.segments`."""
        files = self.locate_files(listing_size, leaf_size)
        extents = ((offset, entry.size) for entry, offset in files if _is_aligned(entry, leaf_size))
        return tuple(sorted(heapq.nlargest(MAX_SEGMENTS, extents, key=lambda extent: extent[1])))

    @cached_property
    def content_size(self) -> int:
        """The total size of all files in bytes."""
        return sum(entry.size for entry in self.files())


def _is_aligned(entry: FileEntry, leaf_size: int) -> bool:
    return 0 < MIN_SEGMENT_LEAVES * leaf_size <= entry.size


def _pad(offset: int, entry: FileEntry, leaf_size: int) -> int:
    return offset + -offset % leaf_size if _is_aligned(entry, leaf_size) else offset


def build_listing(entries: Iterable[TreeEntry]) -> Listing:
    """Sort `entries` into a canonical listing. Raises `ProtocolError` if they are invalid."""
    listing = Listing(1, tuple(sorted(entries, key=_sort_key)))
    _validate_listing(listing)
    return listing


def encode_listing(listing: Listing) -> bytes:
    """Serialize a listing. Raises `ProtocolError` if the result is too long."""
    encoded = encode(listing)
    if len(encoded) > MAX_LISTING_BYTES:
        raise ProtocolError(
            f"listing is too long: {len(encoded)} bytes (limit {MAX_LISTING_BYTES})"
        )
    return encoded


def decode_listing(data: bytes) -> Listing:
    """Parse a listing, raising `ProtocolError` unless it is canonical and safe to unpack.

    We parse the CBOR ourselves, because malicious input can expand a hundredfold in a general
    decoder.
    """
    if len(data) > MAX_LISTING_BYTES:
        raise ProtocolError(f"listing is too long: {len(data)} bytes (limit {MAX_LISTING_BYTES})")
    entries: list[TreeEntry] = []
    offset = 0
    try:
        count, offset = _parse_header(data)
        while len(entries) < count:
            batch = []
            for _ in range(min(_DECODE_BATCH_ENTRIES, count - len(entries))):
                fields, offset = _parse_entry(data, offset)
                batch.append(fields)
            entries += convert(batch, list[TreeEntry])
    except IndexError:
        offset = -1
    if offset != len(data):
        raise ProtocolError("listing is truncated or has trailing data")
    listing = Listing(1, tuple(entries))
    _validate_listing(listing)
    return listing


def _parse_header(data: bytes) -> tuple[int, int]:
    """Parse the header, and return the entry count and the offset of the first entry.

    Raises `IndexError` if the header is truncated.
    """
    count, offset = _read_cbor_argument(data, 2)
    if data[:2] != b"\x82\x01" or data[2] >> 5 != 4 or count > MAX_ENTRIES:
        raise ProtocolError("listing has an invalid header or too many entries")
    return count, offset


def _parse_entry(data: bytes, offset: int) -> tuple[list[int | bytes], int]:
    """Return the fields of the entry at `offset`, and the offset after it.

    Raises `ProtocolError` if the entry is malformed, and `IndexError` if it is truncated.
    """
    count, offset = data[offset] - 0x80, offset + 1
    if not 2 <= count <= 5:
        raise ProtocolError("malformed listing entry")
    fields: list[int | bytes] = []
    for _ in range(count):
        head = data[offset]
        if head >> 5 == _CBOR_BYTES:
            size, start = _read_cbor_argument(data, offset)
            offset = start + size
            fields.append(data[start:offset])
        elif head >> 5 == _CBOR_UINT:
            number, offset = _read_cbor_argument(data, offset)
            fields.append(number)
        elif head in (_CBOR_FALSE, _CBOR_TRUE):
            fields.append(head == _CBOR_TRUE)
            offset += 1
        else:
            raise ProtocolError("unexpected field type in listing entry")
    return fields, offset


def _read_cbor_argument(data: bytes, offset: int) -> tuple[int, int]:
    """Return the argument of the CBOR head at `offset`, and the offset after it.

    See RFC 8949, section 3. Raises `ProtocolError` or `IndexError`.
    """
    info = data[offset] & 0x1F
    if info < 24:
        return info, offset + 1
    if info == 24 and data[offset + 1] >= 24:  # A shortcut for digests and most paths.
        return data[offset + 1], offset + 2
    if info not in _CBOR_ARGUMENT_BYTES or offset + 1 + _CBOR_ARGUMENT_BYTES[info] > len(data):
        raise IndexError
    end = offset + 1 + _CBOR_ARGUMENT_BYTES[info]
    number = int.from_bytes(data[offset + 1 : end], "big")
    # A smaller number would have fit into the head, or into half as many bytes.
    minimum = 24 if info == 24 else 1 << 4 * _CBOR_ARGUMENT_BYTES[info]
    if number < minimum:
        raise ProtocolError("non-canonical integer in listing")
    return number, end


def hash_listing(data: bytes) -> str:
    """Return the hex BLAKE3-256 of an encoded listing, which is the digest of the tree."""
    return blake3(data).hexdigest()


def read_listing(file: DiskFile, manifest: Manifest) -> Listing:
    """Read and verify the listing at the start of `file`. Raises `IntegrityError`."""
    return verify_listing(file.read_at(0, manifest.listing_size), manifest)


def verify_listing(raw: bytes, manifest: Manifest) -> Listing:
    """Decode `raw`, raising `IntegrityError` unless it is valid and matches `manifest`."""
    if f"tree:{hash_listing(raw)}" != manifest.digest:
        raise IntegrityError("directory listing does not match the digest in the manifest")
    try:
        listing = decode_listing(raw)
    except ProtocolError as error:
        raise IntegrityError(f"invalid directory listing: {error.message}") from error
    if listing.measure_blob(manifest.listing_size, manifest.leaf_size) != manifest.size:
        raise IntegrityError("directory listing does not match the size in the manifest")
    return listing


def _sort_key(entry: TreeEntry) -> bytes:
    """Return a key that orders paths by component, since NUL sorts before any byte of a name."""
    return entry.path.replace(b"/", b"\0")


def _validate_listing(listing: Listing) -> None:
    if len(listing.entries) > MAX_ENTRIES:
        raise ProtocolError(f"too many entries (limit {MAX_ENTRIES})")
    previous_key = previous_parent = b""
    directories = 0
    for entry in listing.entries:
        path, key = entry.path, _sort_key(entry)
        name_start = path.rfind(b"/") + 1
        _validate_name(path[name_start:], path)
        parent = path[:name_start]
        if parent != previous_parent:
            parts = path.split(b"/")
            known = _count_common_parents(previous_parent.split(b"/"), parts)
            for part in parts[known:-1]:
                _validate_name(part, path)
                directories += 1
        if key <= previous_key:
            raise ProtocolError(f"duplicate or out-of-order entry: {path!r}")
        # Because of the sort order, an entry's descendants would immediately follow it.
        if key.startswith(previous_key + b"\0"):
            raise ProtocolError(f"entry is nested under another entry: {path!r}")
        if isinstance(entry, SymlinkEntry):
            validate_symlink(entry)
        previous_key, previous_parent = key, parent
    if directories > MAX_DIRECTORIES:
        raise ProtocolError(f"too many directories (limit {MAX_DIRECTORIES})")


def _count_common_parents(path: list[bytes], other: list[bytes]) -> int:
    """Return the number of leading directories that two paths share."""
    count = 0
    for name, other_name in zip(path[:-1], other[:-1], strict=False):
        if name != other_name:
            break
        count += 1
    return count


def _validate_name(name: bytes, path: bytes) -> None:
    if name in (b"", b".", b"..") or 0 in name or len(name) > MAX_NAME_BYTES:
        raise ProtocolError(f"invalid relative path: {path!r}")


def validate_symlink(entry: SymlinkEntry) -> None:
    """Raise `ProtocolError` unless the symlink's target stays inside the tree.

    We allow `..` only at the start of a target. After a name, which might itself be a symlink, it
    could lead anywhere. This rule keeps every chain of symlinks inside the tree.
    """
    if entry.target.startswith(b"/") or b"\0" in entry.target:
        raise ProtocolError(f"symlink {entry.path!r} points outside the directory")
    levels_up, has_descended, depth = 0, False, entry.path.count(b"/")
    for part in entry.target.split(b"/"):
        if part in (b"", b"."):
            continue
        if part != b"..":
            has_descended = True
        elif has_descended or levels_up == depth:
            raise ProtocolError(f"symlink {entry.path!r} points outside the directory")
        else:
            levels_up += 1
