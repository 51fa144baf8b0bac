"""What nodes ask a holder of a task.

What a scheduler checks before it is drained.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from gossipcache.protocol.codec import Message
from gossipcache.protocol.manifest import Count, Digest, TaskIdBytes
from gossipcache.protocol.signing import Signed

NONCE_BYTES = 16


class DeleteCopyRequest(Message, frozen=True, kw_only=True, tag="drop_task"):
    """From the deleting node to each holder: drop this task.

    The holder checks both statements and the delete policy itself. Answered by `DeleteCopyResponse` when
    the copy is gone.
    """

    tombstone: Signed
    manifest: Signed


class DeleteCopyResponse(Message, frozen=True, kw_only=True, tag="task_dropped"):
    """The holder has no copy of the task."""


class ReplicateRequest(Message, frozen=True, kw_only=True, tag="keep_copy"):
    """From any node to one that should have a copy of a task: please keep one.

    The receiver checks the manifest, and asks the replicas whether it is valid. With `wait` it
    answers when its copy is complete, or after a second. The sender then asks again. Answered
    by `ReplicateResponse`.
    """

    manifest: Signed
    wait: bool
    is_wanted: bool = True
    """False for a push. Such a copy is only cache, so no last copy is evicted for it."""


class ReplicateResponse(Message, frozen=True, kw_only=True, tag="copy_state"):
    """The node has so much of the content, and fetches the rest. `is_complete`: all of it is
    durable."""

    done_bytes: Count
    is_complete: bool


class StorageProofRequest(Message, frozen=True, kw_only=True, tag="show_copy"):
    """From a holder that wants to drop its copy, to another one: show that you have all of this
    content. Answered by `StorageProofResponse`."""

    task_id: TaskIdBytes
    manifest_name: Digest
    nonce: Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    """Chooses 32 parts of 1 KiB. Part i begins at the 64-bit BLAKE2b of the nonce and the byte i,
    modulo the size of the content."""


class StorageProofResponse(Message, frozen=True, kw_only=True, tag="copy_shown"):
    """The BLAKE2b-256 of the nonce, the id of the sender, and the chosen parts of the content."""

    digest: Digest


class SuccessorRequest(Message, frozen=True, kw_only=True, tag="successor_request"):
    """From a draining scheduler to the others, to find one that will remain in the cluster."""


class SuccessorResponse(Message, frozen=True, kw_only=True, tag="successor_response"):
    """`is_staying`: the responder is on the ring with its records, and is not being drained."""

    is_staying: bool
