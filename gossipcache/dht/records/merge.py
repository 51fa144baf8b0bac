"""The rules that order the writes of a name by their version vectors (`protocol.versions`).

`Replay` merges one write into a record that has a quorum. `merge_records` chooses among the
versions that are within reach while it has none. Neither reads or writes anything.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from gossipcache.dht.records.task_record import TaskRecord
from gossipcache.errors import EntryNotFound, NotPermitted
from gossipcache.model.ids import NodeId
from gossipcache.protocol.manifest import SignedManifest, SignedTombstone
from gossipcache.protocol.messages.records import WRITE_ID_BYTES, RecordRevision
from gossipcache.protocol.versions import Dot, covers, join_contexts, prune_context

PURGE_MARGIN_MS = 24 * 3600 * 1000
"""Covers a purged write that had a higher generation than its tombstone, by a fast clock."""


class WritePermissions(Protocol):
    """The part of `TrustStore` that authorizes writes."""

    def is_admitted(self, node: NodeId) -> bool: ...

    def is_trusted(self, node: NodeId) -> bool: ...

    def may_write(self, node: NodeId, cid: str, publisher: NodeId | None) -> bool: ...


def filter_context(
    permissions: WritePermissions, signer: NodeId, cid: str, context: Iterable[Dot]
) -> tuple[Dot, ...]:
    """Return the entries of the publishers whose writes `signer` may replace.

    A signer chooses its context freely, so nothing else in it may ever count.
    """
    return tuple(dot for dot in context if permissions.may_write(signer, cid, dot.publisher))


def get_replaced(
    permissions: WritePermissions, write: SignedManifest | SignedTombstone
) -> tuple[Dot, ...]:
    """Return the part of the context of `write` that counts."""
    if isinstance(write, SignedManifest):
        cid, context = write.manifest.cid, write.manifest.context
    else:
        cid, context = write.manifest.manifest.cid, write.tombstone.context
    return filter_context(permissions, write.signed.signer, cid, context)


def may_replay(permissions: WritePermissions, signed: SignedManifest, sender: NodeId) -> bool:
    """Return whether a holder, `sender`, may give a vacant name the manifest `signed`.

    The sender's permissions suffice, because the signer may no longer be a member.
    """
    cid = signed.manifest.cid
    return any(permissions.may_write(node, cid, None) for node in (signed.publisher, sender))


def may_displace(
    permissions: WritePermissions, signed: SignedManifest, head: SignedManifest
) -> bool:
    """Return whether `head` only repeats a version that `signed` has replaced at a later time.

    This compares the clocks of two publishers, so `head` needs a conflict copy before it goes.
    """
    if signed.dot.counter <= head.dot.counter or signed.blob_id == head.blob_id:
        return False
    if head.manifest.is_content_addressed:
        return False  # A digest names only one content, so one of the two is forged.
    if not permissions.may_write(signed.publisher, head.manifest.cid, head.publisher):
        return False
    # A context has only the last write of each branch, and either side may have missed a repeat.
    ours, theirs = get_replaced(permissions, signed), get_replaced(permissions, head)
    for dot in (*ours, *theirs):
        is_replaced_by_both = covers(ours, dot) and covers(theirs, dot)
        if is_replaced_by_both and _is_repeat_of(head, dot):
            return True
    return False


def _is_repeat_of(signed: SignedManifest, dot: Dot) -> bool:
    """Return whether `signed` has replaced `dot`, a write that is no older than its version."""
    manifest = signed.manifest
    return manifest.generation <= dot.counter < signed.dot.counter and covers(manifest.context, dot)


def add_replaced(record: TaskRecord, context: Iterable[Dot], now_s: float) -> TaskRecord:
    """Return `record` with the writes in `context` marked as replaced."""
    replaced = join_contexts(record.replaced, context)
    return replace(record, replaced=prune_context(replaced, now_s))


def set_head(
    record: TaskRecord, signed: SignedManifest, attached: SignedManifest | None = None
) -> TaskRecord:
    """Make `signed` current, and look for its previous version in `record` and `attached`."""
    previous = signed.find_previous((record.manifest, record.previous, attached))
    return replace(record, manifest=signed, tombstone=None, previous=previous)


@dataclass(frozen=True)
class Replay:
    """The merging of a write that the record's epoch has not confirmed.

    The methods return the record afterwards, whose version and history the caller updates.
    """

    permissions: WritePermissions
    sender: NodeId
    now_s: float
    max_purged_version: int

    def merge_manifest(
        self, record: TaskRecord, signed: SignedManifest, attached: SignedManifest | None = None
    ) -> TaskRecord:
        """Merge a manifest, with its previous version if the holder has `attached` that.

        If the result has not seen the manifest, the holder has to make a conflict copy.

        Raises:
            EntryNotFound: It may have been deleted, and the tombstone purged.
            NotPermitted: Neither the signer nor the sender may write the name.
        """
        if record.has_seen(signed):
            return record
        if not may_replay(self.permissions, signed, self.sender):
            raise NotPermitted("its publisher may not write this name")
        context = get_replaced(self.permissions, signed)
        live = record.get_live_manifest(self.now_s)
        replaces_head = record.manifest is not None and covers(context, record.manifest.dot)
        if not replaces_head:
            if live is not None and live.blob_id == signed.blob_id:
                merged = add_replaced(record, context, self.now_s)
                return self._merge_equal_content(merged, live, signed)
            if self._may_be_purged(signed):
                raise EntryNotFound("it is so old that it may have been deleted since")
            if live is not None:
                return add_replaced(record, context, self.now_s)
        if attached is not None and not self._may_restore(record, attached, context):
            attached = None
        return add_replaced(set_head(record, signed, attached), context, self.now_s)

    def displace_repeat(
        self, record: TaskRecord, head: SignedManifest, signed: SignedManifest
    ) -> TaskRecord:
        """Give the name to a merged manifest, if it may displace `head`, which has been copied."""
        if record.has_seen(signed) or not may_displace(self.permissions, signed, head):
            return record
        previous_dot = signed.manifest.previous
        is_previous = previous_dot is not None and _is_repeat_of(head, previous_dot)
        displaced = replace(record, manifest=signed, previous=head if is_previous else None)
        return add_replaced(displaced, [head.dot], self.now_s)

    def merge_tombstone(self, record: TaskRecord, tombstone: SignedTombstone) -> TaskRecord:
        """Remove the versions that a tombstone covers. Raises `NotPermitted`."""
        context = get_replaced(self.permissions, tombstone)
        if not covers(context, tombstone.manifest.dot):
            raise NotPermitted("its signer may not delete this entry")
        merged = add_replaced(record, context, self.now_s)
        if record.tombstone is not None:
            return merged
        if record.manifest is None or covers(context, record.manifest.dot):
            return replace(merged, manifest=None, tombstone=tombstone, previous=None)
        if record.previous is not None and covers(context, record.previous.dot):
            return replace(merged, previous=None)
        return merged

    def _merge_equal_content(
        self, record: TaskRecord, live: SignedManifest, signed: SignedManifest
    ) -> TaskRecord:
        """Keep the trusted one of two writes of the same bytes, or else the longer lasting.

        On a tie the replayed one stays, because a deletion that is yet to come is less likely to
        have seen it.
        """

        def rank(write: SignedManifest) -> tuple[bool, tuple[float, int, int]]:
            return self.permissions.is_trusted(write.publisher), write.manifest.guarantees

        may_replace = self.permissions.may_write(
            signed.publisher, live.manifest.cid, live.publisher
        )
        if may_replace and rank(signed) >= rank(live):
            return add_replaced(replace(record, manifest=signed), [live.dot], self.now_s)
        return add_replaced(record, [signed.dot], self.now_s)

    def _may_be_purged(self, signed: SignedManifest) -> bool:
        if not self.max_purged_version:
            return False
        written_at_ms = max(signed.manifest.generation, signed.dot.counter)  # It may be a repeat.
        return written_at_ms <= self.max_purged_version + PURGE_MARGIN_MS

    def _may_restore(
        self, record: TaskRecord, previous: SignedManifest, context: Iterable[Dot]
    ) -> bool:
        """Return whether a previous version from a holder is known not to have been deleted."""
        if covers(record.replaced, previous.dot) or self._may_be_purged(previous):
            return False
        return covers(context, previous.dot)


def build_offered_record(
    permissions: WritePermissions, write: SignedManifest | SignedTombstone, epoch: int
) -> TaskRecord:
    """Return the record that a holder's write stands for. `epoch` is 0 if it is provisional."""
    if isinstance(write, SignedManifest):
        manifest, tombstone = write, None
        digest, generation = write.manifest.digest, write.manifest.generation
        version = generation
    else:
        manifest, tombstone = None, write
        digest, generation = "", 0
        version = max(write.manifest.manifest.generation + 1, write.tombstone.deleted_at * 1000)
    revision = RecordRevision(
        version, version // 1000, write.signed.signer, digest, bytes(WRITE_ID_BYTES), generation
    )
    replaced = get_replaced(permissions, write)
    return TaskRecord(manifest, tombstone, version, (revision,), None, replaced, epoch, True)


def merge_records(
    permissions: WritePermissions, records: Sequence[TaskRecord], now_s: float
) -> TaskRecord:
    """Return the version to serve without a quorum: the newest one that none of them replaces.

    Its `version` and `replaced` cover all of `records`, of which there must be at least one.
    """
    replaced = join_contexts(*(record.replaced for record in records))
    heads = [item for item in records if item.manifest and not covers(replaced, item.manifest.dot)]
    deletions = [item for item in records if item.tombstone]
    rivals = list(filter(None, (item.get_live_manifest(now_s) for item in heads)))

    def rank(record: TaskRecord) -> tuple[int, ...]:
        live = record.get_live_manifest(now_s)
        if live is None:
            return False, False, 0, record.version, record.epoch
        # A scheduler that lacks a record takes the name for vacant, and accepts any offer for it.
        may_win = not record.is_offered or _may_replace_all(permissions, live, rivals)
        return True, may_win, live.manifest.generation, record.version, record.epoch

    winner = max(heads or deletions or records, key=rank)
    if winner.is_offered and winner.manifest is not None:
        known = (item for other in reversed(records) for item in (other.manifest, other.previous))
        winner = replace(winner, previous=winner.manifest.find_previous(known) or winner.previous)
    version = max(record.version for record in records)
    return replace(winner, version=version, replaced=prune_context(replaced, now_s))


def _may_replace_all(
    permissions: WritePermissions, signed: SignedManifest, rivals: Iterable[SignedManifest]
) -> bool:
    publishers = {rival.publisher for rival in rivals if rival.dot != signed.dot}
    cid = signed.manifest.cid
    return all(permissions.may_write(signed.publisher, cid, node) for node in publishers)
