"""Damaged and hostile patches, and the work and memory that they may cost."""

import random
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import pytest

from gossipcache.errors import IntegrityError
from gossipcache.protocol.manifest import MAX_PATCHES
from gossipcache.system.filesystem import BytesFile
from gossipcache.transfer.patch.decoder import MAX_DECODES_PER_LEAF, PatchChain
from gossipcache.transfer.patch.layout import (
    HEADER,
    MAGIC,
    MAX_UNITS_PER_LEAF,
    SEEK_ENTRY,
    UNIT_HEADER,
    UnitKind,
    locate_seek_entry,
)
from tests.fakes.manifests import random_content
from tests.transfer.patch import fuzzing
from tests.transfer.patch.helpers import (
    LEAF,
    apply_patches,
    assemble_patch,
    compress,
    compress_zeros,
    describe_content,
    forge_patch,
    pack_unit,
    pad_frame,
    read_chain,
)

LEAF_COUNT = 32
CONTENT = random_content(LEAF_COUNT * LEAF)
INFO = describe_content(CONTENT).info
IDENTITY = [pack_unit(UnitKind.SAME, LEAF, leaf * LEAF) for leaf in range(LEAF_COUNT)]


class CountingFile(BytesFile):
    read_count = read_bytes = 0

    def read_at(self, offset: int, count: int) -> bytes:
        self.read_count, self.read_bytes = self.read_count + 1, self.read_bytes + count
        return super().read_at(offset, count)

    def read_into(self, offset: int, buffer: memoryview) -> int:
        self.read_count, self.read_bytes = self.read_count + 1, self.read_bytes + len(buffer)
        return super().read_into(offset, buffer)


@contextmanager
def limit_memory(max_leaves: int) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        assert tracemalloc.get_traced_memory()[1] < max_leaves * LEAF
    finally:
        tracemalloc.stop()


def decode_record(record: bytes) -> bytes:
    """Decode `record` as the first leaf of an otherwise valid patch."""
    patch = BytesFile(forge_patch(CONTENT, [record, *IDENTITY[1:]]))
    return bytes(PatchChain(BytesFile(CONTENT), [patch], INFO).read_piece(0))


def pack_sparse(count: int, planes: bytes) -> bytes:
    body = count.to_bytes(4, "little") + compress(planes)
    return pack_unit(UnitKind.SPARSE, LEAF, 0, body)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make_chain", "count"), [(fuzzing.make_damaged_chain, 2000), (fuzzing.make_hostile_chain, 400)]
)
def test_fuzzed_chain_is_rejected_or_has_right_length(
    make_chain: Callable[[random.Random], list[bytes]], count: int
) -> None:
    decoded = sum(fuzzing.check_chain(make_chain(random.Random(seed))) for seed in range(count))
    assert 0.1 * count < decoded < 0.9 * count


INVALID_RECORDS = {
    "empty": b"",
    "unknown kind": pack_unit(5, LEAF),
    "empty unit": pack_unit(UnitKind.SAME, 0) + IDENTITY[0],
    "short unit": pack_unit(UnitKind.SAME, LEAF - 1),
    "long unit": pack_unit(UnitKind.SAME, 2**32 - 1),
    "long body": UNIT_HEADER.pack(UnitKind.SAME, LEAF, 0, 2**32 - 1),
    "long record": pack_unit(UnitKind.SAME, LEAF, 0, bytes(2 * LEAF)),
    "many units": MAX_UNITS_PER_LEAF * pack_unit(UnitKind.SAME, 1)
    + pack_unit(UnitKind.SAME, LEAF - MAX_UNITS_PER_LEAF),
    "short raw body": pack_unit(UnitKind.RAW, LEAF, 0, b"x"),
    "no frame": pack_unit(UnitKind.PLANES, LEAF),
    "short frame": pack_unit(UnitKind.MATCHES, LEAF, 0, compress(bytes(LEAF - 1))),
    "truncated frame": pack_unit(UnitKind.PLANES, LEAF, 0, compress(CONTENT)[:99]),
    # Zstandard allocates the window itself, where tracemalloc cannot see it.
    "16 MiB window": pack_unit(
        UnitKind.PLANES, LEAF, 0, b"\x28\xb5\x2f\xfd\x00\x70" + b"\x02\x00\x10\x00" * 2
    ),
    "no changes": pack_sparse(0, b""),
    "many changes": pack_sparse(2**32 - 1, bytes(LEAF)),
    "distant change": pack_sparse(1, b"\xff\xff\xff\x01"),
    "change at end": pack_sparse(1, LEAF.to_bytes(3, "little") + b"\x01"),
}


@pytest.mark.parametrize("name", INVALID_RECORDS)
def test_invalid_record_is_rejected(name: str) -> None:
    with limit_memory(16), pytest.raises(IntegrityError):
        decode_record(INVALID_RECORDS[name])


@pytest.mark.parametrize(
    ("offset", "data"),
    [
        (0, b"gcpatch2"),
        *((0, HEADER.pack(MAGIC, size)) for size in (0, INFO.size - 1, 2**40, 2**64 - 1)),
        (HEADER.size, b"another digest"),
        (locate_seek_entry(LEAF_COUNT, 0), SEEK_ENTRY.pack(2**64 - 1, UNIT_HEADER.size)),
        (locate_seek_entry(LEAF_COUNT, 0), SEEK_ENTRY.pack(0, 2**32 - 1)),
    ],
)
def test_invalid_header_or_seek_table_is_rejected(offset: int, data: bytes) -> None:
    patch = bytearray(forge_patch(CONTENT, IDENTITY))
    patch[offset : offset + len(data)] = data
    with limit_memory(16), pytest.raises(IntegrityError):
        apply_patches(CONTENT, [bytes(patch)], INFO)


@pytest.mark.parametrize("offset", [-(2**63), -LEAF, INFO.size, 2**63 - 1])
def test_window_outside_base_reads_as_zeros(offset: int) -> None:
    frame = compress(bytes(LEAF))
    for kind in (UnitKind.SAME, UnitKind.PLANES, UnitKind.MATCHES):
        assert decode_record(pack_unit(kind, LEAF, offset, frame)) == bytes(LEAF)


@pytest.mark.parametrize("kind", [UnitKind.SPARSE, UnitKind.PLANES, UnitKind.MATCHES])
def test_decompression_bomb_is_not_expanded(kind: UnitKind) -> None:
    count = (LEAF // 8).to_bytes(4, "little") if kind == UnitKind.SPARSE else b""
    record = pack_unit(kind, LEAF, 0, count + compress_zeros(64))
    with limit_memory(16), pytest.raises(IntegrityError):
        decode_record(record)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [UnitKind.SAME, UnitKind.MATCHES])
@pytest.mark.parametrize("unit_count", [1, 2, 32])
def test_chain_has_bounded_cost_when_windows_jump(kind: UnitKind, unit_count: int) -> None:
    rng, length = random.Random(0), LEAF // unit_count
    body = compress(bytes(length))

    def make_record() -> bytes:
        offsets = (rng.randrange(INFO.size) for _ in range(unit_count))
        return b"".join(pack_unit(kind, length, offset, body) for offset in offsets)

    base = CountingFile(CONTENT)
    patches = [
        CountingFile(forge_patch(CONTENT, [make_record() for _ in range(LEAF_COUNT)]))
        for _ in range(MAX_PATCHES)
    ]
    with limit_memory(12 * MAX_PATCHES), pytest.raises(IntegrityError):
        read_chain(PatchChain(base, patches, INFO), INFO)
    assert base.read_bytes <= 3 * MAX_DECODES_PER_LEAF * INFO.size
    assert max(patch.read_count for patch in patches) <= 2 + 2 * MAX_DECODES_PER_LEAF * LEAF_COUNT


def test_chain_decodes_only_needed_leaves_when_intermediate_version_is_huge() -> None:
    records = IDENTITY * 1000
    huge = CountingFile(assemble_patch(len(records) * LEAF, records))
    last = BytesFile(forge_patch(CONTENT, IDENTITY))
    assert read_chain(PatchChain(BytesFile(CONTENT), [huge, last], INFO), INFO) == CONTENT
    assert huge.read_bytes < 100 * LEAF_COUNT


def test_patch_has_bounded_cost_when_leaves_share_slow_record() -> None:
    record = pack_unit(UnitKind.PLANES, LEAF, 0, pad_frame(bytes(LEAF), LEAF))
    patch = CountingFile(forge_patch(CONTENT, [record] * LEAF_COUNT))
    with suppress(IntegrityError):
        read_chain(PatchChain(BytesFile(CONTENT), [patch], INFO), INFO)
    assert patch.read_bytes <= (MAX_DECODES_PER_LEAF + 1) * patch.size()
