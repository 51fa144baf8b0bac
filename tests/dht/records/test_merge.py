"""Examples of the rules that merge replayed writes, and choose a version without a quorum."""

from dataclasses import replace
from itertools import count
from typing import Any

import pytest

from gossipcache.dht.records.merge import (
    PURGE_MARGIN_MS,
    Replay,
    build_offered_record,
    merge_records,
)
from gossipcache.dht.records.task_record import NO_RECORD, TaskRecord
from gossipcache.errors import EntryNotFound, NotPermitted
from gossipcache.model.ids import NodeId
from gossipcache.protocol.manifest import SignedManifest, SignedTombstone
from gossipcache.protocol.signing import Identity
from tests.fakes.identities import identity
from tests.fakes.manifests import make_signed_tombstone, manifest_for

TRUSTED, PEER, READER = (identity(number) for number in range(3))
NOW_S = 1000
_numbers = count(1)


class Permissions:
    """A trusted member, a peer that may write only its own entries, and a read-only member."""

    def is_admitted(self, node: NodeId) -> bool:
        return True

    def is_trusted(self, node: NodeId) -> bool:
        return node == TRUSTED.node_id

    def may_write(self, node: NodeId, cid: str, publisher: NodeId | None) -> bool:
        return self.is_trusted(node) or (node == PEER.node_id and publisher in (None, node))


REPLAY = Replay(Permissions(), READER.node_id, NOW_S, max_purged_version=0)


def write(
    content: bytes, over: SignedManifest | None = None, by: Identity = TRUSTED, **fields: Any
) -> SignedManifest:
    """Sign a write in a branch of its own, which replaces `over` and all that it has replaced."""
    if over is not None:
        fields |= {"context": (*over.manifest.context, over.dot), "previous": over.dot}
    number = next(_numbers)
    return manifest_for(
        content, publisher=by, **({"generation": number, "branch": number} | fields)
    )


def delete(signed: SignedManifest, by: Identity = TRUSTED) -> SignedTombstone:
    return make_signed_tombstone(signed, signer=by)


def replay(*writes: SignedManifest | SignedTombstone) -> TaskRecord:
    record = NO_RECORD
    for item in writes:
        if isinstance(item, SignedManifest):
            record = REPLAY.merge_manifest(record, item)
        else:
            record = REPLAY.merge_tombstone(record, item)
    return record


def serve(*writes: SignedManifest | SignedTombstone) -> SignedManifest | None:
    records = [build_offered_record(Permissions(), item, 0) for item in writes]
    return merge_records(Permissions(), records, NOW_S).manifest


FIRST = write(b"first")
SECOND = write(b"second", FIRST)
THIRD = write(b"third", SECOND)


@pytest.mark.parametrize("order", [(FIRST, SECOND, THIRD), (FIRST, THIRD, SECOND), (THIRD, FIRST)])
def test_last_write_wins_in_any_order(order: tuple[SignedManifest, ...]) -> None:
    record = replay(*order)
    assert record.manifest == serve(*order) == THIRD
    assert all(map(record.has_seen, order))


def test_replay_leaves_concurrent_write_to_its_holder_but_merges_its_context() -> None:
    rival = write(b"rival", FIRST)
    record = replay(rival, THIRD)
    assert record.manifest == rival
    assert record.has_seen(SECOND)
    assert not record.has_seen(THIRD)


def test_replay_keeps_longer_lasting_write_of_equal_content() -> None:
    brief, lasting = write(b"same", expires_at=NOW_S + 1), write(b"same")
    for record in (replay(brief, lasting), replay(lasting, brief)):
        assert record.manifest == lasting
        assert record.has_seen(brief)


def test_replay_takes_name_when_head_has_expired_or_was_deleted() -> None:
    rival = write(b"rival")
    assert replay(write(b"old", expires_at=NOW_S), rival).manifest == rival
    assert replay(FIRST, delete(FIRST), rival).manifest == rival


def test_replay_ignores_context_that_signer_may_not_replace() -> None:
    forged = write(b"forged", SECOND, by=PEER)
    record = replay(FIRST, forged)
    assert record.manifest == serve(FIRST, forged) == FIRST
    assert not record.has_seen(SECOND)
    with pytest.raises(NotPermitted):
        replay(FIRST, delete(FIRST, by=PEER))
    with pytest.raises(NotPermitted):
        replay(write(b"forbidden", by=READER))


def test_replay_refuses_write_that_may_have_been_purged_unless_it_covers_head() -> None:
    after_purge = replace(REPLAY, max_purged_version=1)
    old, recent = (write(b"rival", generation=PURGE_MARGIN_MS + number) for number in (1, 2))
    for record in (NO_RECORD, replay(FIRST)):
        with pytest.raises(EntryNotFound):
            after_purge.merge_manifest(record, old)
    assert after_purge.merge_manifest(NO_RECORD, recent).manifest == recent
    assert after_purge.merge_manifest(replay(FIRST), SECOND).manifest == SECOND


def test_replay_restores_previous_version_unless_it_was_deleted() -> None:
    assert REPLAY.merge_manifest(replay(FIRST), THIRD, SECOND).previous == SECOND
    assert REPLAY.merge_manifest(replay(FIRST), THIRD, FIRST).previous is None
    assert REPLAY.merge_manifest(replay(delete(SECOND)), THIRD, SECOND).previous is None


def test_tombstone_removes_only_what_it_covers() -> None:
    assert replay(FIRST, delete(SECOND), SECOND).manifest is None
    record = replay(FIRST, SECOND, delete(FIRST))
    assert (record.manifest, record.previous) == (SECOND, None)


def test_merge_records_serves_newest_write_that_is_not_deleted() -> None:
    older, newer = write(b"older", FIRST), write(b"newer", FIRST)
    assert serve(FIRST, newer, older) == newer
    assert serve(FIRST, newer, older, delete(newer)) == older
    assert serve(FIRST, delete(SECOND)) is None


def test_replay_of_equal_content_needs_permission_and_prefers_trusted_publisher() -> None:
    with pytest.raises(NotPermitted):
        replay(FIRST, write(b"first", by=READER))
    assert replay(write(b"first", by=PEER, copies=2), FIRST).manifest == FIRST


def repeat(signed: SignedManifest, at_ms: int) -> SignedManifest:
    return write(b"old", signed, generation=signed.manifest.generation, counter=at_ms)


def displace(head: SignedManifest, signed: SignedManifest) -> TaskRecord:
    return REPLAY.displace_repeat(replay(head, signed), head, signed)


OLD = write(b"old", FIRST, generation=100)
REPEAT = repeat(OLD, at_ms=200)


def test_later_change_displaces_repeat_which_becomes_previous_version() -> None:
    change = write(b"new", OLD, generation=300)
    record = displace(REPEAT, change)
    assert (record.manifest, record.previous) == (change, REPEAT)
    assert record.has_seen(REPEAT)
    second = write(b"newer", change, generation=400)
    record = displace(REPEAT, second)
    assert (record.manifest, record.previous) == (second, None)


@pytest.mark.parametrize(
    ("head", "signed"),
    [
        pytest.param(REPEAT, write(b"new", OLD, generation=150), id="earlier"),
        pytest.param(REPEAT, write(b"new", FIRST, generation=300), id="version not seen"),
        pytest.param(REPEAT, write(b"new", OLD, by=PEER, generation=300), id="not permitted"),
        pytest.param(write(b"new", OLD, generation=150), REPEAT, id="head is a change"),
    ],
)
def test_head_is_not_displaced(head: SignedManifest, signed: SignedManifest) -> None:
    assert displace(head, signed).manifest == head


def test_deleted_change_does_not_displace_repeat() -> None:
    change = write(b"new", OLD, generation=300)
    record = replay(REPEAT, change, delete(change))
    assert REPLAY.displace_repeat(record, REPEAT, change) == record
