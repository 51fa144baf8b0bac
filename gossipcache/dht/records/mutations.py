"""What a write does to the record of a task, and who may make it.

Schedulers check each write by `RecordMutation.apply`. Nodes trust what schedulers answer.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache

from msgspec.structs import replace

from gossipcache.dht.records.acceptor import Acceptor, decode_value, encode_value, get_replicas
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

MAX_CLOCK_SKEW_MS = 300_000
"""How far ahead the clock of a publisher may be. If it is further behind, the record gets a later
version than the manifest."""
TOMBSTONE_RETENTION_S = 30 * 24 * 3600.0
_NO_EXPIRY_MARKER = b"expires_at" + encode_plain(None)
"""Stands in the manifest of a task that does not expire."""
MAX_COPIES_BY_NON_PUBLISHER = 3
"""So many copies may a node ask for that did not publish the task."""


def decode_manifest(value: RecordValue) -> SignedManifest | None:
    """The manifest with its renewal. A scheduler has checked the signatures."""
    if value.manifest is None:
        return None
    manifest = decode(value.manifest.payload, Manifest, MAX_MANIFEST_BYTES)
    signed = SignedManifest(value.manifest, manifest)
    return signed if value.renewal is None else apply_renewal(signed, value.renewal)


def decode_live_manifest(value: RecordValue | None, now_s: float) -> SignedManifest | None:
    """The manifest, if the task was not deleted and has not expired."""
    if value is None or value.tombstone is not None:
        return None
    found = decode_manifest(value)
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
def decode_record(value: bytes) -> TaskRecord | None:
    """The record in a register's value, None if there is none. A scheduler has checked the
    signatures."""
    found = decode_value(Register(value=value))
    task = None if found is None else decode_manifest(found)
    if found is None or task is None:
        return None
    if found.tombstone is None:
        return TaskRecord(task, None, found.version, found.history)
    tombstone = decode(found.tombstone.payload, Tombstone, MAX_TOMBSTONE_BYTES)
    signed_tombstone = SignedTombstone(found.tombstone, task, tombstone)
    return TaskRecord(None, signed_tombstone, found.version, found.history)


@dataclass
class RecordMutation:
    """A change of one record, as its scheduler carries it out."""

    change: RecordChange
    manifest: SignedManifest | None
    """The manifest in `change`, checked."""
    sender: NodeId
    cluster_id: bytes
    get_cluster_time: Callable[[], float]
    """The clock of the schedulers, in seconds since 1970. They tell it while they are asked for the
    record, so it is read after that."""
    max_purged_version: int
    """The highest version that the schedulers have forgotten."""
    may_write: Callable[[NodeId, NodeId], bool]
    """Whether the first node may replace or delete what the second one published."""
    is_trusted: bool = False
    """Whether a scheduler sent the change."""
    now_s: float = 0.0
    """Set by `apply`: the time."""
    last_version: int = 0
    """Set by `apply`: the version of the record before this write."""
    is_redundant: bool = False
    """Set by `apply`: the record is as wanted because of another write."""

    def apply(self, register: Register) -> Register | None:
        """The new register, None if the record already is as wanted.

        Raises `Conflict`, `NotPermitted`, `ClockSkew`, `StaleVersion` if the manifest must be signed
        for a later version, and `TimedOut` if it is not known whether an earlier try succeeded.
        """
        self.now_s = self.get_cluster_time()
        value, change = decode_value(register), self.change
        history = () if value is None else value.history
        self.last_version = max(register.version, 0 if value else self.max_purged_version)
        if any(one.write_id == change.write_id for one in history):
            return None
        if change.seen is None:
            change = self.change = replace(change, seen=register.version)
        elif len(history) == MAX_HISTORY_ENTRIES and change.seen < history[0].version:
            raise TimedOut("the record was changed too often to know whether a write succeeded")
        changed = self._compute_value(value)
        self.is_redundant = changed is None
        if changed is None:
            return None
        digest, publisher = "", self.sender
        if self.manifest is not None:
            digest, publisher = self.manifest.manifest.digest, self.manifest.publisher
        elif changed.tombstone is None and (renewed := decode_manifest(changed)) is not None:
            digest = renewed.manifest.digest
        revision = RecordRevision(
            changed.version, int(self.now_s), publisher, digest, change.write_id
        )
        changed = replace(changed, history=(*history, revision)[-MAX_HISTORY_ENTRIES:])
        return Register(version=changed.version, value=encode_value(changed))

    def _compute_value(self, value: RecordValue | None) -> RecordValue | None:
        """The record after the change, without the new line of its history."""
        change, last = self.change, self.last_version
        version = max(last + 1, int(self.now_s * 1000))
        if change.tombstone is not None:
            return self._apply_tombstone(value, version)
        if change.renewal is not None and not change.is_restore:
            return self._apply_renewal(value, version)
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
        if version > max(last, self.now_s * 1000) + MAX_CLOCK_SKEW_MS:
            raise ClockSkew("the clock of the publisher is ahead of the scheduler's")
        if not change.is_restore:
            # A scheduler that was down looks for the latest versions only (`find_missed_writes`).
            version = max(version, int(self.now_s * 1000) - MAX_CLOCK_SKEW_MS)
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
        limit = max(current.manifest.copies, MAX_COPIES_BY_NON_PUBLISHER)
        return renewed.manifest.copies <= limit or self.may_write(node, current.publisher)

    def _may_restore(self, value: RecordValue | None, manifest: SignedManifest) -> bool:
        """Whether the manifest takes its place again: there is no record, or one from an old disk,
        which names or deletes earlier content. Or what stands there is false."""
        generation = manifest.manifest.generation
        known = None if value is None else decode_manifest(value)
        if value is not None and known is not None:
            if generation <= known.manifest.generation:
                return False
            is_own = manifest.publisher == known.publisher
            is_forged = self.is_trusted and self.change.disproves == known.hash
            if not (value.tombstone is not None or is_own or is_forged):
                return False
        if generation <= self.max_purged_version:
            raise Conflict("the record may have been deleted and forgotten")
        return True

    def _may_publish(self, value: RecordValue | None, manifest: SignedManifest) -> bool:
        """Whether the manifest takes its place now. False if the same content stands there."""
        condition, live = self.change.condition, decode_live_manifest(value, self.now_s)
        if live is None:
            if condition not in ("", "none", "any"):
                raise Conflict(f"no content stands here, and not {condition}")
            return True
        live_digest = live.manifest.digest
        if condition == "none" or (condition not in ("", "any") and live_digest != condition):
            raise Conflict(f"other content stands here: {live_digest}")
        if live_digest == manifest.manifest.digest:
            return False
        if not condition:
            raise Conflict(f"other content stands here: {live_digest}")
        if not self.may_write(manifest.publisher, live.publisher):
            raise NotPermitted("only its publisher may replace this content")
        return True

    def _apply_renewal(self, value: RecordValue | None, version: int) -> RecordValue:
        current = decode_live_manifest(value, self.now_s)
        if value is None or current is None or self.change.renewal is None:
            raise Conflict("the task was deleted or has expired")
        renewal = decode(self.change.renewal.payload, Renewal, MAX_RENEWAL_BYTES)
        if renewal.manifest_name != current.hash:
            raise Conflict("the task was replaced by now")
        renewed = verify_renewal(current, self.change.renewal)
        if not self._may_request_copies(self.sender, current, renewed):
            raise NotPermitted(
                f"only its publisher may ask for more than {MAX_COPIES_BY_NON_PUBLISHER} copies of it"
            )
        if renewed.manifest.needed_by != renewal.needed_by:
            raise Conflict("more tasks need this content by now")  # The renewal would forget them.
        # A record holds one renewal, so the new one must include all that the last one granted.
        merged = renewed.manifest
        if (renewal.expires_at, renewal.copies) != (merged.expires_at, merged.copies):
            raise Conflict("cannot renew the task: it already has a longer life or more copies")
        return replace(value, version=version, renewal=renewed.renewal)

    def _apply_tombstone(self, value: RecordValue | None, version: int) -> RecordValue | None:
        if value is None or value.manifest is None or self.change.tombstone is None:
            raise Conflict("there is no such task")
        if value.tombstone is not None:
            return None
        if self.change.condition not in ("", str(value.version)):
            raise Conflict("the record has changed by now")
        target_hash = decode(
            self.change.tombstone.payload, Tombstone, MAX_TOMBSTONE_BYTES
        ).manifest_name
        if (known := decode_manifest(value)) is not None and target_hash != known.hash:
            raise Conflict("the task was replaced by now")
        tombstone = verify_tombstone(self.change.tombstone, value.manifest, self.cluster_id)
        if not self.may_write(tombstone.signer, tombstone.manifest.publisher):
            raise NotPermitted("only its publisher may delete this task")
        return RecordValue(version=version, manifest=value.manifest, tombstone=tombstone.signed)


def get_required_policy_number(change: RecordChange) -> int:
    """The number of the charter that the sender of a deletion knew."""
    if change.tombstone is None:
        return 0
    return decode(change.tombstone.payload, Tombstone, MAX_TOMBSTONE_BYTES).policy_number


def find_purgeable(acceptor: Acceptor, cutoff_s: float) -> list[TaskId]:
    """The records whose owner this scheduler is, and whose tasks were deleted or had expired before
    this time (seconds since 1970)."""
    members = acceptor.ring.members
    return [
        key
        for key, register in acceptor.registers.items()
        if register.version < cutoff_s * 1000  # This line and the next one save decoding.
        and (b"tombstone" in register.value or _NO_EXPIRY_MARKER not in register.value)
        and get_replicas(members, key)[:1] == (acceptor.me,)
        and is_purgeable(register, cutoff_s)
    ]


def is_purgeable(register: Register, cutoff_s: float) -> bool:
    """Whether the task was deleted or had expired before this time (seconds since 1970)."""
    if register.version >= cutoff_s * 1000:
        return False
    value = decode_value(register)
    is_known = value is not None and (value.manifest or value.tombstone) is not None
    return is_known and decode_live_manifest(value, cutoff_s) is None
