"""What happens in the cluster now, and what happened last.

        any node                           each scheduler
        ListTransfers             ->
                                  <-       TransfersListed
        ListChanges               ->
                                  <-       ChangesListed

A scheduler tells what it knows, and the asker puts the answers together.

What replicas know about a task that cannot be had, or whose copies are to be deleted.

Only messages to users depend on these answers.

What a node asks other members about itself: whether its clock is right, and whether they can
reach it. This is for `gossipcache doctor` and for warnings only.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from gossipcache.model.ids import MAX_CID_BYTES, MAX_TAG_BYTES
from gossipcache.protocol.codec import CompactRecord, Message
from gossipcache.protocol.manifest import Count, NodeIdBytes, TaskIdBytes
from gossipcache.protocol.messages.records import MAX_HISTORY_ENTRIES, RecordRevision, TaskName
from gossipcache.protocol.messages.schedule import ParentIds

MAX_LISTED_TRANSFERS = 500
MAX_CHANGED_TASKS = 100
"""Most tasks in one answer."""


class ListTransfersRequest(Message, frozen=True, kw_only=True, tag="list_transfers"):
    """Which downloads have a session with you? Answered by `ListTransfersResponse`."""


class RunningTransfer(CompactRecord, frozen=True):
    """The download of one task by one node."""

    name: TaskName
    size: Count
    node: NodeIdBytes
    parents: ParentIds
    """The nodes that should give pieces to it now."""
    pieces: Count
    """How many pieces it has."""
    piece_count: Count


class ListTransfersResponse(Message, frozen=True, kw_only=True, tag="transfers_listed"):
    """Some downloads, if there are many."""

    transfers: Annotated[tuple[RunningTransfer, ...], Meta(max_length=MAX_LISTED_TRANSFERS)]


class ListChangesRequest(Message, frozen=True, kw_only=True, tag="list_changes"):
    """Which records have changed last? Answered by `ListChangesResponse`."""


class ChangedTask(CompactRecord, frozen=True):
    """The last versions of a task, the present one last."""

    name: TaskName
    history: Annotated[tuple[RecordRevision, ...], Meta(max_length=MAX_HISTORY_ENTRIES)]


class ListChangesResponse(Message, frozen=True, kw_only=True, tag="changes_listed"):
    """The tasks that have changed last, the latest first."""

    tasks: Annotated[tuple[ChangedTask, ...], Meta(max_length=MAX_CHANGED_TASKS)]


MAX_TAGS = 8
MAX_OFFLINE_COPIES = 8

Tag = Annotated[str, Meta(max_length=MAX_TAG_BYTES)]


class AvailabilityRequest(Message, frozen=True, kw_only=True, tag="ask_cause"):
    """Any node, to a replica: what do you know of a task that I cannot get, or want to delete?"""

    task_id: TaskIdBytes
    cid: Annotated[str, Meta(max_length=MAX_CID_BYTES)]


class OfflineCopy(CompactRecord, frozen=True):
    """An offline node that had all pieces, as far as the replica knows."""

    node_id: NodeIdBytes
    name: Annotated[str, Meta(max_length=64)]
    address: Annotated[str, Meta(max_length=300)]
    offline_ms: Count
    """For how long it has been offline."""


class AvailabilityResponse(Message, frozen=True, kw_only=True, tag="known_cause"):
    """Replica: what it knows about the task."""

    tags: Annotated[tuple[Tag, ...], Meta(max_length=MAX_TAGS)] = ()
    """Tags of live tasks with the same cid. The empty text stands for no tag."""
    expired_at: Count = 0
    """When the task expired, in seconds since 1970. 0: it did not expire."""
    offline: Annotated[tuple[OfflineCopy, ...], Meta(max_length=MAX_OFFLINE_COPIES)] = ()


NONCE_BYTES = 16

Nonce = Annotated[bytes, Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]


class ClockRequest(Message, frozen=True, kw_only=True, tag="ask_clock"):
    """Any node, to any other: what time is it? Answered by `ClockResponse` at once."""


class ClockResponse(Message, frozen=True, kw_only=True, tag="clock_reading"):
    """The wall clock of the node that was asked."""

    wall_time_ms: Annotated[int, Meta(ge=0, lt=2**53)]
    """Milliseconds since 1970."""


class DialBackRequest(Message, frozen=True, kw_only=True, tag="ask_call_back"):
    """Any node, to any other: connect to the address in my member record, and send a `DialBackDatagram`
    with this `nonce` there. Answered by `DialBackResponse` within `timeout_ms`."""

    nonce: Nonce
    timeout_ms: Annotated[int, Meta(ge=1, le=10_000)]


class DialBackResponse(Message, frozen=True, kw_only=True, tag="called_back"):
    """The result of this connection."""

    failure: Annotated[str, Meta(max_length=500)] = ""
    """Why it failed. Empty: it works."""
    on_request: bool = False
    """Whether the sender can still have the asker dial, by `ReverseDialRequest`."""


class DialBackDatagram(Message, frozen=True, kw_only=True, tag="call_back"):
    """The datagram that `DialBackRequest` asked for."""

    nonce: Nonce
