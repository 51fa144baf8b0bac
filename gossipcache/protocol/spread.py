"""The format of a spread directory, whose files are stored in *shards* on several machines.

A shard is a hidden entry that is named by its blob. It has either whole small files, or a part of
one large file. The directory's own blob is its *head*, which has no file data:

    header    A marker, the version, and the sizes of the next two parts.
    shards    Their names and Merkle roots, as MessagePack.
    listing   That of a plain import, so the directory has the same digest.
    offsets   Where each file starts in the concatenation of the shards, as 64-bit integers.

The offsets do what the index does in restic: files with equal content have one place, and a new
version can point into the shards of an old one.

A head is an ordinary blob, so its name has holders like any other. Its manifest declares all of it
as the listing, which no plain directory with data does (`Manifest.is_spread`). The marker is not
valid MessagePack. A node that knows no heads therefore refuses to read one, and if it gives the
blob another name, the new manifest still says what it is.
"""

import struct
from bisect import bisect_right
from collections.abc import Buffer, Iterable, Iterator, Sequence
from itertools import accumulate
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from gossipcache.errors import IntegrityError, ProtocolError, UnsupportedVersion
from gossipcache.model.ids import MAX_CID_BYTES, SHARD_PREFIX, BlobId, TaskId
from gossipcache.protocol.codec import CompactRecord
from gossipcache.protocol.listing import Listing, decode_listing, hash_listing
from gossipcache.protocol.manifest import BlobIdBytes, Manifest
from gossipcache.protocol.tar import TaskByteRange
from gossipcache.requests import TaskQuery

HEADER = struct.Struct("<BBQQ")
MARKER, VERSION = 0xC1, 1
OFFSET_BYTES = 8
MAX_SHARD_BYTES = 256 * 2**20
MAX_SHARDS = 2**17
"""Allows 32 TiB."""


class Shard(CompactRecord, frozen=True):
    """A part of the files of a spread directory."""

    owner: Annotated[str, Meta(min_length=1, max_length=MAX_CID_BYTES - len(SHARD_PREFIX))]
    """The name whose import has created the shard. Whoever may write that may write the shard."""
    blob_id: BlobIdBytes
    size: Annotated[int, Meta(ge=1, le=MAX_SHARD_BYTES)]

    @property
    def query(self) -> TaskQuery:
        """Selects this content and no other, whoever has written the shard's name since."""
        tag = self.blob_id.hex()
        return TaskQuery(SHARD_PREFIX + self.owner, tag, blob_id=tag)

    @property
    def task_id(self) -> TaskId:
        return self.query.task_id


_Shards = Annotated[tuple[Shard, ...], Meta(max_length=MAX_SHARDS)]


class ShardTable:
    """The shards of one version, in order. Content that repeats may list one several times."""

    def __init__(self, shards: Sequence[Shard]) -> None:
        self.shards = shards
        self.starts = list(accumulate((shard.size for shard in shards), initial=0))
        """Where each shard starts, and then where the last one ends."""

    @property
    def size(self) -> int:
        return self.starts[-1]

    def list_distinct(self) -> list[Shard]:
        return list(dict.fromkeys(self.shards))

    def list_blob_ids(self) -> list[BlobId]:
        return [shard.blob_id for shard in self.shards]

    def select_shards(self, parts: Iterable[TaskByteRange]) -> list[Shard]:
        """Return the distinct shards that have some of `parts`."""
        indexes = (index for part in parts for index, _ in self.split(part))
        return list(dict.fromkeys(self.shards[index] for index in indexes))

    def split(self, part: TaskByteRange) -> Iterator[tuple[int, TaskByteRange]]:
        """Yield the index of each shard that has some of `part`, and the range within it.

        A range keeps the digest of `part` if it is all of it. Raises `IntegrityError`.
        """
        if part.end > self.size:
            raise IntegrityError("invalid spread directory: a file ends beyond its shards")
        start = part.offset
        while start < part.end:
            index = bisect_right(self.starts, start) - 1
            size = min(part.end, self.starts[index + 1]) - start
            digest = part.digest if size == part.size else None
            yield index, TaskByteRange(start - self.starts[index], size, digest)
            start += size


class Head(NamedTuple):
    """A decoded head."""

    table: ShardTable
    listing: Listing
    offsets: Sequence[int]
    """The offset of each of `listing.files()` in `table`."""


def encode_head(
    shards: Sequence[Shard], listing: bytearray | bytes, offsets: bytes
) -> list[bytearray | bytes]:
    """Return the parts of a head. `offsets` has little-endian integers of `OFFSET_BYTES`."""
    if len(shards) > MAX_SHARDS:
        raise ProtocolError(f"too many shards (limit {MAX_SHARDS})", "split the directory")
    table = msgspec.msgpack.encode(shards)
    return [HEADER.pack(MARKER, VERSION, len(table), len(listing)), table, listing, offsets]


def measure_table(start: Buffer) -> int:
    """Return how much of a head `decode_table` needs, given its first `HEADER.size` bytes."""
    table_size, _ = _decode_header(start)
    return HEADER.size + table_size


def decode_table(start: Buffer) -> ShardTable:
    """Decode the shards at the start of a head. Raises `IntegrityError` if they are invalid."""
    try:
        encoded = memoryview(start)[HEADER.size : measure_table(start)]
        return ShardTable(msgspec.msgpack.decode(encoded, type=_Shards))
    except (msgspec.DecodeError, RecursionError) as error:
        raise IntegrityError(f"invalid spread directory: {error}") from error


def decode_head(data: Buffer, manifest: Manifest) -> Head:
    """Decode a head, raising `IntegrityError` unless it is valid and matches `manifest`.

    The result refers to `data`, which must not change afterwards.
    """
    data = memoryview(data)
    table_size, listing_size = _decode_header(data)
    start = HEADER.size + table_size
    encoded = data[start : start + listing_size]
    if f"tree:{hash_listing(encoded)}" != manifest.digest:
        raise IntegrityError("directory listing does not match the digest in the manifest")
    try:
        listing = decode_listing(encoded)
    except ProtocolError as error:
        raise IntegrityError(f"invalid directory listing: {error.message}") from error
    offsets = data[start + listing_size :]
    if len(offsets) != OFFSET_BYTES * sum(1 for _ in listing.files()):
        raise IntegrityError("invalid spread directory: its offsets do not match its files")
    # Linux on x86-64 and arm64 is little-endian.
    return Head(decode_table(data), listing, offsets.cast("Q"))


def _decode_header(data: Buffer) -> tuple[int, int]:
    data = memoryview(data)
    if len(data) < HEADER.size or data[0] != MARKER:
        raise IntegrityError("invalid spread directory: it has no header")
    _marker, version, table_size, listing_size = HEADER.unpack_from(data)
    if version != VERSION:
        raise UnsupportedVersion(
            f"cannot read the spread directory: it has version {version} of the format",
            "upgrade gossipcache on this machine",
        )
    return table_size, listing_size
