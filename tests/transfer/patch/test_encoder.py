"""Round trips through the encoder, the writer and the decoder."""

import random
from collections.abc import Callable, Mapping
from contextlib import closing
from itertools import pairwise
from pathlib import PurePath

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossipcache.protocol.manifest import MAX_PATCHES
from gossipcache.system.filesystem import BytesFile
from gossipcache.transfer.merkle import hash_leaves
from gossipcache.transfer.patch.decoder import PatchChain
from gossipcache.transfer.patch.encoder import LeafEncoder, PatchPlan, VersionContent
from gossipcache.transfer.patch.layout import UnitKind
from gossipcache.transfer.patch.writer import PatchWriter
from sim.scenarios.helpers.versions import make_versions
from sim.storage.disk import SimDisk
from tests.fakes.manifests import PIECE, random_content
from tests.transfer.patch.helpers import (
    LEAF,
    apply_patches,
    assemble_patch,
    describe_content,
    encode_patch,
    encode_records,
    list_units,
)
from tests.transfer.samples import StoreHarness

BASE, STEP = make_versions(8 * LEAF + 123, 2)


def check_round_trip(
    base: bytes, target: bytes, old: VersionContent | None = None, new: VersionContent | None = None
) -> list[bytes]:
    """Check that a patch rebuilds `target`, and return its records."""
    plan = PatchPlan(old or describe_content(base), new or describe_content(target))
    records = encode_records(plan, base, target)
    patch = assemble_patch(len(target), records, plan.target_digests)
    assert apply_patches(base, [patch], plan.target) == target
    return records


def change_low_bytes(data: bytes) -> bytes:
    changed = bytearray(data)
    changed[::4] = bytes((byte + 1) % 256 for byte in data[::4])
    return bytes(changed)


def insert_often(data: bytes) -> bytes:
    return b"+".join(data[at : at + 500] for at in range(0, len(data), 500))[: len(data)]


@pytest.mark.parametrize(
    ("kind", "target"),
    [
        (UnitKind.SAME, BASE),
        (UnitKind.SPARSE, STEP),
        (UnitKind.PLANES, change_low_bytes(BASE)),
        (UnitKind.MATCHES, insert_often(BASE)),
        (UnitKind.RAW, random_content(len(BASE), seed=1)),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
def test_encoder_chooses_unit_kind_that_suits_change(kind: UnitKind, target: bytes) -> None:
    assert set(list_units(check_round_trip(BASE, target)[:-1])) == {kind}


@pytest.mark.parametrize(
    "target",
    [
        b"longer header" + STEP,
        STEP[13:],
        b"longer header" + STEP + b"and trailer",
        STEP[: 2 * LEAF] + STEP[4 * LEAF + 77 : -50],
        BASE[4 * LEAF : 8 * LEAF] + BASE[: 4 * LEAF],
        STEP + bytes(5 * LEAF),
        STEP[: 3 * LEAF + 1],
    ],
    ids=["prefix", "cut", "both ends", "gap", "swap", "grown", "shrunk"],
)
def test_patch_stays_small_when_content_moves(target: bytes) -> None:
    assert sum(map(len, check_round_trip(BASE, target))) < 0.04 * len(target)


@pytest.mark.parametrize("base_size", [0, 1, 7, LEAF - 1, LEAF, LEAF + 1])
@pytest.mark.parametrize("target_size", [1, 3, LEAF, 2 * LEAF + 1])
def test_round_trip_handles_tiny_content(base_size: int, target_size: int) -> None:
    check_round_trip(BASE[:base_size], STEP[:target_size])


def test_round_trip_handles_base_with_other_leaf_size() -> None:
    target = STEP[: 2 * LEAF] + BASE[3000:4000]
    check_round_trip(BASE, target, describe_content(BASE, leaf_size=1000))


def test_encoder_reads_no_shared_leaf_but_those_next_to_change() -> None:
    class RecordingFile(BytesFile):
        def read_into(self, offset: int, buffer: memoryview) -> int:
            touched.update(range(offset // LEAF, -(-(offset + len(buffer)) // LEAF)))
            return super().read_into(offset, buffer)

    touched: set[int] = set()
    base = random_content(40 * LEAF)
    target = base[: 20 * LEAF] + random_content(LEAF, seed=1) + base[21 * LEAF :]
    plan = PatchPlan(describe_content(base), describe_content(target))
    encoder = LeafEncoder(plan, RecordingFile(base), RecordingFile(target))
    encoder.take_sample()
    encoder.encode_leaves(plan.changed_leaves)
    assert touched == {19, 20, 21}


def import_directory(
    harness: StoreHarness, cid: str, files: Mapping[str, bytes]
) -> tuple[bytes, VersionContent]:
    signed = harness.import_directory(cid, files)
    tree, file = harness.store.reader.open_with_tree(signed.blob_id)
    with closing(file):
        return file.read_at(0, file.size()), VersionContent.load(signed.manifest, tree, file)


def check_directory_round_trip(old: Mapping[str, bytes], new: Mapping[str, bytes]) -> float:
    """Return the size of the records, relative to the new directory."""
    harness = StoreHarness(SimDisk(), PurePath("/home"))
    base, old_content = import_directory(harness, "old", old)
    target, new_content = import_directory(harness, "new", new)
    records = check_round_trip(base, target, old_content, new_content)
    return sum(map(len, records)) / len(target)


def test_directory_patch_matches_shards_by_path() -> None:
    sizes = [5 * PIECE + 1, 20 * PIECE + 7, 9 * PIECE + 3, 30 * PIECE]
    shards = {f"shard-{n}": make_versions(size, 2, n) for n, size in enumerate(sizes)}
    old = {name: pair[0] for name, pair in shards.items()}
    new = {name: pair[1] for name, pair in shards.items()}
    old["shard-0.removed"], new["shard-1.added"] = random_content(7777), b"added"
    assert check_directory_round_trip(old, new) < 0.12


@pytest.mark.parametrize("size", [1, PIECE // 16, PIECE // 16 + 1])
def test_directory_patch_stays_within_unit_limit_when_files_are_small(size: int) -> None:
    old = {f"{n:03}": random_content(size if n % 2 else n % 3, n) for n in range(120)}
    new = {name: b"x" + data[1:] for name, data in old.items() if name != "007"}
    check_directory_round_trip(old, new)


@pytest.mark.parametrize(
    "edit",
    [change_low_bytes, insert_often, lambda data: b"header" + data, lambda data: data[999:]],
    ids=["in place", "insertions", "growing", "shrinking"],
)
def test_longest_chain_rebuilds_last_version(edit: Callable[[bytes], bytes]) -> None:
    versions = [random_content(12 * LEAF)]
    for _ in range(MAX_PATCHES):
        versions.append(edit(versions[-1]))
    patches = [encode_patch(*pair) for pair in pairwise(versions)]
    assert apply_patches(versions[0], patches, describe_content(versions[-1]).info) == versions[-1]


@pytest.mark.slow
def test_chain_rebuilds_pieces_of_several_leaves_in_any_order() -> None:
    versions = make_versions(2080 * 64 + 5, 3)
    files = [BytesFile(encode_patch(*pair, leaf_size=64)) for pair in pairwise(versions)]
    info = describe_content(versions[-1], 64).info
    assert info.piece_size == 128
    chain = PatchChain(BytesFile(versions[0]), files, info)
    for index in random.Random(0).sample(range(info.piece_count), info.piece_count):
        assert chain.read_piece(index) == versions[-1][128 * index : 128 * (index + 1)]


@pytest.mark.slow
@settings(max_examples=60, derandomize=True)
@given(
    st.sampled_from([16, 100, 1024, LEAF]),
    st.floats(0, 4),
    st.sampled_from([1, 2, 256]),
    st.lists(
        st.tuples(st.floats(0, 1), st.integers(0, 3000), st.binary(), st.integers(1, 50)),
        max_size=5,
    ),
)
def test_round_trip_survives_any_edits(
    leaf_size: int, leaves: float, alphabet: int, edits: list[tuple[float, int, bytes, int]]
) -> None:
    table = bytes(byte % alphabet for byte in range(256))
    base = random_content(int(leaves * leaf_size)).translate(table)
    edited = bytearray(base)
    for position, removed, inserted, repeats in edits:
        at = int(position * len(edited))
        edited[at : at + removed] = inserted * repeats
    target = bytes(edited) or b"x"
    old, new = describe_content(base, leaf_size), describe_content(target, leaf_size)
    check_round_trip(base, target, old, new)


@pytest.mark.parametrize(
    ("target", "is_similar"),
    [(STEP, True), (random_content(len(BASE), 1), False), (b"text " * LEAF, False)],
    ids=["step", "random", "compressible"],
)
def test_sample_is_similar_only_when_base_helps(target: bytes, is_similar: bool) -> None:
    plan = PatchPlan(describe_content(BASE), describe_content(target))
    sample = LeafEncoder(plan, BytesFile(BASE), BytesFile(target)).take_sample()
    assert sample.is_similar == is_similar


def test_encoder_fails_when_base_is_truncated() -> None:
    plan = PatchPlan(describe_content(BASE), describe_content(STEP))
    with pytest.raises(ValueError, match="truncated"):
        encode_records(plan, BASE[:LEAF], STEP)


def write_patch(target: bytes) -> bytes:
    """Write the records in reverse order, and check the writer's reservations and result."""
    plan, reserved = PatchPlan(describe_content(BASE), describe_content(target)), list[int]()
    encoder = LeafEncoder(plan, BytesFile(BASE), BytesFile(target))
    with closing(SimDisk().open(PurePath("/patch"), "create")) as file:
        writer = PatchWriter(plan, file, reserved.append)
        for leaf in reversed(plan.changed_leaves):
            writer.add_records(encoder.encode_leaves([leaf]))
        info, tree = writer.finish()
        patch = file.read_at(0, file.size())
    assert info.size == len(patch) == sum(reserved)
    assert info.root == tree.root == hash_leaves(patch, plan.target.patch_leaf_size).root
    return patch


def test_writer_accepts_records_in_any_order() -> None:
    target = BASE[:LEAF] + STEP[LEAF:]
    assert apply_patches(BASE, [write_patch(target)], describe_content(target).info) == target


def test_writer_fails_when_patch_is_too_large_to_publish() -> None:
    with pytest.raises(ValueError, match="too much"):
        write_patch(random_content(len(BASE), 1))
