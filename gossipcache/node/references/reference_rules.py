"""The rules that derive the state of a task's references from its record.

`_RULES` has one function for each row of the table in docs/explanation/transfers-and-storage.md.
Nothing here reads or writes anything: `Reconciler.apply` carries out the plans.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from gossipcache.dht.records.task_record import NO_RECORD, TaskRecord
from gossipcache.model.ids import BlobId
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.versions import Dot, covers
from gossipcache.transfer.store.rows import Reference, ReferencePredicate, RemovalReason

Plan = list[Reference | RemovalReason]
"""For each reference, in order, its new row or the reason for removing it."""


@dataclass(slots=True)
class _Facts:
    """What the rules know about a task."""

    record: TaskRecord
    live: SignedManifest | None
    previous: SignedManifest | None
    epoch: int
    """The record's epoch, or the cluster's if there is no record."""
    pending: Collection[BlobId]
    unconfirmed: Collection[BlobId]
    """The current references that have to be replayed."""
    attached: Collection[Dot | None]
    """Their previous versions, which are replayed with them."""
    is_idle: ReferencePredicate

    @property
    def is_record_lost(self) -> bool:
        """Whether a replay will make the name exist again."""
        return self.live is None and bool(self.unconfirmed)


class _Outcome(NamedTuple):
    reference: Reference
    removal: RemovalReason | None = None
    """Ignored if the reference is pending."""
    awaits_replay: bool = False


def plan_references(
    references: Sequence[Reference],
    record: TaskRecord | None,
    now_s: float,
    pending: Collection[BlobId],
    is_idle: ReferencePredicate,
    can_replay: ReferencePredicate,
    current_epoch: int,
) -> Plan:
    """Decide what becomes of each of a task's references, given a quorum's record.

    A pending reference changes state like any other, but is never removed.
    """
    record = record or NO_RECORD
    live, previous = record.get_live_manifest(now_s), record.get_live_previous(now_s)
    unconfirmed = [
        item.blob_id for item in references if _needs_replay(item, record, live, can_replay)
    ]
    epoch = record.epoch or current_epoch
    attached = [item.signed.manifest.previous for item in references if item.blob_id in unconfirmed]
    facts = _Facts(record, live, previous, epoch, pending, unconfirmed, attached, is_idle)
    plan: Plan = []
    has_version = False
    for old in references:
        new, removal, awaits_replay = _apply_first_rule(old, facts)
        if new.is_expired(now_s) and not (awaits_replay and old.is_provisional_replace):
            removal = "expired"
        is_pending = old.blob_id in pending
        if removal and not is_pending:
            plan.append(removal)
            continue
        # One reference suffices to remember the version, which saves rewriting all the others.
        needs_version = new.is_current or not has_version or new.version > record.version
        if needs_version and not (awaits_replay or facts.is_record_lost):
            new_epoch = old.epoch if new.state == "unpublished" else record.epoch
            new = replace(new, version=record.version, epoch=new_epoch)
            has_version = True
        plan.append(replace(new, is_pending=is_pending))
    return plan


def _needs_replay(
    item: Reference,
    record: TaskRecord,
    live: SignedManifest | None,
    can_replay: ReferencePredicate,
) -> bool:
    """Return whether `item` is current here, but the record neither has it nor has replaced it."""
    if not item.is_current:
        return False
    # A record can go back within an epoch, if its replicas are restored from an old image.
    is_confirmed = item.epoch == record.epoch and item.generation <= record.version
    if is_confirmed or record.has_seen(item.signed):
        return False
    # What we cannot replay must not hide the content that the name has.
    return live is None or can_replay(item)


def _apply_first_rule(old: Reference, facts: _Facts) -> _Outcome:
    for rule in _RULES:
        outcome = rule(old, facts)
        if outcome is not None:
            return outcome
    return _supersede_until_idle(old, facts)


def _keep_private(old: Reference, _facts: _Facts) -> _Outcome | None:
    return _Outcome(old) if old.state == "private" else None


def _replay_unconfirmed(old: Reference, facts: _Facts) -> _Outcome | None:
    if old.blob_id not in facts.unconfirmed:
        return None
    return _Outcome(replace(old, epoch=0), awaits_replay=True)


def _keep_attached_previous(old: Reference, facts: _Facts) -> _Outcome | None:
    """Keep a manifest that a replay needs, although the record may have its blob under another."""
    is_attached = old.state == "previous" and old.signed.dot in facts.attached
    if not is_attached or facts.record.has_seen(old.signed):
        return None
    return _Outcome(old, awaits_replay=True)


def _make_current(old: Reference, facts: _Facts) -> _Outcome | None:
    if facts.live is None or old.blob_id != facts.live.blob_id:
        return None
    return _Outcome(old.with_manifest(facts.live, "current"))


def _keep_listed_patch(old: Reference, facts: _Facts) -> _Outcome | None:
    if old.state != "patch":
        return None
    versions = (facts.live, facts.previous)
    is_listed = any(signed and signed.find_blob(old.blob_id) for signed in versions)
    # A write that is pending, or has yet to be replayed, may list it soon.
    may_be_listed = bool(facts.pending or facts.unconfirmed)
    is_kept = is_listed or (may_be_listed and old.generation > facts.record.deleted_version)
    return _Outcome(old, None if is_kept else "superseded")


def _replay_write_to_other_epoch(old: Reference, facts: _Facts) -> _Outcome | None:
    """Treat a write as provisional if it may have succeeded in an epoch that has ended."""
    if old.state != "unpublished" or old.epoch in (0, facts.epoch):
        return None
    if old.blob_id in facts.pending or facts.record.has_seen(old.signed):
        return None
    return _Outcome(replace(old.with_state("current"), version=0, epoch=0), awaits_replay=True)


def _keep_until_record_restored(old: Reference, facts: _Facts) -> _Outcome | None:
    if not facts.is_record_lost:
        return None
    is_unused = old.state == "unpublished" or (not old.is_current and facts.is_idle(old))
    return _Outcome(old, "superseded" if is_unused else None)


def _make_previous(old: Reference, facts: _Facts) -> _Outcome | None:
    if facts.previous is None or old.blob_id != facts.previous.blob_id:
        return None
    return _Outcome(old.with_manifest(facts.previous, "previous"))


def _remove_unpublished(old: Reference, facts: _Facts) -> _Outcome | None:
    if old.state != "unpublished" or facts.record.has_seen(old.signed):
        return None
    return _Outcome(old, "unpublished")


def _remove_deleted_or_expired(old: Reference, facts: _Facts) -> _Outcome | None:
    if old.generation < facts.record.deleted_version or facts.record.manifest is None:
        return _Outcome(old.with_state("superseded"), "deleted")
    if facts.live is None:
        return _Outcome(old.with_state("superseded"), "expired")
    return None


def _supersede_until_idle(old: Reference, facts: _Facts) -> _Outcome:
    is_unused = old.state == "superseded" and facts.is_idle(old)
    return _Outcome(old.with_state("superseded"), "superseded" if is_unused else None)


_RULES = (
    _keep_private,
    _replay_unconfirmed,
    _keep_attached_previous,
    _make_current,
    _keep_listed_patch,
    _replay_write_to_other_epoch,
    _keep_until_record_restored,
    _make_previous,
    _remove_unpublished,
    _remove_deleted_or_expired,
)


def plan_degraded_references(
    references: Sequence[Reference],
    record: TaskRecord | None,
    pending: Collection[BlobId],
    can_replay: ReferencePredicate,
) -> Plan:
    """Follow the head of a degraded record, but supersede nothing that a quorum has confirmed."""
    record = record or NO_RECORD
    head = record.manifest
    has_head = head is not None and any(
        item.blob_id == head.blob_id and can_replay(item) for item in references
    )
    plan: Plan = []
    for old in references:
        new = old
        if head is not None and old.blob_id == head.blob_id:
            new = _adopt_degraded_head(old, record, head)
        elif head is not None and has_head and _is_replaced_provisional(old, record):
            is_previous = old.signed.dot == head.manifest.previous
            new = old.with_state("previous" if is_previous else "superseded")
        # Only a quorum can tell whether the write of an unpublished reference has succeeded.
        plan.append(replace(new, is_pending=old.blob_id in pending or new.state == "unpublished"))
    return plan


def _adopt_degraded_head(old: Reference, record: TaskRecord, head: SignedManifest) -> Reference:
    # A plain import does not cover an expired write, but must not inherit its expiry.
    has_ended = covers(record.replaced, old.signed.dot) or old.is_expired(head.manifest.created_at)
    if old.is_current and not has_ended:
        return old  # It is the head already, or a concurrent write that has its own replay.
    if old.state == "superseded" and old.signed.dot == head.dot:
        return old  # A quorum may know more than this record.
    version = old.version if old.is_current else 0
    return replace(old.with_manifest(head, "current"), version=version, epoch=record.epoch)


def _is_replaced_provisional(reference: Reference, record: TaskRecord) -> bool:
    was_confirmed = bool(reference.epoch or reference.version)
    is_provisional = not was_confirmed and reference.state in ("current", "previous")
    if not is_provisional and reference.state != "unpublished":
        return False
    return covers(record.replaced, reference.signed.dot)
