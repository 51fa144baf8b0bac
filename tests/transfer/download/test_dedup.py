"""Tests for copying the pieces of a download from other blobs in the local store."""

from collections.abc import Iterable
from pathlib import PurePath
from unittest.mock import patch

import pytest

from gossipcache.transfer.download.dedup import LocalDedup
from sim.storage.disk import SimDisk
from tests.fakes.manifests import PIECE, build_digest_tree, manifest_for, random_content
from tests.transfer.samples import StoreHarness

OLD = random_content(9 * PIECE + 5)
NEW = OLD[: 2 * PIECE] + random_content(PIECE, seed=9) + OLD[5 * PIECE :]


@pytest.fixture
def local() -> StoreHarness:
    return StoreHarness(SimDisk(), PurePath("/home"))


def find_duplicates(local: StoreHarness, content: bytes, cid: str = "model") -> LocalDedup:
    signed = manifest_for(content, cid=cid, tag="new")
    return LocalDedup(local.store, signed, build_digest_tree(content))


def read_copyable_pieces(dedup: LocalDedup) -> dict[int, bytes | None]:
    read = ((index, dedup.read_piece(index)) for index in dedup.copyable_pieces)
    return {index: None if piece is None else bytes(piece) for index, piece in read}


def split_pieces(
    content: bytes, indexes: Iterable[int], size: int = PIECE
) -> dict[int, bytes | None]:
    return {index: content[index * size : (index + 1) * size] for index in indexes}


def test_dedup_finds_pieces_of_other_version(local: StoreHarness) -> None:
    local.import_bytes(OLD, cid="model", tag="1")
    local.import_bytes(OLD, cid="something else")
    found = read_copyable_pieces(find_duplicates(local, NEW))
    assert found == split_pieces(NEW, [0, 1, 3, 4, 5, 6, 7])
    assert not find_duplicates(local, NEW, cid="other").copyable_pieces


def test_dedup_looks_at_no_file_with_another_name(local: StoreHarness) -> None:
    local.import_bytes(OLD, cid="something else")
    with patch.object(local.store.catalog, "find_blob") as find_blob:
        find_duplicates(local, NEW)
    find_blob.assert_not_called()


@pytest.mark.slow
def test_dedup_assembles_piece_from_leaves_of_several_versions(local: StoreHarness) -> None:
    first, second = random_content(2401 * PIECE, seed=1), random_content(2000 * PIECE + 5, seed=2)
    local.import_bytes(first, cid="model", tag="1")
    local.import_bytes(second, cid="model", tag="2")
    content = first + second
    blob = manifest_for(content).manifest.blob
    assert blob.piece_size == 4 * PIECE
    found = read_copyable_pieces(find_duplicates(local, content))
    assert found == split_pieces(content, range(blob.piece_count), blob.piece_size)


def test_dedup_finds_unchanged_runs_of_directory(local: StoreHarness) -> None:
    files = {f"{number:03}": random_content(PIECE // 2 + 1, number) for number in range(200)}
    local.import_directory("model", files)
    remote = StoreHarness(SimDisk(), PurePath("/home"))
    signed = remote.import_directory("model", files | {"000": b"shifts the other files"})
    content = remote.content(signed.task_id)
    found = read_copyable_pieces(find_duplicates(local, content))
    assert found == split_pieces(content, found)
    assert len(found) > 0.6 * signed.manifest.piece_count


def test_dedup_ignores_incomplete_blob(local: StoreHarness) -> None:
    local.begin_download(OLD, manifest_for(OLD, cid="model"))
    assert not find_duplicates(local, NEW).copyable_pieces


def test_dedup_reads_nothing_from_removed_blob(local: StoreHarness) -> None:
    local.import_bytes(OLD, cid="model")
    dedup = find_duplicates(local, NEW)
    local.delete(manifest_for(OLD, cid="model").task_id)
    assert set(read_copyable_pieces(dedup).values()) == {None}
