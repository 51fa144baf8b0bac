"""Creating, verifying and deleting copies of a task, and draining a scheduler."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from gossipcache.protocol.codec import Message
from gossipcache.protocol.manifest import Count, Digest, TaskIdBytes
from gossipcache.protocol.signing import Signed

NONCE_BYTES = 16


class DeleteCopyRequest(Message, frozen=True, kw_only=True, tag="drop_task"):
    """A request that a holder delete its copy, sent by the node that deleted the task.

    The holder verifies both statements and checks the write policy itself. It responds once the
    copy has been removed.
    """

    tombstone: Signed
    manifest: Signed


class DeleteCopyResponse(Message, frozen=True, kw_only=True, tag="task_dropped"):
    """Confirmation that the responder no longer has a copy."""


class ReplicateRequest(Message, frozen=True, kw_only=True, tag="keep_copy"):
    """A request that the receiver download and keep a copy of a task.

    The receiver verifies the manifest and asks the replicas whether the manifest is current. If
    `wait` is true, the receiver responds when the copy is complete or after one second, and the
    sender polls by repeating the request.
    """

    manifest: Signed
    wait: bool
    is_wanted: bool = True
    """False for a push, which only warms the cache and must not evict the last copy of a task."""


class ReplicateResponse(Message, frozen=True, kw_only=True, tag="copy_state"):
    """The progress of the copy. `is_complete` means that the whole task is durably stored."""

    done_bytes: Count
    is_complete: bool


class StorageProofRequest(Message, frozen=True, kw_only=True, tag="show_copy"):
    """A challenge to prove possession of a task, sent by a holder before it evicts its own copy."""

    task_id: TaskIdBytes
    manifest_name: Digest
    nonce: Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    """Selects 32 samples of 1 KiB. Sample `i` starts at the 64-bit BLAKE2b digest of the nonce and
    the byte `i`, modulo the content size."""


class StorageProofResponse(Message, frozen=True, kw_only=True, tag="copy_shown"):
    """The BLAKE2b-256 digest of the nonce, the responder's node ID and the selected samples."""

    digest: Digest


class SuccessorRequest(Message, frozen=True, kw_only=True, tag="successor_request"):
    """A draining scheduler's request to check whether the receiver will remain in the cluster."""


class SuccessorResponse(Message, frozen=True, kw_only=True, tag="successor_response"):
    """Whether the responder is on the ring, holds its records and is not being drained."""

    is_staying: bool
