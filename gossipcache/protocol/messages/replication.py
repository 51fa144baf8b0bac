"""Creating, verifying and reconciling copies of tasks, and draining a scheduler."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from gossipcache.protocol.codec import CompactRecord, Message
from gossipcache.protocol.manifest import Count, Digest, TaskIdBytes
from gossipcache.protocol.messages.records import MAX_TASKS_PER_MESSAGE, ErrorCode, TaskIdBatch
from gossipcache.protocol.signing import Signed

NONCE_BYTES = 16


MAX_FAILURE_MESSAGE_CHARS = 100

ReplicationMode = Literal["copy", "push", "pending", "link"]
"""Why a node is asked to keep a reference.

copy     The record names the blob and wants another copy.
push     The same, but only to warm the cache, so no last copy is evicted for it.
pending  The sender signed the manifest and is about to publish it. It is the only source.
link     Like `pending`, but for a blob that the receiver already has. Nothing is downloaded.
"""


class ReconcileRequest(Message, frozen=True, kw_only=True, tag="reconcile"):
    """A notice that the sender has changed the records of some tasks.

    The receiver reads the records itself, so the sender need not be trusted.
    """

    task_ids: TaskIdBatch
    ends_publish: bool = False
    """Whether the references that the sender requested for these tasks stop being pending."""


class ReconcileResponse(Message, frozen=True, kw_only=True, tag="reconciled"):
    """Confirmation that the responder's references reflect the records."""


class ReplicateRequest(Message, frozen=True, kw_only=True, tag="replicate"):
    """A request that the receiver keep a complete copy of some tasks.

    If `wait` is true, the receiver responds when the copies are complete or after one second, and
    the sender polls by repeating the request. A pending reference expires 60 s after the last one.
    """

    manifests: Annotated[tuple[Signed, ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)]
    mode: ReplicationMode
    wait: bool


class CopyProgress(CompactRecord, frozen=True):
    """The state of one requested copy. `is_complete` means that it is durably stored."""

    done_bytes: Count
    is_complete: bool
    code: ErrorCode = ""
    message: Annotated[str, Meta(max_length=MAX_FAILURE_MESSAGE_CHARS)] = ""


class ReplicateResponse(Message, frozen=True, kw_only=True, tag="replicated"):
    """The state of each copy, in request order."""

    copies: Annotated[tuple[CopyProgress, ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)]


class StorageProofRequest(Message, frozen=True, kw_only=True, tag="prove_storage"):
    """A challenge to prove possession of some tasks, sent before the sender evicts its copies."""

    tasks: Annotated[tuple[tuple[TaskIdBytes, Digest], ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)]
    """Each task id, with the hash of the manifest that must be current on the receiver."""
    nonce: Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    """Selects 32 samples of 1 KiB from each blob, unless it is small enough to be hashed whole.

    Sample `i` starts at the 64-bit BLAKE2b digest of the nonce and the byte `i`, modulo the size.
    """


class StorageProofResponse(Message, frozen=True, kw_only=True, tag="storage_proved"):
    """For each task, the BLAKE2b-256 digest of the nonce, the responder's id and the samples."""

    digests: Annotated[tuple[Digest | None, ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)]


class ConflictCopyRequest(Message, frozen=True, kw_only=True, tag="copy_conflict"):
    """A holder's request to a scheduler to publish a manifest under its conflict tag.

    It is sent if the replay was refused, and the holder may not write the name itself.
    """

    manifest: Signed
    renewal: Signed | None


class ConflictCopyResponse(Message, frozen=True, kw_only=True, tag="conflict_copied"):
    """An acknowledgement of a `ConflictCopyRequest`. The holder may release its reference."""
