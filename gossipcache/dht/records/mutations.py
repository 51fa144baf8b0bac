"""The rules for publishing, renewing, deleting and replaying a task record.

The coordinating scheduler validates every write in `RecordMutation.apply`, so readers decode
records without verifying their signatures again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import lru_cache
from operator import attrgetter
from typing import Protocol

from msgspec.structs import replace

from gossipcache.dht.records.acceptor import Acceptor, decode_value, encode_value, get_replicas
from gossipcache.errors import (
    ClockSkew,
    Conflict,
    NotPermitted,
    StaleVersion,
    TaskNotFound,
    TimedOut,
)
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.codec import decode, decode_noncanonical
from gossipcache.protocol.manifest import (
    MAX_RENEWAL_BYTES,
    MAX_TOMBSTONE_BYTES,
    Manifest,
    Renewal,
    SignedManifest,
    SignedTombstone,
    Tombstone,
    apply_renewal,
    hash_manifest,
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
    RecordValue,
    Unconditional,
    WriteCondition,
)
from gossipcache.protocol.signing import Signed

MAX_CLOCK_SKEW_MS = 300_000
"""How far a publisher's clock may run ahead. If it lags by more than this, the record is given a
higher version than the manifest."""
TOMBSTONE_RETENTION_S = 30 * 24 * 3600.0
_DECODED_RECORD_CACHE_SIZE = 256
"""Enough for two full requests. Every write adds an entry of about 8 KB, and nothing invalidates
the entries of older versions."""


class WritePermissions(Protocol):
    """The part of `TrustStore` that authorizes writes."""

    def is_admitted(self, node: NodeId) -> bool: ...

    def is_trusted(self, node: NodeId) -> bool: ...

    def may_write(self, node: NodeId, cid: str, publisher: NodeId | None) -> bool: ...


def may_replay(
    permissions: WritePermissions,
    signed: SignedManifest,
    sender: NodeId,
    live: SignedManifest | None,
) -> bool:
    """Return whether a holder, `sender`, may make `signed` the current manifest instead of `live`.

    The signer's permissions apply. If the signer has lost them, or is no longer a member, its
    manifest may only fill a vacant name, under the sender's permissions.
    """
    cid, publisher = signed.manifest.cid, None if live is None else live.publisher
    if permissions.may_write(signed.publisher, cid, publisher):
        return True
    return live is None and permissions.may_write(sender, cid, None)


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


def decode_manifest(value: RecordValue) -> SignedManifest | None:
    """Decode a record's manifest and apply its renewal, if any."""
    return _decode_renewed(value.manifest, value.renewal)


def decode_live_manifest(value: RecordValue | None, now_s: float) -> SignedManifest | None:
    """Decode a record's manifest, or return None if the task is deleted or expired."""
    if value is None or value.tombstone is not None:
        return None
    found = decode_manifest(value)
    return None if found is None or found.manifest.is_expired(now_s) else found


@dataclass(frozen=True)
class TaskRecord:
    """A decoded record, holding either the task's manifest or its tombstone."""

    manifest: SignedManifest | None
    tombstone: SignedTombstone | None
    version: int
    history: tuple[RecordRevision, ...]
    previous: SignedManifest | None = None
    """The manifest that `manifest` replaced."""
    epoch: int = 0
    """The epoch in which the record was read or written, or 0 if it is provisional."""
    is_offered: bool = False
    """Whether this comes from a holder, so that no replica may have checked it."""

    @property
    def generation(self) -> int:
        """The generation of the current or deleted content."""
        if self.tombstone is not None:
            return self.tombstone.tombstone.generation
        return self.version if self.manifest is None else self.manifest.manifest.generation

    @property
    def deleted_version(self) -> int:
        """The version of the latest deletion in `history`, or 0."""
        return max((item.version for item in self.history if not item.digest), default=0)

    def get_live_manifest(self, now_s: float) -> SignedManifest | None:
        """Return the current manifest, unless the task is deleted or expired."""
        return _unless_expired(self.manifest, now_s)

    def get_live_previous(self, now_s: float) -> SignedManifest | None:
        """Return the previous manifest, unless it or the task is deleted or expired."""
        return self.get_live_manifest(now_s) and _unless_expired(self.previous, now_s)

    def has_revision(self, manifest: Manifest) -> bool:
        """Return whether the history shows `manifest`, or a later write of the same content."""
        is_deleted = self.tombstone is not None and self.tombstone.manifest.manifest == manifest
        return is_deleted or _has_revision(self.history, manifest)

    def get_generation(self, version: int) -> int:
        """Translate a version in `history` to the generation of its manifest.

        The two are usually equal. They differ for a renewal, and if the publisher's clock lagged.
        """
        return next((item.generation for item in self.history if item.version == version), version)


def is_unauthorized_offer(
    permissions: WritePermissions, record: TaskRecord, other: SignedManifest | None
) -> bool:
    """Return whether `record` is an offer whose signer may not replace the manifest `other`.

    A scheduler that lacks a record takes the name for vacant, so whoever knows better has to check.
    """
    if not record.is_offered or record.manifest is None or other is None:
        return False
    signer, publisher = record.manifest.publisher, other.publisher
    return signer != publisher and not permissions.may_write(signer, other.manifest.cid, publisher)


def _has_revision(history: Iterable[RecordRevision], manifest: Manifest) -> bool:
    return any(
        item.digest == manifest.digest and item.generation >= manifest.generation
        for item in history
    )


def _unless_expired(signed: SignedManifest | None, now_s: float) -> SignedManifest | None:
    return None if signed is None or signed.manifest.is_expired(now_s) else signed


def _decode_renewed(signed: Signed | None, renewal: Signed | None) -> SignedManifest | None:
    if signed is None:
        return None
    manifest = SignedManifest(signed, decode_noncanonical(signed.payload, Manifest))
    return manifest if renewal is None else apply_renewal(manifest, renewal)


@lru_cache(_DECODED_RECORD_CACHE_SIZE)
def decode_record(value: bytes) -> TaskRecord | None:
    """Decode a register value without verifying signatures. Return None if it is empty."""
    found = decode_value(Register(value=value))
    task = None if found is None else decode_manifest(found)
    if found is None or task is None:
        return None
    if found.tombstone is None:
        previous = _decode_renewed(found.previous, found.previous_renewal)
        return TaskRecord(task, None, found.version, found.history, previous)
    tombstone = decode(found.tombstone.payload, Tombstone, MAX_TOMBSTONE_BYTES)
    signed_tombstone = SignedTombstone(found.tombstone, task, tombstone)
    return TaskRecord(None, signed_tombstone, found.version, found.history)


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
    max_purged_version: int
    permissions: WritePermissions
    now_s: float = 0.0
    """The cluster time of the write. Set by `apply`."""
    last_version: int = 0
    """The version of the record before the write. Set by `apply`."""
    is_redundant: bool = False
    """Whether another write had already produced the desired state. Set by `apply`."""

    def apply(self, register: Register) -> Register | None:
        """Return the updated register, or None if no change is needed.

        Raises:
            Conflict: The write's precondition does not hold.
            TaskNotFound: A replayed manifest is older than a purged deletion.
            NotPermitted: The sender is not authorized.
            ClockSkew: The manifest's version is too far in the future.
            StaleVersion: The manifest must be signed again for a higher version.
            TimedOut: The history is too short to show whether an earlier attempt succeeded.
        """
        self.now_s = self.get_cluster_time()
        value, change = decode_value(register), self.change
        history = () if value is None else value.history
        self.last_version = max(register.version, 0 if value else self.max_purged_version)
        if any(entry.write_id == change.write_id for entry in history):
            return None
        if change.seen is None:
            change = self.change = replace(change, seen=register.version)
        elif len(history) == MAX_HISTORY_ENTRIES and change.seen < history[0].version:
            raise TimedOut("the write may or may not have succeeded: too many concurrent updates")
        changed = self._compute_new_value(value)
        self.is_redundant = changed is None
        if changed is None:
            return None
        digest, generation = "", 0
        written = None if changed.tombstone else self.manifest or decode_manifest(changed)
        if written is not None:
            digest, generation = written.manifest.digest, written.manifest.generation
        publisher = self.sender if self.manifest is None else self.manifest.publisher
        revision = RecordRevision(
            changed.version, int(self.now_s), publisher, digest, change.write_id, generation
        )
        changed = replace(changed, history=(*history, revision)[-MAX_HISTORY_ENTRIES:])
        return Register(version=changed.version, value=encode_value(changed))

    def _compute_new_value(self, value: RecordValue | None) -> RecordValue | None:
        """Return the record after the change, without its new history entry."""
        change, last = self.change, self.last_version
        version = max(last + 1, int(self.now_s * 1000))
        if change.tombstone is not None:
            return self._apply_tombstone(value, version)
        if change.renewal is not None and not change.is_replay:
            return self._apply_renewal(value, version)
        if self.manifest is None:
            raise NotPermitted("invalid record change: no manifest, renewal or tombstone")
        version = self.manifest.manifest.generation
        if change.is_replay:
            if not self._should_replay(value, self.manifest):
                return None
        elif not self._should_publish(value, self.manifest):
            return None
        elif version <= last:
            raise StaleVersion(f"record is already at version {last}")
        # Allow for `last`, so that a record at the maximum skew can still be overwritten.
        if version > max(last, self.now_s * 1000) + MAX_CLOCK_SKEW_MS:
            raise ClockSkew("the publisher's clock is ahead of the scheduler's")
        # Keep the version recent, because `find_missed_writes` only looks at recent ones.
        version = max(version, int(self.now_s * 1000) - MAX_CLOCK_SKEW_MS)
        # Keep the renewal, or the replayed task would revert to its original, shorter TTL.
        renewal = apply_permitted_renewal(self.permissions, self.manifest, change.renewal).renewal
        # A digest names only one content, so whatever it replaces was forged.
        previous = decode_live_manifest(value, self.now_s)
        if previous is not None and previous.manifest.is_content_addressed:
            previous = None
        return RecordValue(
            version=max(version, last + 1),
            manifest=change.manifest,
            renewal=renewal,
            previous=None if previous is None else previous.signed,
            previous_renewal=None if previous is None else previous.renewal,
        )

    def _may_change(self, node: NodeId, current: SignedManifest) -> bool:
        return self.permissions.may_write(node, current.manifest.cid, current.publisher)

    def _should_replay(self, value: RecordValue | None, signed: SignedManifest) -> bool:
        """Return whether a manifest that no quorum has confirmed has yet to be written.

        It may displace only its base, so that no write is lost without its publisher's knowledge.
        """
        manifest = signed.manifest
        known = None if value is None else decode_manifest(value)
        live = decode_live_manifest(value, self.now_s)
        is_permitted = may_replay(self.permissions, signed, self.sender, live)
        if value is None or known is None:
            if manifest.generation <= self.max_purged_version:
                raise TaskNotFound("the record may have been deleted and purged")
            if not is_permitted:
                raise NotPermitted("the publisher may not write this name")
            return True
        if self.permissions.is_trusted(self.sender) and self.change.disproves == known.hash:
            return True
        if _has_revision(value.history, manifest):
            return False
        is_newer = manifest.generation > known.manifest.generation
        is_base = manifest.base == hash_manifest(value.tombstone or known.signed)
        has_expired = live is None and value.tombstone is None
        is_same = live is not None and live.blob_id == signed.blob_id
        loses_nothing = has_expired or (is_same and manifest.outlasts(known.manifest))
        if is_permitted and (is_base or (is_newer and loses_nothing)):
            return True
        if is_same:
            return False
        raise Conflict("the entry has changed since the manifest was signed")

    def _should_publish(self, value: RecordValue | None, manifest: SignedManifest) -> bool:
        live = decode_live_manifest(value, self.now_s)
        is_change = check_condition(self.change.condition, live, manifest.manifest)
        if not (is_change or is_takeover(self.permissions, self.sender, live)):
            return False
        if manifest.publisher != self.sender:
            raise NotPermitted("the manifest was signed by another node")
        publisher = None if live is None else live.publisher
        if not self.permissions.may_write(self.sender, manifest.manifest.cid, publisher):
            raise NotPermitted("this node may not write this name")
        return True

    def _apply_renewal(self, value: RecordValue | None, version: int) -> RecordValue:
        current = decode_live_manifest(value, self.now_s)
        if value is None or current is None or self.change.renewal is None:
            raise Conflict("the entry was deleted or has expired")
        renewal = decode(self.change.renewal.payload, Renewal, MAX_RENEWAL_BYTES)
        if renewal.manifest_hash != current.hash:
            raise Conflict("the entry has been replaced")
        renewed = verify_renewal(current, self.change.renewal)
        if not self.permissions.may_write(self.sender, current.manifest.cid, None):
            raise NotPermitted("this node may not write this name")
        if not self._may_change(self.sender, current):
            if renewed.manifest != current.manifest:
                raise NotPermitted("another node has published this name")
            # A peer that reuses a layer needs only a new version, which keeps sweeps away.
            return replace(value, version=version)
        # A record holds a single renewal, so the new one must subsume the old.
        merged = renewed.manifest
        requested = renewal.expires_at, renewal.copies, renewal.retention
        if requested != (merged.expires_at, merged.copies, merged.retention):
            raise Conflict("the entry already has a longer TTL or more copies")
        return replace(value, version=version, renewal=renewed.renewal)

    def _apply_tombstone(self, value: RecordValue | None, version: int) -> RecordValue | None:
        if value is None or value.manifest is None or self.change.tombstone is None:
            raise Conflict("the entry does not exist")
        if value.tombstone is not None:
            return None
        condition = self.change.condition
        if isinstance(condition, IfVersion) and condition.version != value.version:
            raise Conflict("the record was modified concurrently")
        target_hash = decode(
            self.change.tombstone.payload, Tombstone, MAX_TOMBSTONE_BYTES
        ).manifest_hash
        known = decode_manifest(value)
        if known is not None and target_hash != known.hash:
            raise Conflict("the entry has been replaced")
        tombstone = verify_tombstone(self.change.tombstone, value.manifest, self.cluster_id)
        # A holder that restores a lost deletion sends another node's tombstone.
        writers = tombstone.signer, self.sender
        if not any(self._may_change(node, tombstone.manifest) for node in writers):
            raise NotPermitted("this node may not delete this entry")
        return RecordValue(version=version, manifest=value.manifest, tombstone=tombstone.signed)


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
    attributes = attrgetter("kind", "metadata", "executable")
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
    value = decode_value(register)
    is_known = value is not None and (value.manifest or value.tombstone) is not None
    return is_known and decode_live_manifest(value, cutoff_s) is None
