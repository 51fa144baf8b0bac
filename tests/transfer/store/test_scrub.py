"""Verifying large content by two threads, and small content that came in one message."""

from __future__ import annotations

import hashlib
from contextlib import closing

import pytest
from blake3 import blake3

from gossipcache.errors import IntegrityError
from gossipcache.system.real_env import ThreadWorkerPool
from gossipcache.transfer.store import scrub
from tests.fakes.manifests import PIECE, TASK, build_digest_tree, manifest_for, random_content
from tests.transfer.samples import StoreHarness


@pytest.fixture(autouse=True)
def in_two_lanes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "MULTITHREADING_THRESHOLD_BYTES", 0)


def check(harness: StoreHarness, told: list[int]) -> None:
    manifest, lanes = harness.store.require(TASK).signed.manifest, ThreadWorkerPool().serial_worker
    with closing(harness.store.open_data(harness.manifest())) as file:
        scrub.check_pieces(
            file, manifest, harness.store.tree(harness.manifest()), lanes, told.append
        )


def test_two_lanes_look_at_every_piece_once(os_harness: StoreHarness) -> None:
    os_harness.import_bytes(random_content(100 * PIECE + 1))
    told: list[int] = []
    check(os_harness, told)
    assert len(told) == 101
    assert max(told) == 100 * PIECE + 1


@pytest.mark.parametrize("bad", [0, 1, 99])
def test_a_rotten_piece_ends_both_lanes(os_harness: StoreHarness, bad: int) -> None:
    os_harness.import_bytes(random_content(100 * PIECE))
    with closing(os_harness.disk.open(os_harness.store.data_path(TASK), "write")) as file:
        file.write_at(bad * PIECE, b"rot")
    with pytest.raises(IntegrityError, match=f"piece {bad} "):
        check(os_harness, [])


@pytest.mark.parametrize("size", [0, 1, PIECE, PIECE + 1, 3 * PIECE])
@pytest.mark.parametrize("scheme", ["blake3", "sha256"])
def test_content_is_taken_if_its_pieces_and_its_digest_are_right(size: int, scheme: str) -> None:
    content = random_content(size)
    whole = blake3(content) if scheme == "blake3" else hashlib.sha256(content)
    signed = manifest_for(content, digest=f"{scheme}:{whole.hexdigest()}")
    tree = scrub.proven_tree(signed, content)
    assert tree is not None
    assert tree.root == build_digest_tree(content).root
    assert scrub.proven_tree(signed, content + b"x") is None
    false = manifest_for(content, digest=f"{scheme}:{bytes(32).hex()}")
    assert scrub.proven_tree(false, content) is None
