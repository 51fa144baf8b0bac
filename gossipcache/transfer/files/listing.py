"""The listing of a folder: what stands at the head of a tree's content.

Content of a tree = listing (canonical CBOR) + the bytes of its files in the order listed.
Paths are the bytes of the file system, relative, joined by `/`. Entries are sorted by their
path components, so that one folder has one listing; the tree's digest is that of the listing,
which holds the digests of the files. Folders are listed only if they are empty.

A listing comes from a remote: everything that could make an unpacked tree reach outside its
folder, or two entries meet in one place, is refused here, for both sides.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Annotated, Literal

from blake3 import blake3
from msgspec import Meta

from gossipcache.errors import IntegrityError, ProtocolError
from gossipcache.protocol.codec import CompactRecord, decode, encode, encode_plain
from gossipcache.protocol.manifest import MAX_LISTING_BYTES, Count, Digest, Manifest
from gossipcache.system.filesystem import DiskFile

MAX_ENTRIES = 2**20
MAX_DIRECTORIES = 2**20
"""Those on the way to the entries. A short listing could name millions, and fill a disk."""
MAX_PATH_BYTES = 4095
MAX_NAME_BYTES = 255
_DECODE_BATCH_ENTRIES = 1000
_CBOR_UINT, _CBOR_BYTES, _CBOR_FALSE, _CBOR_TRUE = 0, 2, 0xF4, 0xF5
_CBOR_ARGUMENT_BYTES = {24: 1, 25: 2, 26: 4, 27: 8}

RelativePath = Annotated[bytes, Meta(min_length=1, max_length=MAX_PATH_BYTES)]


class FileEntry(CompactRecord, frozen=True, tag=0):
    """A regular file; `digest` is BLAKE3-256 of its bytes."""

    path: RelativePath
    size: Count
    executable: bool
    digest: Digest


class DirectoryEntry(CompactRecord, frozen=True, tag=1):
    """An empty folder."""

    path: RelativePath


class SymlinkEntry(CompactRecord, frozen=True, tag=2):
    """A symbolic link. `target` is relative and leads to a place inside the tree."""

    path: RelativePath
    target: RelativePath


TreeEntry = FileEntry | DirectoryEntry | SymlinkEntry


class Listing(CompactRecord, frozen=True, dict=True):
    """All entries of a tree."""

    version: Literal[1]
    entries: tuple[TreeEntry, ...]

    def files(self) -> Iterator[FileEntry]:
        """The files, in the order of their bytes in the content."""
        return (entry for entry in self.entries if isinstance(entry, FileEntry))

    @cached_property
    def content_size(self) -> int:
        """Length of all files together, in bytes."""
        return sum(entry.size for entry in self.files())


def build_listing(entries: Iterable[TreeEntry]) -> Listing:
    """The one listing with `entries`. Raises `ProtocolError` if they cannot be a tree."""
    listing = Listing(1, tuple(sorted(entries, key=_sort_key)))
    _validate_listing(listing)
    return listing


def encode_listing(listing: Listing) -> bytes:
    """The listing's exact bytes. Raises `ProtocolError` if it is too long."""
    encoded = encode(listing)
    if len(encoded) > MAX_LISTING_BYTES:
        raise ProtocolError(f"a listing of {len(encoded)} bytes, the limit is {MAX_LISTING_BYTES}")
    return encoded


def decode_listing(data: bytes) -> Listing:
    """The listing in `data`. Raises `ProtocolError` for one that is not canonical or not safe.

    Bytes of the same length can take a hundred times their size once they are decoded, so they
    are decoded in batches, whose entries are counted and measured before.
    """
    if len(data) > MAX_LISTING_BYTES:
        raise ProtocolError(f"a listing of {len(data)} bytes, the limit is {MAX_LISTING_BYTES}")
    entries: list[TreeEntry] = []
    offset = 0
    try:
        count, offset = _parse_header(data)
        while len(entries) < count:
            batch, start = min(_DECODE_BATCH_ENTRIES, count - len(entries)), offset
            for _ in range(batch):
                offset = _skip_entry(data, offset)
            # An array of the batch alone: two bytes always suffice for its length.
            part = encode_plain([0] * batch)[:-batch] + data[start:offset]
            entries += decode(part, list[TreeEntry], MAX_LISTING_BYTES)
    except IndexError:
        offset = -1
    if offset != len(data):
        raise ProtocolError("a listing that ends too early or too late")
    listing = Listing(1, tuple(entries))
    _validate_listing(listing)
    return listing


def _parse_header(data: bytes) -> tuple[int, int]:
    """How many entries there are, and where the first begins. Raises `IndexError`."""
    count, offset = _read_cbor_argument(data, 2)
    if data[:2] != b"\x82\x01" or data[2] >> 5 != 4 or count > MAX_ENTRIES:
        raise ProtocolError("not a listing, or one with too many entries")
    return count, offset


def _skip_entry(data: bytes, offset: int) -> int:
    """The end of the entry that begins at `at`. Raises `ProtocolError` for parts that no entry has,
    and `IndexError`."""
    head, offset = data[offset], offset + 1
    if not 0x82 <= head <= 0x85:
        raise ProtocolError("a listing with something that is no entry")
    for _ in range(head - 0x80):
        kind = data[offset] >> 5
        if kind in (_CBOR_UINT, _CBOR_BYTES):
            number, offset = _read_cbor_argument(data, offset)
            offset += number if kind == _CBOR_BYTES else 0
        elif data[offset] in (_CBOR_FALSE, _CBOR_TRUE):
            offset += 1
        else:
            raise ProtocolError("an entry of a listing with a part of another kind")
    return offset


def _read_cbor_argument(data: bytes, offset: int) -> tuple[int, int]:
    """The number in the head (RFC 8949, section 3) at `at`, and where the head ends. Raises
    `ProtocolError`, `IndexError`."""
    info = data[offset] & 0x1F
    if info < 24:
        return info, offset + 1
    if info not in _CBOR_ARGUMENT_BYTES or offset + 1 + _CBOR_ARGUMENT_BYTES[info] > len(data):
        raise IndexError
    end = offset + 1 + _CBOR_ARGUMENT_BYTES[info]
    number = int.from_bytes(data[offset + 1 : end], "big")
    if number < (24 if info == 24 else 1 << 4 * _CBOR_ARGUMENT_BYTES[info]):
        raise ProtocolError("a number in a listing that is not in its shortest form")
    return number, end


def listing_digest(data: bytes) -> str:
    """The hex digits of a tree's digest: BLAKE3-256 of its listing."""
    return blake3(data).hexdigest()


def read_listing(file: DiskFile, manifest: Manifest) -> Listing:
    """The listing at the head of a tree's content. Raises `IntegrityError`."""
    return verify_listing(file.read_at(0, manifest.listing_size), manifest)


def verify_listing(raw: bytes, manifest: Manifest) -> Listing:
    """The listing in `raw`, if it is the one of the manifest. Raises `IntegrityError`."""
    if f"tree:{listing_digest(raw)}" != manifest.digest:
        raise IntegrityError("a tree's listing is not the one its digest names")
    try:
        listing = decode_listing(raw)
    except ProtocolError as error:
        raise IntegrityError(f"a tree's listing is not valid: {error.message}") from error
    if manifest.listing_size + listing.content_size != manifest.size:
        raise IntegrityError("a tree's listing does not fit its size")
    return listing


def _sort_key(entry: TreeEntry) -> list[bytes]:
    return entry.path.split(b"/")


def _validate_listing(listing: Listing) -> None:
    if len(listing.entries) > MAX_ENTRIES:
        raise ProtocolError(f"a tree of more than {MAX_ENTRIES} entries")
    previous: list[bytes] = []
    directories = 0
    for entry in listing.entries:
        parts = _sort_key(entry)
        if parts[:-1] != previous[:-1]:
            directories += len(parts) - 1 - _count_common_parents(previous, parts)
        for part in parts:
            _validate_name(part, entry.path)
        if previous and parts <= previous:
            raise ProtocolError(f"a listing out of order, or with {entry.path!r} twice")
        # Sorted by components, what lies below an entry comes right after it.
        if previous and parts[: len(previous)] == previous:
            raise ProtocolError(f"{entry.path!r} lies below an entry that is no folder")
        if isinstance(entry, SymlinkEntry):
            validate_symlink(entry)
        previous = parts
    if directories > MAX_DIRECTORIES:
        raise ProtocolError(f"a tree of more than {MAX_DIRECTORIES} folders")


def _count_common_parents(path: list[bytes], other: list[bytes]) -> int:
    """How many folders two paths begin with in common."""
    count = 0
    for name, other_name in zip(path[:-1], other[:-1], strict=False):
        if name != other_name:
            break
        count += 1
    return count


def _validate_name(name: bytes, path: bytes) -> None:
    if name in (b"", b".", b"..") or b"\0" in name or len(name) > MAX_NAME_BYTES:
        raise ProtocolError(f"{path!r} is not a plain relative path")


def validate_symlink(entry: SymlinkEntry) -> None:
    """Raises `ProtocolError` unless the link leads to a place inside the tree.

    `..` may stand at the head of a target only: behind a name, which may be a link itself,
    it could lead anywhere. So every target lies inside, through whatever links it goes."""
    if entry.target.startswith(b"/") or b"\0" in entry.target:
        raise ProtocolError(f"the link {entry.path!r} does not lead to a place inside the tree")
    levels_up, has_descended, depth = 0, False, entry.path.count(b"/")
    for part in entry.target.split(b"/"):
        if part in (b"", b"."):
            continue
        if part != b"..":
            has_descended = True
        elif has_descended or levels_up == depth:
            raise ProtocolError(f"the link {entry.path!r} does not lead to a place inside the tree")
        else:
            levels_up += 1
