"""The rules for publishing, renewing and deleting a task record. `merge` has those for replays.

The coordinating scheduler validates every write in `RecordMutation.apply`.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from operator import attrgetter

from gossipcache.dht.records.acceptor import Acceptor, get_replicas
from gossipcache.dht.records.merge import (
    Replay,
    WritePermissions,
    add_replaced,
    get_replaced,
    set_head,
)
from gossipcache.dht.records.task_record import NO_RECORD, TaskRecord, decode_record, encode_record
from gossipcache.errors import ClockSkew, Conflict, NotPermitted, StaleVersion, TimedOut
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.codec import decode
from gossipcache.protocol.manifest import (
    MAX_RENEWAL_BYTES,
    Manifest,
    Renewal,
    SignedManifest,
    verify_manifest,
    verify_renewal,
    verify_tombstone,
)
from gossipcache.protocol.messages.paxos import Register
from gossipcache.protocol.messages.records import (
    MAX_HISTORY_ENTRIES,
    IfAbsent,
    IfAbsentOrSame,
    IfDigest,
    IfVersion,
    RecordChange,
    RecordRevision,
    Unconditional,
    WriteCondition,
)
from gossipcache.protocol.signing import Signed
from gossipcache.protocol.versions import covers

MAX_CLOCK_SKEW_MS = 300_000
"""How far a publisher's clock may run ahead. If it lags by more than this, the record is given a
higher version than the manifest."""
TOMBSTONE_RETENTION_S = 30 * 24 * 3600.0


def is_takeover(permissions: WritePermissions, writer: NodeId, live: SignedManifest | None) -> bool:
    """Return whether `writer` becomes the publisher of `live` even if it writes the same content.

    An untrusted publisher could otherwise delete what a trusted member has come to rely on.
    """
    if live is None or not permissions.is_trusted(writer):
        return False
    return not permissions.is_trusted(live.publisher)


def apply_permitted_renewal(
    permissions: WritePermissions, signed: SignedManifest, renewal: Signed | None
) -> SignedManifest:
    """Apply a renewal that a holder has sent, unless its signer may not change the task.

    Raises `IntegrityError` or `ProtocolError` if the renewal is invalid.
    """
    if renewal is None:
        return signed
    renewed = verify_renewal(signed, renewal)
    is_own = renewal.signer == signed.publisher
    if is_own or permissions.may_write(renewal.signer, signed.manifest.cid, signed.publisher):
        return renewed
    return signed


@dataclass
class RecordMutation:
    """The CASPaxos change function for one client write."""

    change: RecordChange
    manifest: SignedManifest | None
    """The verified manifest from `change`."""
    sender: NodeId
    cluster_id: bytes
    get_cluster_time: Callable[[], float]
    """Returns the cluster time. Called after the prepare phase, which samples the clocks."""
    get_max_purged_version: Callable[[], int]
    """Also called after the prepare phase, whose responses may raise it."""
    permissions: WritePermissions
    now_s: float = 0.0
    """The cluster time of the write. Set by `apply`."""
    last_version: int = 0
    """The version of the record before the write. Set by `apply`."""
    last_value: bytes = b""
    """The encoded record before the write. Set by `apply`."""
    is_redundant: bool = False
    """Whether another write had already produced the desired state. Set by `apply`."""

    def __post_init__(self) -> None:
        self._seen_version = self.change.seen

    def apply(self, register: Register) -> Register | None:
        """Return the updated register, or None if no change is needed.

        Raises:
            Conflict: The write's precondition does not hold.
            EntryNotFound: A replayed manifest is older than a purged deletion.
            NotPermitted: The sender is not authorized.
            ClockSkew: The manifest's version is too far in the future.
            StaleVersion: The manifest must be signed again for the current record.
            TimedOut: The history is too short to show whether an earlier attempt succeeded.
        """
        self.now_s = self.get_cluster_time()
        record = decode_record(register.value) or NO_RECORD
        self.last_value = register.value
        purged_version = 0 if register.value else self.get_max_purged_version()
        self.last_version = max(register.version, purged_version)
        if self._was_applied(record):
            return None
        changed = self._compute_new_record(record)
        self.is_redundant = changed == record
        if self.is_redundant:
            return None
        # A replay that leaves the head alone must not make a conditional write fail.
        has_new_head = (changed.manifest, changed.tombstone) != (record.manifest, record.tombstone)
        if _changes_only_dot(record.manifest, changed.manifest):
            # Holders have to learn the new dot, but repeats must not crowd out the history.
            changed = replace(changed, version=max(int(self.now_s * 1000), self.last_version + 1))
        elif has_new_head or changed.version != record.version:
            changed = self._add_revision(changed)
        return Register(version=changed.version, value=encode_record(changed))

    def _was_applied(self, record: TaskRecord) -> bool:
        """Return whether an earlier attempt has succeeded, or raise `TimedOut` if it may have."""
        history = record.history
        if any(entry.write_id == self.change.write_id for entry in history):
            return True
        if self._seen_version is None:
            self._seen_version = record.version
        is_truncated = (
            len(history) == MAX_HISTORY_ENTRIES and self._seen_version < history[0].version
        )
        if is_truncated and not self.change.is_replay:  # A replay is idempotent.
            raise TimedOut("the write may or may not have succeeded: too many concurrent updates")
        return False

    def _add_revision(self, record: TaskRecord) -> TaskRecord:
        """Give a changed record its next version, and an entry in its history."""
        now_ms, head = int(self.now_s * 1000), record.manifest
        digest, generation = "", 0
        if head is not None:
            digest, generation = head.manifest.digest, head.manifest.generation
        publisher, version = self.sender, now_ms
        if head is not None and self.manifest is not None:
            # Allow for the last version, so that a record at the maximum skew can be overwritten.
            if generation > max(self.last_version, now_ms) + MAX_CLOCK_SKEW_MS:
                raise ClockSkew("the publisher's clock is ahead of the scheduler's")
            # Keep the version recent, because `find_missed_writes` only looks at recent ones.
            publisher, version = head.publisher, max(generation, now_ms - MAX_CLOCK_SKEW_MS)
        version = max(version, self.last_version + 1)
        revision = RecordRevision(
            version, int(self.now_s), publisher, digest, self.change.write_id, generation
        )
        history = (*record.history, revision)[-MAX_HISTORY_ENTRIES:]
        return replace(record, version=version, history=history)

    def _compute_new_record(self, record: TaskRecord) -> TaskRecord:
        """Return the record after the change, without its new history entry."""
        change, signed = self.change, self.manifest
        if signed is None:
            if change.renewal is None:
                raise NotPermitted("invalid record change: no manifest or renewal")
            return self._apply_renewal(record, change.renewal)
        replay = Replay(self.permissions, self.sender, self.now_s, self.get_max_purged_version())
        if change.tombstone is not None:
            tombstone = verify_tombstone(change.tombstone, signed)
            if not change.is_replay:
                self._check_deletable(record, signed)
            return replay.merge_tombstone(record, tombstone)
        # Keep the renewal, or a replayed task would revert to its original, shorter TTL.
        signed = apply_permitted_renewal(self.permissions, signed, change.renewal)
        if change.is_replay:
            return self._apply_replay(record, signed, replay)
        return self._apply_manifest(record, signed)

    def _may_change(self, node: NodeId, current: SignedManifest) -> bool:
        return self.permissions.may_write(node, current.manifest.cid, current.publisher)

    def _apply_replay(
        self, record: TaskRecord, signed: SignedManifest, replay: Replay
    ) -> TaskRecord:
        change, head = self.change, record.manifest
        is_disproved = head is not None and change.disproves == head.hash
        if is_disproved and self.permissions.is_trusted(self.sender):
            return add_replaced(set_head(record, signed), record.known_writes, self.now_s)
        attached = None
        if change.previous is not None:
            attached = verify_manifest(change.previous, self.cluster_id)
            if attached.task_id != signed.task_id:
                raise NotPermitted("the previous manifest belongs to a different entry")
        merged = replay.merge_manifest(record, signed, attached)
        if head is not None and change.displaces == head.hash:
            if not self._may_change(self.sender, head):
                raise NotPermitted("this node may not replace that publisher's writes")
            return replay.displace_repeat(merged, head, signed)
        if merged.has_seen(signed) or not change.has_conflict_copy:
            return merged
        if not self._may_change(self.sender, signed):
            raise NotPermitted("this node may not replace that publisher's writes")
        return add_replaced(merged, [signed.dot], self.now_s)

    def _apply_manifest(self, record: TaskRecord, signed: SignedManifest) -> TaskRecord:
        live = record.get_live_manifest(self.now_s)
        is_change = check_condition(self.change.condition, live, signed.manifest)
        context = get_replaced(self.permissions, signed)
        # If the record is lost, only the context can tell that this write came after the head.
        misses_head = live is not None and not covers(context, live.dot)
        if misses_head and not (is_change or is_takeover(self.permissions, self.sender, live)):
            return record  # A concurrent write has given this content a new dot already.
        if signed.publisher != self.sender:
            raise NotPermitted("the manifest was signed by another node")
        publisher = None if live is None else live.publisher
        if not self.permissions.may_write(self.sender, signed.manifest.cid, publisher):
            raise NotPermitted("this node may not write this name")
        if live is not None and signed.manifest.is_same_version(live.manifest) and not is_change:
            is_outdated = not signed.manifest.outlasts(live.manifest)  # It has missed a renewal.
        else:
            is_outdated = signed.manifest.generation <= self.last_version
        if misses_head or is_outdated or record.has_seen(signed):
            raise StaleVersion(f"record is already at version {self.last_version}")
        return add_replaced(set_head(record, signed), context, self.now_s)

    def _apply_renewal(self, record: TaskRecord, signed: Signed) -> TaskRecord:
        current = record.get_live_manifest(self.now_s)
        if current is None:
            raise Conflict("the entry was deleted or has expired")
        renewal = decode(signed.payload, Renewal, MAX_RENEWAL_BYTES)
        if renewal.manifest_hash != current.hash:
            raise Conflict("the entry has been replaced")
        renewed = verify_renewal(current, signed)
        if not self.permissions.may_write(self.sender, current.manifest.cid, None):
            raise NotPermitted("this node may not write this name")
        # Every renewal counts as a write, because a new version keeps sweeps away.
        record = replace(record, version=record.version + 1)
        if not self._may_change(self.sender, current):
            if renewed.manifest != current.manifest:
                raise NotPermitted("another node has published this name")
            return record  # A peer that reuses a layer needs nothing else.
        # A record holds a single renewal, so the new one must subsume the old.
        merged = renewed.manifest
        requested = renewal.expires_at, renewal.copies, renewal.retention
        if requested != (merged.expires_at, merged.copies, merged.retention):
            raise Conflict("the entry already has a longer TTL or more copies")
        return replace(record, manifest=renewed)

    def _check_deletable(self, record: TaskRecord, deleted: SignedManifest) -> None:
        if record.tombstone is not None:
            return
        if record.manifest is None:
            raise Conflict("the entry does not exist")
        condition = self.change.condition
        if isinstance(condition, IfVersion) and condition.version != record.version:
            raise Conflict("the record was modified concurrently")
        if deleted.dot != record.manifest.dot:
            raise Conflict("the entry has been replaced")


def _changes_only_dot(old: SignedManifest | None, new: SignedManifest | None) -> bool:
    """Return whether `new` is a repeat of `old` that raises none of its guarantees."""
    if old is None or new is None or new.dot == old.dot:
        return False
    return new.manifest.is_same_version(old.manifest) and old.manifest.outlasts(new.manifest)


def is_condition_met(condition: WriteCondition, old: Manifest | None, new: Manifest) -> bool:
    """Return whether `condition` allows writing `new` over the live manifest `old`."""
    match condition:
        case IfAbsentOrSame():
            return old is None or old.is_equivalent(new)
        case IfAbsent():
            return old is None
        case IfDigest(digest):
            return old is not None and old.digest == digest
        case IfVersion(version):
            return old is not None and old.generation == version
        case Unconditional():
            return True


def check_condition(condition: WriteCondition, live: SignedManifest | None, new: Manifest) -> bool:
    """Return whether publishing `new` over `live` would change anything.

    Raises `Conflict` if the condition does not hold.
    """
    old = None if live is None else live.manifest
    if not is_condition_met(condition, old, new):
        if old is None:
            raise Conflict("the entry does not exist")
        raise Conflict(f"the entry already exists with digest {old.digest}")
    if old is None or not old.is_equivalent(new):
        return True
    if isinstance(condition, IfAbsentOrSame):
        return False
    attributes = attrgetter("kind", "metadata", "executable", "private", "denied_bits", "mtime_ns")
    return attributes(old) != attributes(new)


def find_purgeable(acceptor: Acceptor, keys: Iterable[TaskId], cutoff_s: float) -> list[TaskId]:
    """Return those of `keys` that we own and that were deleted or expired before `cutoff_s`."""
    return [
        key
        for key in keys
        if get_replicas(acceptor.ring.members, key)[:1] == (acceptor.me,)
        and is_purgeable(acceptor.get_register(key), cutoff_s)
    ]


def is_purgeable(register: Register, cutoff_s: float) -> bool:
    """Return whether the task was deleted or expired before the Unix time `cutoff_s`."""
    if register.version >= cutoff_s * 1000:
        return False
    record = decode_record(register.value)
    return record is not None and record.get_live_manifest(cutoff_s) is None
