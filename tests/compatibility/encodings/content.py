"""How content is hashed, laid out, patched and described in pieces."""

import struct
from contextlib import closing
from typing import Any
from unittest.mock import Mock

import numpy as np

from gossipcache.gateway.s3.checksums import compute_composite_checksum
from gossipcache.gateway.s3.metadata import format_part_sizes
from gossipcache.gateway.s3.multipart import compute_multipart_etag
from gossipcache.model.ids import BlobId
from gossipcache.protocol import bitmap
from gossipcache.protocol.blob import BlobInfo
from gossipcache.protocol.index import decode_index
from gossipcache.protocol.layout import Layout
from gossipcache.protocol.listing import (
    DirectoryEntry,
    FileEntry,
    Listing,
    SymlinkEntry,
    TreeEntry,
    build_listing,
    decode_listing,
    encode_listing,
    hash_listing,
)
from gossipcache.protocol.spread import Shard, decode_head, encode_head
from gossipcache.protocol.tar import VirtualTar
from gossipcache.system.disk import OsDisk
from gossipcache.transfer.merkle import DigestTree, hash_leaves
from gossipcache.transfer.patch import codecs
from gossipcache.transfer.patch.decoder import PatchChain
from gossipcache.transfer.patch.layout import UNIT_HEADER, UnitKind
from gossipcache.transfer.patch.writer import PatchWriter
from gossipcache.transfer.store.rows import Segment
from gossipcache.transfer.store.segments import derive_segment_key
from tests.compatibility.encodings.sample import (
    Encoding,
    Values,
    make_noise,
    summarize,
    temporary_directory,
)

_PIECES = bitmap.PieceSet.empty(61).with_pieces([17, 18, 20, 31, 32, 60])
_PATCH_LEAF_BYTES = 2**17
_BASE = make_noise(2 * _PATCH_LEAF_BYTES)
_IMAGE = b"""{"config": {"digest": "a"}, "manifests": [{"digest": "b"}],
    "layers": [{"digest": "c"}, {"digest": "d", "urls": ["elsewhere"]}]}"""


def _make_patch_records() -> tuple[bytes, dict[int, bytes]]:
    """Return a target of two leaves, and their records, which have a unit of each kind."""

    def read_into(offset: int, buffer: memoryview) -> int:
        buffer[:] = _BASE[offset : offset + len(buffer)]
        return len(buffer)

    base, target = codecs.WindowReader(read_into, len(_BASE)), bytearray()

    def add_unit(kind: UnitKind, offset: int, content: codecs.ByteArray, body: bytes) -> bytes:
        target.extend(content.tobytes())
        return UNIT_HEADER.pack(kind, len(content), offset, len(body)) + body

    old = base.read(5, _PATCH_LEAF_BYTES)
    new = old.copy()
    new[[2, 3, 700, 70_000]] += 201  # The gaps need one, two and three bytes.
    first = add_unit(UnitKind.SPARSE, 5, new, codecs.encode_sparse(new, old, new != old))

    new = base.read(900, 43)
    second = add_unit(UnitKind.PLANES, 9, new, codecs.encode_planes(new, base.read(9, 43)))
    second += add_unit(UnitKind.RAW, 0, new, new.tobytes())
    for offset in (-7, len(_BASE) - 7):  # These windows reach beyond the base.
        second += add_unit(UnitKind.SAME, offset, base.read(offset, 20), b"")
    # The matches are at both ends of the dictionary.
    new = np.concatenate([base.read(6500, 500), base.read(4000, 500)])
    body = codecs.encode_matches(new, base.read_dictionary(5000, len(new)))
    second += add_unit(UnitKind.MATCHES, 5000, new, body)
    return bytes(target), {1: second, 0: first}


def _describe_target(target: bytes) -> tuple[BlobInfo, DigestTree]:
    tree = hash_leaves(target, _PATCH_LEAF_BYTES)
    return BlobInfo(len(target), _PATCH_LEAF_BYTES, tree.root), tree


def _write_patch() -> bytes:
    target, records = _make_patch_records()
    info, tree = _describe_target(target)
    plan = Mock(target=info, target_digests=tree.digests, unchanged_records=records)
    with (
        temporary_directory() as directory,
        closing(OsDisk().open(directory / "patch", "create")) as file,
    ):
        PatchWriter(plan, file, reserve=lambda _size: None).finish()
        return file.read_at(0, file.size())


def _apply_patch(data: bytes) -> str:
    target, _ = _make_patch_records()
    info, _ = _describe_target(target)
    with (
        temporary_directory() as directory,
        closing(OsDisk().open(directory / "base", "create")) as base,
        closing(OsDisk().open(directory / "patch", "create")) as patch,
    ):
        base.write_at(0, _BASE)
        patch.write_at(0, data)
        chain = PatchChain(base, [patch], info)
        content = b"".join(bytes(chain.read_piece(index)) for index in range(info.piece_count))
    assert summarize(content) == summarize(target)
    return summarize(content)


def _build_listing() -> Listing:
    entries: list[TreeEntry] = [
        FileEntry(b"a.b", 700, executable=True, digest=make_noise(32), mtime_ns=10**18 + 1),
        FileEntry(b"a/b", 3, executable=False, digest=make_noise(32), private=True),
        FileEntry(b"\xff" + b"long" * 30, 0, executable=False, digest=make_noise(32)),
        DirectoryEntry(b"Z"),
        SymlinkEntry(b"a-link", b"a/b"),
    ]
    return build_listing(entries, dict.fromkeys([b"", b"a/"], 0o077))


def _build_listing_with_denied_bits() -> Listing:
    entries = [
        FileEntry(b"a/b", 3, executable=False, digest=make_noise(32), denied_bits=0o007),
        FileEntry(b"c/d", 3, executable=False, digest=make_noise(32)),
    ]
    return build_listing(entries, {b"a/": 0o077, b"c/": 0o066})


def _write_head() -> bytes:
    shards = [Shard("set", BlobId(make_noise(32)), 600), Shard("old", BlobId(b"b" * 32), 2**20)]
    offsets = struct.pack("<3Q", 5, 70_000, 0)
    return b"".join(encode_head(shards, encode_listing(_build_listing()), offsets))


def _read_head(data: bytes) -> list[Any]:
    digest = hash_listing(encode_listing(_build_listing()))
    table, listing, offsets = decode_head(data, Mock(digest=f"tree:{digest}"))
    shards = [(shard.query.cid, shard.query.tag, shard.size) for shard in table.shards]
    return [shards, [file.path for file in listing.files()], list(offsets)]


def _build_tar() -> str:
    listing = _build_listing()
    tar = VirtualTar(listing, listing.list_offsets(100, 2**20))
    parts = tar.iter_range(0, tar.size)
    return summarize(
        b"".join(
            part if isinstance(part, bytes) else _BASE[part.offset : part.end] for part in parts
        )
    )


def _lay_out(sizes: list[int]) -> str:
    """Lay out files in leaves of 1,024 bytes."""
    files = [
        FileEntry(b"Dir/%d.bin" % number, size, False, b"") for number, size in enumerate(sizes)
    ]
    layout = Layout(files, 9, 1024)
    return summarize(repr((layout.size, list(layout.offsets), layout.choose_segments())).encode())


def _hash_digest_trees() -> list[Any]:
    trees = [DigestTree(make_noise(32 * count)) for count in (0, 1, 1024, 1025)]
    return [*(tree.root for tree in trees), trees[-1].get_page(0, 1), trees[-1].get_page(1, 0)]


def _derive_segment_keys() -> list[bytes]:
    info, tree = _describe_target(_BASE)
    segments = [Segment(info.leaf_size, 1000, is_file) for is_file in (False, True)]
    return [derive_segment_key(segment, info, tree) for segment in segments]


ENCODINGS = {
    "patch": Encoding(_write_patch, _apply_patch),
    "listing": Encoding(lambda: encode_listing(_build_listing()), decode_listing),
    "listing with denied bits": Encoding(
        lambda: encode_listing(_build_listing_with_denied_bits()), decode_listing
    ),
    "head of a spread directory": Encoding(_write_head, _read_head),
    "bitfield": Encoding(
        lambda: bitmap.encode_bitfield(_PIECES.bits, _PIECES.total), bitmap.decode_bitfield
    ),
    "checkpoint of a download": Encoding(
        _PIECES.to_bytes, lambda data: bitmap.PieceSet.from_bytes(data, _PIECES.total).bits
    ),
}
VALUES: Values = {
    "Have messages": lambda: [
        (have.first, have.bits) for have in bitmap.make_have_messages(_PIECES.bits, _PIECES.total)
    ],
    "piece runs": lambda: [(run.first, run.count) for run in bitmap.bitmap_to_runs(_PIECES.bits)],
    "stripes": lambda: bitmap.stripes_to_bitmap(0b1101, 29),
    "digest tree": _hash_digest_trees,
    "digest of a listing": lambda: hash_listing(b"listing"),
    "S3 part sizes": lambda: format_part_sizes([70, 70, 70, 50, 70]),
    "S3 multipart ETag": lambda: compute_multipart_etag([{"ETag": "b" * 32}, {"ETag": "a" * 32}]),
    "S3 composite checksum": lambda: compute_composite_checksum("CRC32C", ["YmJiYg==", "YWFhYQ=="]),
    "segment key": _derive_segment_keys,
    "tar of a directory": _build_tar,
    "members of an image": lambda: [decode_index(_IMAGE).leaves, decode_index(_IMAGE).children],
    "layout of many runs": lambda: _lay_out([9 * size for size in make_noise(6000)]),
    "layout of many large files": lambda: _lay_out([200 * size for size in make_noise(500)]),
    "layout at the thresholds": lambda: [
        _lay_out(sizes)
        for size in (8191, 8192, 16383, 16384)
        for sizes in ([size], [size] * 9, [1, size, 0, 1])
    ],
}
