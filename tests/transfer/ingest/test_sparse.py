"""Tests that the holes of sparse files are hashed correctly without being read."""

import os
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from blake3 import blake3

from gossipcache.system.disk import OsFile
from gossipcache.transfer.ingest.file import LeafHasher
from gossipcache.transfer.merkle import hash_leaves
from gossipcache.transfer.store.integrity import copy_intact_pieces, verify_digest
from tests.fakes.manifests import make_reference, manifest_for_ingest
from tests.transfer.samples import StoreHarness, export_task, ingest, ingest_tree

SIZE = 2**26 + 5
LEAF_SIZE = 2**16


def import_sparse_file(harness: StoreHarness, *, in_directory: bool) -> Path:
    """Import a file with leading, inner and trailing holes, and return its path."""
    path = Path(harness.root) / "source" / "sparse"
    path.parent.mkdir()
    with path.open("wb") as file:
        for offset in (2**23 + 1, 2**25 - 1):
            os.pwrite(file.fileno(), b"data", offset)
        file.truncate(SIZE)
    staging = harness.store.stage()
    if in_directory:
        ingested, _ = ingest_tree(harness.disk, staging, path.parent, leaf_size=LEAF_SIZE)
    else:
        ingested = ingest(harness.disk, staging, path, leaf_size=LEAF_SIZE)
    harness.commit_staged(make_reference(manifest_for_ingest(ingested)), ingested, staging)
    return path


@pytest.mark.slow
@pytest.mark.parametrize("in_directory", [False, True])
def test_sparse_file_round_trip_does_not_read_holes(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch, in_directory: bool
) -> None:
    sizes, read_into = list[int](), OsFile.read_into

    def record_read(file: OsFile, offset: int, buffer: memoryview) -> int:
        sizes.append(len(buffer))
        return read_into(file, offset, buffer)

    monkeypatch.setattr(OsFile, "read_into", record_read)
    source = import_sparse_file(os_harness, in_directory=in_directory)
    manifest, target = os_harness.manifest().manifest, Path(os_harness.root) / "out"
    export_task(os_harness, target)
    with closing(os_harness.store.reader.open(os_harness.blob().blob_id)) as file:
        verify_digest(file, manifest)
    assert sum(sizes) < SIZE // 2
    output = target / source.name if in_directory else target
    assert output.read_bytes() == source.read_bytes()
    assert output.stat().st_blocks * 512 < SIZE // 8
    assert manifest.root == hash_leaves(os_harness.content(), LEAF_SIZE).root
    assert in_directory or manifest.digest == f"blake3:{blake3(source.read_bytes()).hexdigest()}"


def test_new_version_shares_sparse_segment_without_reading_holes(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = import_sparse_file(os_harness, in_directory=True)
    source.with_name("other").touch()
    staging = os_harness.store.stage()
    ingested, _ = ingest_tree(os_harness.disk, staging, source.parent, leaf_size=LEAF_SIZE)
    signed, pread = manifest_for_ingest(ingested, cid="new"), Mock(wraps=os.pread)
    monkeypatch.setattr(os, "pread", pread)
    os_harness.commit_staged(make_reference(signed), ingested, staging)
    old, new = os_harness.blob(), os_harness.blob(signed.task_id)
    assert new.segments[0].file_number == old.segments[0].file_number
    assert sum(call.args[1] for call in pread.call_args_list) < SIZE // 8


@pytest.mark.parametrize("damage", ["data in hole", "hole in data"])
def test_verify_and_copy_detect_corruption_of_sparse_file(
    os_harness: StoreHarness, damage: str
) -> None:
    import_sparse_file(os_harness, in_directory=False)
    with closing(os_harness.disk.open(os_harness.content_path(), "write")) as file:
        if damage == "data in hole":
            file.write_at(SIZE - 1, b"x")
        else:
            file.punch_hole(0, 2**24)
    blob, store = os_harness.blob(), os_harness.store
    with (
        closing(os_harness.disk.open(os_harness.content_path(), "read")) as file,
        closing(os_harness.disk.open(os_harness.root / "copy", "create")) as copy,
    ):
        pieces, tree = range(blob.info.piece_count), store.reader.load_tree(blob.blob_id)
        intact = copy_intact_pieces(file, copy, blob.info, tree, pieces)
    (corrupt,) = store.verifier.verify(blob.blob_id)
    assert intact == [index for index in pieces if index != corrupt]


@pytest.mark.parametrize("before", [0, 3, 4])
@pytest.mark.parametrize("count", [0, 1, 4, 14])
def test_leaf_hasher_hashes_hole_like_zeros(before: int, count: int) -> None:
    hasher = LeafHasher(4)
    hasher.update(memoryview(b"x" * before))
    hasher.update_zeros(count)
    hasher.update(memoryview(b"y"))
    assert hasher.finish() == hash_leaves(b"x" * before + bytes(count) + b"y", 4).digests
