"""Tests for copying the pieces of a download from other blobs in the local store."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from pathlib import PurePath
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from gossipcache.protocol.manifest import SignedManifest, sign_manifest
from gossipcache.transfer.download import dedup
from gossipcache.transfer.download.dedup import LocalDedup
from sim.storage.disk import SimDisk
from tests.fakes.manifests import PIECE, PUBLISHER, build_digest_tree, manifest_for, random_content
from tests.transfer.samples import StoreHarness

OLD = {name: random_content(5 * PIECE + 1, seed) for seed, name in enumerate("abcd")}
CHANGED = random_content(3 * PIECE, seed=9)
NEW = {"a": OLD["a"], "b": CHANGED, "c": OLD["d"], "d": OLD["c"], "e": b"", "f": OLD["b"]}


@pytest.fixture
def local_store() -> StoreHarness:
    return StoreHarness(SimDisk(), PurePath("/home"))


@pytest.fixture
def remote_store() -> StoreHarness:
    """Return the remote store that holds the content to download."""
    return StoreHarness(SimDisk(), PurePath("/home"))


def find_local_matches(
    local_store: StoreHarness, remote_store: StoreHarness, signed: SignedManifest
) -> LocalDedup:
    """Return the local matches for a task, as they are once its listing has been fetched."""
    local = LocalDedup(local_store.store, local_store.store.catalog, signed)
    if local.may_share_files:
        with closing(remote_store.store.open(signed.blob_id)) as file:
            local.find_duplicate_files(file)
    return local


def read_copyable_pieces(local: LocalDedup) -> dict[int, bytes | None]:
    read = ((index, local.read_piece(index)) for index in local.copyable_pieces)
    return {index: None if piece is None else bytes(piece) for index, piece in read}


def split_pieces(content: bytes, indexes: Iterable[int]) -> dict[int, bytes | None]:
    return {index: content[index * PIECE : (index + 1) * PIECE] for index in indexes}


def test_dedup_finds_files_shared_with_stored_directory(
    local_store: StoreHarness, remote_store: StoreHarness
) -> None:
    local_store.import_directory("old", OLD)
    signed = remote_store.import_directory("new", NEW)
    content = remote_store.content(signed.task_id)
    listing_size = signed.manifest.listing_size
    assert listing_size < PIECE
    # Start and end of the changed file.
    ends = [listing_size + end for end in (5 * PIECE + 1, 8 * PIECE + 1)]
    inside = [
        index
        for index in range(1, signed.manifest.piece_count)
        if (index + 1) * PIECE <= ends[0] or index * PIECE >= ends[1]
    ]
    assert read_copyable_pieces(
        find_local_matches(local_store, remote_store, signed)
    ) == split_pieces(content, inside)


def test_dedup_finds_file_inside_directory(
    local_store: StoreHarness, remote_store: StoreHarness
) -> None:
    local_store.import_directory("old", OLD)
    local_store.import_bytes(random_content(len(OLD["c"]), seed=7), cid="of the same size")
    local = find_local_matches(local_store, remote_store, manifest_for(OLD["c"], cid="other"))
    assert not local.may_share_files, "only a directory has a listing to wait for"
    assert read_copyable_pieces(local) == split_pieces(OLD["c"], range(6))


def test_dedup_finds_directory_member_stored_as_single_file(
    local_store: StoreHarness, remote_store: StoreHarness
) -> None:
    local_store.import_bytes(OLD["a"], cid="alone")
    signed = remote_store.import_directory("old", OLD)
    content = remote_store.content(signed.task_id)
    assert read_copyable_pieces(
        find_local_matches(local_store, remote_store, signed)
    ) == split_pieces(content, range(1, 5))


def test_dedup_finds_pieces_of_other_version(local_store: StoreHarness) -> None:
    old = random_content(9 * PIECE + 5)
    new = old[: 2 * PIECE] + CHANGED[:PIECE] + old[5 * PIECE :]
    local_store.import_bytes(old, cid="model", tag="1")
    local_store.import_bytes(old, cid="something else")
    local = LocalDedup(
        local_store.store, local_store.store.catalog, manifest_for(new, cid="model", tag="2")
    )
    assert read_copyable_pieces(local) == {}
    local.find_duplicate_pieces(build_digest_tree(new))
    assert read_copyable_pieces(local) == split_pieces(new, [0, 1, 3, 4, 5, 6, 7])
    unrelated = LocalDedup(
        local_store.store, local_store.store.catalog, manifest_for(new, cid="other")
    )
    unrelated.find_duplicate_pieces(build_digest_tree(new))
    assert read_copyable_pieces(unrelated) == {}


def test_dedup_ignores_incomplete_blob(
    local_store: StoreHarness, remote_store: StoreHarness
) -> None:
    local_store.begin_download(OLD["a"], manifest_for(OLD["a"], cid="partial"))
    signed = remote_store.import_directory("old", OLD)
    assert find_local_matches(local_store, remote_store, signed).copyable_pieces == []


def test_dedup_reads_nothing_from_removed_blob(local_store: StoreHarness) -> None:
    task_id = local_store.import_directory("old", OLD).task_id
    local = LocalDedup(
        local_store.store, local_store.store.catalog, manifest_for(OLD["a"], cid="other")
    )
    local_store.delete(task_id)
    assert set(read_copyable_pieces(local).values()) == {None}


def test_dedup_ignores_small_blobs_of_other_tasks(
    local_store: StoreHarness, remote_store: StoreHarness
) -> None:
    local_store.import_bytes(b"small", cid="alone")
    signed = remote_store.import_directory("old", OLD)
    assert not LocalDedup(local_store.store, local_store.store.catalog, signed).may_share_files


def test_dedup_finds_nothing_when_listing_digest_is_false(
    local_store: StoreHarness, remote_store: StoreHarness
) -> None:
    local_store.import_directory("old", OLD)
    manifest = remote_store.import_directory("new", NEW).manifest
    forged = sign_manifest(replace(manifest, digest=f"tree:{'0' * 64}"), PUBLISHER)
    assert find_local_matches(local_store, remote_store, forged).copyable_pieces == []


def test_dedup_scans_only_most_recently_used_listings(
    local_store: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = set()
    for name in "abc":
        local_store.now += 1
        sizes.add(
            local_store.import_directory(f"only {name}", {"file": OLD[name]}).manifest.listing_size
        )
    (listing_size,) = sizes
    monkeypatch.setattr(dedup, "MAX_SCANNED_LISTING_BYTES", 2 * listing_size)
    for name, is_found in (("a", False), ("b", True), ("c", True)):
        local = LocalDedup(
            local_store.store, local_store.store.catalog, manifest_for(OLD[name], cid="other")
        )
        assert bool(local.copyable_pieces) is is_found


def test_dedup_opens_source_once_for_run_of_unchanged_files(
    local_store: StoreHarness, remote_store: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {f"{number:02}": random_content(PIECE // 10, number) for number in range(50)}
    local_store.import_directory("old", files)
    signed = remote_store.import_directory("new", files | {"00": b"changed"})
    local = find_local_matches(local_store, remote_store, signed)
    open_complete = Mock(wraps=local_store.store.open_complete)
    monkeypatch.setattr(local_store.store, "open_complete", open_complete)
    pieces = read_copyable_pieces(local)
    assert pieces == split_pieces(remote_store.content(signed.task_id), pieces)
    assert open_complete.call_count == len(pieces) > 0
