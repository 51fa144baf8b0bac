"""What a write does to the record of a task, and who may make it.

Schedulers check each write by `Write.apply`. Nodes trust what schedulers answer.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache

from msgspec.structs import replace

from gossipcache.dht.records.acceptor import Replica, encoded, replicas_of, value_of
from gossipcache.errors import ClockSkew, Conflict, NotPermitted, StaleVersion, TimedOut
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.codec import decode, encode_plain
from gossipcache.protocol.manifest import (
    MAX_MANIFEST_BYTES,
    MAX_RENEWAL_BYTES,
    MAX_TOMBSTONE_BYTES,
    Manifest,
    Renewal,
    SignedManifest,
    SignedTombstone,
    Tombstone,
    apply_renewal,
    verify_renewal,
    verify_tombstone,
)
from gossipcache.protocol.messages.paxos import Register
from gossipcache.protocol.messages.records import (
    MAX_HISTORY_ENTRIES,
    RecordChange,
    RecordRevision,
    RecordValue,
)

CLOCK_SKEW_MS = 300_000
"""How far ahead the clock of a publisher may be. If it is further behind, the record gets a later
version than the manifest."""
TOMBSTONE_S = 30 * 24 * 3600.0
_ENDLESS = b"expires_at" + encode_plain(None)
"""Stands in the manifest of a task that does not expire."""
MAX_COPIES_BY_OTHERS = 3
"""So many copies may a node ask for that did not publish the task."""


def manifest_of(value: RecordValue) -> SignedManifest | None:
    """The manifest with its renewal. A scheduler has checked the signatures."""
    if value.manifest is None:
        return None
    manifest = decode(value.manifest.payload, Manifest, MAX_MANIFEST_BYTES)
    signed = SignedManifest(value.manifest, manifest)
    return signed if value.renewal is None else apply_renewal(signed, value.renewal)


def live_manifest(value: RecordValue | None, now_s: float) -> SignedManifest | None:
    """The manifest, if the task was not deleted and has not expired."""
    if value is None or value.tombstone is not None:
        return None
    found = manifest_of(value)
    return None if found is None or found.manifest.is_expired(now_s) else found


@dataclass(frozen=True)
class TaskRecord:
    """What the schedulers say of a task: its manifest, or its tombstone."""

    manifest: SignedManifest | None
    tombstone: SignedTombstone | None
    version: int
    history: tuple[RecordRevision, ...]

    @property
    def generation(self) -> int:
        """The version of the content, or of the deleted content. Holders compare it with theirs."""
        if self.tombstone is not None:
            return self.tombstone.tombstone.generation
        return self.version if self.manifest is None else self.manifest.manifest.generation


@lru_cache(maxsize=8192)
def record_of(value: bytes) -> TaskRecord | None:
    """The record in a register's value, None if there is none. A scheduler has checked the
    signatures."""
    found = value_of(Register(value=value))
    task = None if found is None else manifest_of(found)
    if found is None or task is None:
        return None
    if found.tombstone is None:
        return TaskRecord(task, None, found.version, found.history)
    tombstone = decode(found.tombstone.payload, Tombstone, MAX_TOMBSTONE_BYTES)
    dead = SignedTombstone(found.tombstone, task, tombstone)
    return TaskRecord(None, dead, found.version, found.history)


@dataclass
class Write:
    """A change of one record, as its scheduler carries it out."""

    change: RecordChange
    manifest: SignedManifest | None
    """The manifest in `change`, checked."""
    sender: NodeId
    cluster_id: bytes
    wall_s: Callable[[], float]
    """The clock of the schedulers, in seconds since 1970. They tell it while they are asked for the
    record, so it is read after that."""
    forgotten: int
    """The highest version that the schedulers have forgotten."""
    may_write: Callable[[NodeId, NodeId], bool]
    """Whether the first node may replace or delete what the second one published."""
    is_trusted: bool = False
    """Whether a scheduler sent the change."""
    now_s: float = 0.0
    """Set by `apply`: the time."""
    last_version: int = 0
    """Set by `apply`: the version of the record before this write."""
    is_present: bool = False
    """Set by `apply`: the record is as wanted because of another write."""

    def apply(self, register: Register) -> Register | None:
        """The new register, None if the record already is as wanted.

        Raises `Conflict`, `NotPermitted`, `ClockSkew`, `StaleVersion` if the manifest must be signed
        for a later version, and `TimedOut` if it is not known whether an earlier try succeeded.
        """
        self.now_s = self.wall_s()
        value, change = value_of(register), self.change
        history = () if value is None else value.history
        self.last_version = max(register.version, 0 if value else self.forgotten)
        if any(one.write_id == change.write_id for one in history):
            return None
        if change.seen is None:
            change = self.change = replace(change, seen=register.version)
        elif len(history) == MAX_HISTORY_ENTRIES and change.seen < history[0].version:
            raise TimedOut("the record was changed too often to know whether a write succeeded")
        changed = self._changed(value)
        self.is_present = changed is None
        if changed is None:
            return None
        digest, publisher = "", self.sender
        if self.manifest is not None:
            digest, publisher = self.manifest.manifest.digest, self.manifest.publisher
        elif changed.tombstone is None and (renewed := manifest_of(changed)) is not None:
            digest = renewed.manifest.digest
        revision = RecordRevision(
            changed.version, int(self.now_s), publisher, digest, change.write_id
        )
        changed = replace(changed, history=(*history, revision)[-MAX_HISTORY_ENTRIES:])
        return Register(version=changed.version, value=encoded(changed))

    def _changed(self, value: RecordValue | None) -> RecordValue | None:
        """The record after the change, without the new line of its history."""
        change, last = self.change, self.last_version
        version = max(last + 1, int(self.now_s * 1000))
        if change.tombstone is not None:
            return self._deleted(value, version)
        if change.renewal is not None and not change.is_restore:
            return self._renewed(value, version)
        if self.manifest is None:
            raise NotPermitted("a change without content")
        version = self.manifest.manifest.generation
        if change.is_restore:
            if not self._may_restore(value, self.manifest):
                return None
        elif not self._may_publish(value, self.manifest):
            return None
        elif version <= last:
            raise StaleVersion(f"the record has version {last} already")
        # The next version must always be free, also after the highest that the clock allows.
        if version > max(last, self.now_s * 1000) + CLOCK_SKEW_MS:
            raise ClockSkew("the clock of the publisher is ahead of the scheduler's")
        if not change.is_restore:
            # A scheduler that was down looks for the latest versions only (`find_missed`).
            version = max(version, int(self.now_s * 1000) - CLOCK_SKEW_MS)
        renewal = None
        if change.renewal is not None:
            # Without its renewal, a restored task would fall back to its first, shorter life.
            renewed = verify_renewal(self.manifest, change.renewal)
            if self._may_request_copies(change.renewal.signer, self.manifest, renewed):
                renewal = change.renewal
        return RecordValue(
            version=max(version, last + 1), manifest=change.manifest, renewal=renewal
        )

    def _may_request_copies(
        self, node: NodeId, current: SignedManifest, renewed: SignedManifest
    ) -> bool:
        limit = max(current.manifest.copies, MAX_COPIES_BY_OTHERS)
        return renewed.manifest.copies <= limit or self.may_write(node, current.publisher)

    def _may_restore(self, value: RecordValue | None, mine: SignedManifest) -> bool:
        """Whether the manifest takes its place again: there is no record, or one from an old disk,
        which names or deletes earlier content. Or what stands there is false."""
        generation = mine.manifest.generation
        known = None if value is None else manifest_of(value)
        if value is not None and known is not None:
            if generation <= known.manifest.generation:
                return False
            is_own = mine.publisher == known.publisher
            is_false = self.is_trusted and self.change.disproves == known.hash
            if not (value.tombstone is not None or is_own or is_false):
                return False
        if generation <= self.forgotten:
            raise Conflict("the record may have been deleted and forgotten")
        return True

    def _may_publish(self, value: RecordValue | None, mine: SignedManifest) -> bool:
        """Whether the manifest takes its place now. False if the same content stands there."""
        condition, live = self.change.condition, live_manifest(value, self.now_s)
        if live is None:
            if condition not in ("", "none", "any"):
                raise Conflict(f"no content stands here, and not {condition}")
            return True
        found = live.manifest.digest
        if condition == "none" or (condition not in ("", "any") and found != condition):
            raise Conflict(f"other content stands here: {found}")
        if found == mine.manifest.digest:
            return False
        if not condition:
            raise Conflict(f"other content stands here: {found}")
        if not self.may_write(mine.publisher, live.publisher):
            raise NotPermitted("only its publisher may replace this content")
        return True

    def _renewed(self, value: RecordValue | None, version: int) -> RecordValue:
        standing = live_manifest(value, self.now_s)
        if value is None or standing is None or self.change.renewal is None:
            raise Conflict("the task was deleted or has expired")
        renewal = decode(self.change.renewal.payload, Renewal, MAX_RENEWAL_BYTES)
        if renewal.manifest_name != standing.hash:
            raise Conflict("the task was replaced by now")
        renewed = verify_renewal(standing, self.change.renewal)
        if not self._may_request_copies(self.sender, standing, renewed):
            raise NotPermitted(
                f"only its publisher may ask for more than {MAX_COPIES_BY_OTHERS} copies of it"
            )
        if renewed.manifest.needed_by != renewal.needed_by:
            raise Conflict("more tasks need this content by now")  # The renewal would forget them.
        # A record holds one renewal, so the new one must include all that the last one granted.
        merged = renewed.manifest
        if (renewal.expires_at, renewal.copies) != (merged.expires_at, merged.copies):
            raise Conflict("cannot renew the task: it already has a longer life or more copies")
        return replace(value, version=version, renewal=renewed.renewal)

    def _deleted(self, value: RecordValue | None, version: int) -> RecordValue | None:
        if value is None or value.manifest is None or self.change.tombstone is None:
            raise Conflict("there is no such task")
        if value.tombstone is not None:
            return None
        if self.change.condition not in ("", str(value.version)):
            raise Conflict("the record has changed by now")
        named = decode(self.change.tombstone.payload, Tombstone, MAX_TOMBSTONE_BYTES).manifest_name
        if (known := manifest_of(value)) is not None and named != known.hash:
            raise Conflict("the task was replaced by now")
        tombstone = verify_tombstone(self.change.tombstone, value.manifest, self.cluster_id)
        if not self.may_write(tombstone.signer, tombstone.manifest.publisher):
            raise NotPermitted("only its publisher may delete this task")
        return RecordValue(version=version, manifest=value.manifest, tombstone=tombstone.signed)


def policy_number(change: RecordChange) -> int:
    """The number of the charter that the sender of a deletion knew."""
    if change.tombstone is None:
        return 0
    return decode(change.tombstone.payload, Tombstone, MAX_TOMBSTONE_BYTES).policy_number


def due(replica: Replica, before_s: float) -> list[TaskId]:
    """The records whose owner this scheduler is, and whose tasks were deleted or had expired before
    this time (seconds since 1970)."""
    members = replica.ring.members
    return [
        key
        for key, register in replica.registers.items()
        if register.version < before_s * 1000  # This line and the next one save decoding.
        and (b"tombstone" in register.value or _ENDLESS not in register.value)
        and replicas_of(members, key)[:1] == (replica.me,)
        and was_over(register, before_s)
    ]


def was_over(register: Register, before_s: float) -> bool:
    """Whether the task was deleted or had expired before this time (seconds since 1970)."""
    if register.version >= before_s * 1000:
        return False
    value = value_of(register)
    is_known = value is not None and (value.manifest or value.tombstone) is not None
    return is_known and live_manifest(value, before_s) is None
