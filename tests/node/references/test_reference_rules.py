"""Tests for the rules that derive a task's references from its record."""

from collections.abc import Collection

import pytest
from msgspec.structs import replace

from gossipcache.dht.records.task_record import TaskRecord
from gossipcache.model.ids import BlobId, NodeId
from gossipcache.node.references.reference_rules import (
    Plan,
    plan_degraded_references,
    plan_references,
)
from gossipcache.protocol.manifest import Patch, SignedManifest
from gossipcache.protocol.messages.records import RecordRevision
from gossipcache.protocol.versions import join_contexts
from gossipcache.transfer.store.rows import Reference, ReferenceState, RemovalReason
from tests.fakes.manifests import make_signed_manifest, make_signed_tombstone

EPOCH = 7
NOW_S = 1000


def make_version(blob: int, generation: int, expires_at: int | None = None) -> SignedManifest:
    digest = f"blake3:{blob:064x}"
    # With a branch of its own, a version is replaced only if the record says so.
    return make_signed_manifest(
        pieces=blob, generation=generation, branch=generation, digest=digest, expires_at=expires_at
    )


def make_record(*writes: SignedManifest | None) -> TaskRecord:
    """Build the record that results from `writes`, in which None is a deletion."""
    history: list[RecordRevision] = []
    for signed in writes:
        generation = signed.manifest.generation if signed else 0
        version = generation or history[-1].version + 1
        digest = signed.manifest.digest if signed else ""
        history.append(RecordRevision(version, 0, NodeId(bytes(16)), digest, bytes(16), generation))
    *_, previous, current = (None, *writes)
    tombstone = make_signed_tombstone(previous) if previous and not current else None
    replaced = join_contexts(signed.dot for signed in writes[:-1] if signed)
    return TaskRecord(
        current, tombstone, version, tuple(history), current and previous, replaced, EPOCH
    )


OLDER, OURS, NEXT, LAST = (make_version(number, 10 * number) for number in range(1, 5))
ROLLED_BACK = make_version(2, 50)
EXPIRED = make_version(3, 30, expires_at=NOW_S)
PATCHED = make_signed_manifest(generation=35, patches=(Patch(OURS.blob_id, 10, bytes(32), 100),))


def plan(
    state: ReferenceState,
    record: TaskRecord | None,
    *,
    is_idle: bool = False,
    is_pending: bool = False,
    epoch: int = EPOCH,
) -> Reference | RemovalReason:
    """Plan an imported reference to `OURS`."""
    reference = replace(Reference.create(OURS, state, 20, epoch), is_imported=True)
    pending = [OURS.blob_id] if is_pending else []
    (planned,) = plan_all([reference], record, pending=pending, is_idle=is_idle)
    return planned


def make_reference(
    signed: SignedManifest, state: ReferenceState = "current", epoch: int = EPOCH
) -> Reference:
    return Reference.create(signed, state, signed.manifest.generation, epoch)


def plan_all(
    references: list[Reference],
    record: TaskRecord | None,
    *,
    pending: Collection[BlobId] = (),
    is_idle: bool = False,
    can_replay: bool = True,
) -> Plan:
    return plan_references(
        references, record, NOW_S, pending, lambda _item: is_idle, lambda _item: can_replay, EPOCH
    )


def plan_degraded(
    references: list[Reference], record: TaskRecord | None, pending: Collection[BlobId] = ()
) -> Plan:
    return plan_degraded_references(references, record, pending, lambda _item: True)


def describe(planned: Plan) -> list[str]:
    return [item.state if isinstance(item, Reference) else f"removed: {item}" for item in planned]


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
    "too old for history": ("current", [NEXT, LAST], "superseded", "superseded"),
    "record lost, old content": ("previous", [], "removed: deleted", "removed: deleted"),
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
    assert describe(planned) == expected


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
    assert planned.is_imported


def test_plan_references_supersedes_provisional_when_record_has_replaced_it() -> None:
    planned = plan("current", make_record(OURS, NEXT, LAST), epoch=0)
    assert isinstance(planned, Reference)
    assert planned.state == "superseded"


@pytest.mark.parametrize("writes", [[OURS, NEXT], [OURS, None]])
def test_plan_degraded_references_keeps_confirmed_when_record_differs(
    writes: list[SignedManifest | None],
) -> None:
    reference = Reference.create(OURS, "current", 20, EPOCH)
    assert plan_degraded([reference], make_record(*writes)) == [reference]


def test_plan_references_confirms_provisional_when_equal_content_has_replaced_it() -> None:
    under_other_digest = make_signed_manifest(pieces=2, generation=20, digest=f"sha256:{2:064x}")
    planned = plan_all([make_reference(OURS, epoch=0)], make_record(OURS, under_other_digest))
    assert planned == [make_reference(under_other_digest)]


def test_plan_references_replays_when_record_has_older_write_of_same_blob() -> None:
    provisional = make_reference(ROLLED_BACK, epoch=0)
    assert plan_all([provisional], make_record(OURS)) == [provisional]


def test_plan_references_supersedes_when_record_has_other_blob_of_same_generation() -> None:
    assert describe([plan("current", make_record(make_version(3, 20)))]) == ["superseded"]


@pytest.mark.parametrize(("writes", "expected"), [([], "current"), ([OLDER], "superseded")])
def test_plan_references_keeps_unreplayable_write_only_when_name_is_vacant(
    writes: list[SignedManifest], expected: str
) -> None:
    record = make_record(*writes) if writes else None
    assert describe(plan_all([make_reference(OURS)], record, can_replay=False)) == [expected]


def test_plan_references_does_not_replay_replaced_content_of_other_epoch() -> None:
    replaced = plan("previous", make_record(NEXT), epoch=EPOCH - 1)
    published_and_replaced = plan("unpublished", make_record(OURS, NEXT), epoch=EPOCH - 1)
    assert describe([replaced, published_and_replaced]) == ["superseded", "previous"]


def test_plan_references_keeps_state_and_epoch_of_write_in_progress() -> None:
    planned = plan("unpublished", make_record(OLDER), is_pending=True, epoch=EPOCH - 1)
    assert isinstance(planned, Reference)
    assert (planned.state, planned.epoch) == ("unpublished", EPOCH - 1)


def test_plan_references_follows_record_while_other_write_awaits_replay() -> None:
    references = [make_reference(LAST, epoch=0), make_reference(OURS)]
    assert describe(plan_all(references, make_record(OURS, NEXT))) == ["current", "previous"]


def test_plan_references_keeps_content_in_use_until_lost_record_is_restored() -> None:
    current, previous = make_reference(NEXT), make_reference(OURS, "previous")
    references = [current, previous, make_reference(LAST, "unpublished")]
    provisional = replace(current, epoch=0)
    assert plan_all(references, None) == [provisional, previous, "superseded"]
    assert plan_all(references, None, is_idle=True) == [provisional, "superseded", "superseded"]


def test_plan_references_removes_expired_content_when_name_lives_on() -> None:
    references = [make_reference(EXPIRED), make_reference(LAST)]
    assert plan_all(references, make_record(EXPIRED, LAST)) == ["expired", make_reference(LAST)]


@pytest.mark.parametrize(("known_version", "expected"), [(10, [40, 10, 40]), (99, [40, 40, 40])])
def test_plan_references_remembers_version_of_record(
    known_version: int, expected: list[int]
) -> None:
    """Only the first reference, the current one, and those ahead of the record are rewritten."""
    references = [
        Reference.create(signed, "superseded", known_version, EPOCH)
        for signed in (NEXT, OURS, LAST)
    ]
    planned = plan_all(references, make_record(OURS, NEXT, LAST))
    assert [item.version for item in planned if isinstance(item, Reference)] == expected


@pytest.mark.parametrize(
    ("writes", "is_pending", "is_kept"),
    [
        ([OURS, PATCHED], False, True),
        ([PATCHED, LAST], False, True),
        ([PATCHED, LAST, ROLLED_BACK], False, False),
        ([OURS], False, False),
        ([OURS], True, True),
        ([PATCHED, None], True, False),
    ],
)
def test_plan_references_keeps_patch_only_while_it_may_be_listed(
    writes: list[SignedManifest | None], is_pending: bool, is_kept: bool
) -> None:
    patch = make_reference(PATCHED.patch_views[0], "patch")
    pending = [PATCHED.blob_id] if is_pending else []
    planned = plan_all([patch], make_record(*writes), pending=pending)
    assert describe(planned) == ["patch" if is_kept else "removed: superseded"]


@pytest.mark.parametrize("is_pending", [False, True])
@pytest.mark.parametrize(
    ("state", "signed", "expected"),
    [
        ("unpublished", OURS, ("current", 0)),
        ("previous", OURS, ("current", 0)),
        ("superseded", OURS, ("superseded", 20)),
        ("superseded", ROLLED_BACK, ("current", 0)),
        ("current", ROLLED_BACK, ("current", 20)),
    ],
)
def test_plan_degraded_references_adopts_manifest_without_confirming_its_version(
    state: ReferenceState, signed: SignedManifest, expected: tuple[str, int], is_pending: bool
) -> None:
    pending = [OURS.blob_id] if is_pending else []
    reference = make_reference(OURS, state)
    writes = [OURS] if signed == OURS else [OURS, signed]
    (planned,) = plan_degraded([reference], make_record(*writes), pending)
    assert isinstance(planned, Reference)
    assert (planned.state, planned.version) == expected
    assert (planned.signed, planned.is_pending) == (signed, is_pending)


def test_plan_degraded_references_keeps_unpublished_write_pending() -> None:
    reference = make_reference(OURS, "unpublished")
    assert plan_degraded([reference], None) == [replace(reference, is_pending=True)]


def test_plan_degraded_references_keeps_previous_of_provisional_writes() -> None:
    head = make_signed_manifest(pieces=4, generation=40, previous=NEXT.dot)
    provisional = [Reference.create(signed, "current", 0) for signed in (head, NEXT, OURS)]
    record = make_record(OLDER, OURS, NEXT, head)
    planned = plan_degraded([*provisional, make_reference(OLDER)], record)
    assert describe(planned) == ["current", "previous", "superseded", "current"]


def test_plan_degraded_references_keeps_provisional_write_that_is_concurrent() -> None:
    ours = Reference.create(OURS, "current", 0)
    assert plan_degraded([ours], make_record(ROLLED_BACK)) == [ours]
    assert plan_degraded([make_reference(NEXT), ours], make_record(NEXT))[1] == ours
