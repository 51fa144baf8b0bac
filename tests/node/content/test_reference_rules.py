"""Tests for the rules that derive a task's references from its record."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from gossipcache.dht.records.mutations import TaskRecord
from gossipcache.node.content.reference_rules import plan_degraded_references, plan_references
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.records import RecordRevision
from gossipcache.transfer.store.rows import Reference, ReferenceState
from tests.fakes.manifests import make_signed_manifest, make_signed_tombstone

EPOCH = 7
NOW_S = 1000


def make_version(blob: int, generation: int, expires_at: int | None = None) -> SignedManifest:
    digest = f"blake3:{blob:064x}"
    return make_signed_manifest(
        pieces=blob, generation=generation, digest=digest, expires_at=expires_at
    )


def make_record(*writes: SignedManifest | None) -> TaskRecord:
    """Build the record that results from `writes`, in which None is a deletion."""
    history: list[RecordRevision] = []
    for signed in writes:
        generation = signed.manifest.generation if signed else 0
        version = generation or history[-1].version + 1
        digest = signed.manifest.digest if signed else ""
        history.append(RecordRevision(version, 0, bytes(16), digest, bytes(16), generation))
    *_, previous, current = (None, *writes)
    tombstone = make_signed_tombstone(previous) if previous and not current else None
    return TaskRecord(current, tombstone, version, tuple(history), current and previous, EPOCH)


OLDER, OURS, NEXT, LAST = (make_version(number, 10 * number) for number in range(1, 5))
ROLLED_BACK = make_version(2, 50)
EXPIRED = make_version(3, 30, expires_at=NOW_S)


def plan(
    state: ReferenceState,
    record: TaskRecord | None,
    *,
    is_idle: bool = False,
    is_pending: bool = False,
    epoch: int = EPOCH,
) -> Reference | str:
    """Plan a pinned reference to `OURS`."""
    reference = replace(Reference.create(OURS, state, 20, epoch), is_pinned=True)
    pending = [OURS.blob_id] if is_pending else []
    (planned,) = plan_references(
        [reference], record, NOW_S, pending, lambda _item: is_idle, lambda _item: True, EPOCH
    )
    return planned


# The state of our reference, the writes to the record, and the outcome in use and when idle.
RULES: dict[str, tuple[ReferenceState, list[SignedManifest | None], str, str]] = {
    "published": ("unpublished", [OURS], "current", "current"),
    "never published": ("unpublished", [OLDER], "removed: unpublished", "removed: unpublished"),
    "never created": ("unpublished", [], "removed: unpublished", "removed: unpublished"),
    "published and replaced": ("unpublished", [OURS, NEXT, LAST], "superseded", "superseded"),
    "replaced once": ("current", [OURS, NEXT], "previous", "previous"),
    "replaced twice": ("current", [OURS, NEXT, LAST], "superseded", "superseded"),
    "still superseded": ("superseded", [OURS, NEXT, LAST], "superseded", "removed: superseded"),
    "rolled back": ("superseded", [OURS, NEXT, ROLLED_BACK], "current", "current"),
    "deleted": ("previous", [OURS, NEXT, None], "removed: deleted", "removed: deleted"),
    "deleted and reused": ("current", [OURS, None, NEXT], "removed: deleted", "removed: deleted"),
    "deleted and restored": ("current", [OURS, None, ROLLED_BACK], "current", "current"),
    "expired": ("current", [OURS, EXPIRED], "removed: expired", "removed: expired"),
    "record lost": ("current", [], "current", "current"),
    "record older": ("current", [OLDER], "current", "current"),
    "tombstone older": ("current", [OLDER, None], "current", "current"),
}


@pytest.mark.parametrize("writes", [[], [OLDER], [NEXT]])
def test_plan_references_replays_unpublished_write_when_its_epoch_has_ended(
    writes: list[SignedManifest],
) -> None:
    planned = plan("unpublished", make_record(*writes) if writes else None, epoch=EPOCH + 1)
    assert isinstance(planned, Reference)
    assert planned.is_provisional


@pytest.mark.parametrize("rule", RULES)
def test_plan_references_follows_record(rule: str) -> None:
    state, writes, *expected = RULES[rule]
    record = make_record(*writes) if writes else None
    planned = [plan(state, record, is_idle=is_idle) for is_idle in (False, True)]
    assert [
        item.state if isinstance(item, Reference) else f"removed: {item}" for item in planned
    ] == expected


@pytest.mark.parametrize("rule", RULES)
def test_plan_references_keeps_pending_reference(rule: str) -> None:
    state, writes, _, _ = RULES[rule]
    planned = plan(state, make_record(*writes) if writes else None, is_idle=True, is_pending=True)
    assert isinstance(planned, Reference)
    assert planned.is_pending


def test_plan_references_adopts_manifest_and_version_of_rollback() -> None:
    planned = plan("previous", make_record(OURS, NEXT, ROLLED_BACK))
    assert isinstance(planned, Reference)
    assert (planned.signed, planned.version) == (ROLLED_BACK, 50)


@pytest.mark.parametrize("epoch", [0, EPOCH - 1])
@pytest.mark.parametrize("writes", [[NEXT], [OLDER, NEXT, None], [OLDER]])
def test_plan_references_replays_when_record_has_not_confirmed_it(
    epoch: int, writes: list[SignedManifest | None]
) -> None:
    planned = plan("current", make_record(*writes), epoch=epoch)
    assert isinstance(planned, Reference)
    assert planned.is_provisional
    assert planned.is_pinned


def test_plan_references_supersedes_provisional_when_history_has_it() -> None:
    planned = plan("current", make_record(OURS, NEXT, LAST), epoch=0)
    assert isinstance(planned, Reference)
    assert planned.state == "superseded"


@pytest.mark.parametrize("writes", [[OURS, NEXT], [OURS, None]])
def test_plan_degraded_references_keeps_confirmed_when_record_differs(
    writes: list[SignedManifest | None],
) -> None:
    reference = Reference.create(OURS, "current", 20, EPOCH)
    assert plan_degraded_references([reference], make_record(*writes), ()) == [reference]


def test_plan_references_unpins_replaced_content() -> None:
    planned = plan("current", make_record(OURS, NEXT))
    assert isinstance(planned, Reference)
    assert not planned.is_pinned
