"""The decoded form of a task's record.

The coordinating scheduler validates every write, so a record is decoded without verifying its
signatures again.
"""

from dataclasses import dataclass, replace
from functools import lru_cache

from gossipcache.protocol.codec import decode_noncanonical, encode_unchecked
from gossipcache.protocol.manifest import (
    SignedManifest,
    SignedTombstone,
    decode_manifest,
    decode_tombstone,
)
from gossipcache.protocol.messages.records import RecordRevision, RecordValue
from gossipcache.protocol.versions import Dot, covers, join_contexts

_DECODED_RECORD_CACHE_SIZE = 256
"""Enough for two full requests. Every write adds an entry of about 8 KB, and nothing invalidates
the entries of older versions."""


@dataclass(frozen=True)
class TaskRecord:
    """A decoded record, holding either the task's manifest, its *head*, or its tombstone."""

    manifest: SignedManifest | None
    tombstone: SignedTombstone | None
    version: int
    history: tuple[RecordRevision, ...]
    previous: SignedManifest | None = None
    """The version before `manifest`."""
    replaced: tuple[Dot, ...] = ()
    """The writes that were replaced, deleted or moved to a conflict copy. They never return."""
    epoch: int = 0
    """The epoch in which the record was read or written, or 0 if it is provisional."""
    is_offered: bool = False
    """Whether this comes from a holder, so that no replica may have checked it."""

    @property
    def last_manifest(self) -> SignedManifest:
        """The head, or else the manifest that the tombstone has deleted."""
        last = self.manifest if self.tombstone is None else self.tombstone.manifest
        assert last is not None
        return last

    @property
    def known_writes(self) -> tuple[Dot, ...]:
        """The head and all that it has replaced, which is the context of the next write."""
        head = () if self.manifest is None else (self.manifest.dot,)
        return join_contexts(self.replaced, head)

    @property
    def deleted_version(self) -> int:
        """The version of the latest deletion in `history`, or 0."""
        return max((item.version for item in self.history if not item.digest), default=0)

    def has_seen(self, signed: SignedManifest) -> bool:
        """Return whether `signed` is the head, or has been replaced."""
        return covers(self.known_writes, signed.dot)

    def is_expired(self, now_s: float) -> bool:
        """Return whether there is a head, and it has expired."""
        return self.manifest is not None and self.manifest.manifest.is_expired(now_s)

    def get_live_manifest(self, now_s: float) -> SignedManifest | None:
        """Return the current manifest, unless the task is deleted or expired."""
        return _unless_expired(self.manifest, now_s)

    def get_live_previous(self, now_s: float) -> SignedManifest | None:
        """Return the previous manifest, unless it or the task is deleted or expired."""
        return self.get_live_manifest(now_s) and _unless_expired(self.previous, now_s)

    def get_generation(self, version: int) -> int:
        """Translate this version, or one in `history`, to the generation of its manifest.

        The two are usually equal. They differ for a renewal, a repeat and a replay.
        """
        if version == self.version and self.manifest is not None:
            return self.manifest.manifest.generation
        return next((item.generation for item in self.history if item.version == version), version)

    def get_version(self, signed: SignedManifest) -> int:
        """Return the latest version in `history` that has this manifest."""
        generation = signed.manifest.generation
        versions = (item.version for item in self.history if item.generation == generation)
        return max(versions, default=generation)


NO_RECORD = TaskRecord(None, None, 0, ())
"""The record of a task that does not exist."""


def _unless_expired(signed: SignedManifest | None, now_s: float) -> SignedManifest | None:
    return None if signed is None or signed.manifest.is_expired(now_s) else signed


@lru_cache(_DECODED_RECORD_CACHE_SIZE)
def decode_record(encoded: bytes) -> TaskRecord | None:
    """Decode the value of a register, or return None if it is empty."""
    if not encoded:
        return None
    value = decode_noncanonical(encoded, RecordValue)
    head = decode_manifest(value.manifest, value.renewal)
    if value.tombstone is not None:
        tombstone = decode_tombstone(value.tombstone, head)
        return TaskRecord(None, tombstone, value.version, value.history, None, value.replaced)
    previous = None
    if value.previous is not None:
        previous = decode_manifest(value.previous, value.previous_renewal)
    return TaskRecord(head, None, value.version, value.history, previous, value.replaced)


def decode_record_in_epoch(
    encoded: bytes, epoch: int, is_offered: bool = False
) -> TaskRecord | None:
    """Decode a record like `decode_record`, and note where it comes from."""
    record = decode_record(encoded)
    return record and replace(record, epoch=epoch, is_offered=is_offered)


def encode_record(record: TaskRecord) -> bytes:
    """Encode a record that has a manifest or a tombstone, and a pruned `replaced`."""
    head, tombstone, previous = record.last_manifest, record.tombstone, record.previous
    value = RecordValue(
        version=record.version,
        manifest=head.signed,
        renewal=head.renewal,
        tombstone=None if tombstone is None else tombstone.signed,
        previous=None if previous is None else previous.signed,
        previous_renewal=None if previous is None else previous.renewal,
        history=record.history,
        replaced=record.replaced,
    )
    return encode_unchecked(value)
