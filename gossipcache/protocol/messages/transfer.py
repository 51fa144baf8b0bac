"""What a child and a parent say on a piece channel.

The child dials, and the channel serves one task for one child:

    child                              parent
    OpenTask                  ->
                              <-       TaskOpened, then Have… | TaskRefused
    GetPages                  ->
                              <-       Page (as many as asked for, in order)
    RequestPiece              ->
                              <-       PieceQueued…, while other children come first
                              <-       the piece itself (`PieceChannel.send_piece`) | PieceRefused
    Cancel                    ->
                              <-       Have, as the parent gets or offers more pieces
    Have, of what others give ->

A parent that meets anything else, or more requests at once than the limits below, closes the
channel. Nothing here needs a signature: the channel is authenticated, the manifest is signed,
pages are proven by its root and pieces by the pages.

The content of many small tasks by one message.

any node                           holder or replica
GetContents               ->
                          <-       Contents
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from gossipcache.protocol.codec import CompactRecord, Message
from gossipcache.protocol.manifest import MAX_PIECES, Digest, NodeIdBytes, TaskIdBytes
from gossipcache.protocol.messages.records import MAX_TASKS_PER_MESSAGE, TaskIdBatch

MAX_PAGE_BYTES = 32 * 1024
MAX_HAVE_BYTES = 32 * 1024
MAX_PAGES_PER_REQUEST = 16
MAX_OUTSTANDING_REQUESTS = 64
"""Requests of one channel that wait for an answer, cancelled ones not counted."""

RequestId = Annotated[int, Meta(ge=1, le=2**32 - 1)]
PieceIndex = Annotated[int, Meta(ge=0, le=MAX_PIECES - 1)]
TaskRefusalCode = Literal["not_found", "damaged", "unreadable", "busy"]
"""It lacks the task or the piece · its copy was damaged · its disk gives errors · later."""


class OpenTaskRequest(Message, frozen=True, kw_only=True, tag="open_task"):
    """The first message of a child on every channel: opens a task with this manifest."""

    task_id: TaskIdBytes
    manifest_name: Digest
    follow: bool
    """Whether `Have` is wanted on this channel; a child asks for it on one of its channels."""


class OpenTaskResponse(Message, frozen=True, kw_only=True, tag="task_opened"):
    """Parent: pages and pieces may be asked for. `complete`: it has all pieces.

    `super_seeding` (BEP 16): the parent has all pieces, but tells each child by `Have` of different
    ones, so that the children can exchange them. It gives any other piece as well. A child asks for
    another piece only if nobody else gives anything soon.
    """

    complete: bool
    super_seeding: bool = False


class TaskRefused(Message, frozen=True, kw_only=True, tag="task_refused"):
    """Parent, instead of `OpenTaskResponse` or any time later: it does not serve this task (any more).

    It closes the channel after it. If it is `busy`, the child tries again later, after a pause that
    grows each time and has a random part.
    """

    code: TaskRefusalCode


class Have(Message, frozen=True, kw_only=True, tag="have"):
    """Pieces that one has, as a slice of its bitmap. Only ever adds to what was said before.

    In the bit order of BEP 3: the highest bit of the first byte is piece `first`. The parent sends
    it after `OpenTaskResponse`, and again with new pieces, while it is downloading or super-seeding. The
    child sends it to a super-seeding parent, on the channel on which it follows: these pieces need
    not be offered, since the child has them or gets them from others.
    """

    first: Annotated[int, Meta(ge=0, le=MAX_PIECES - 8, multiple_of=8)]
    bits: Annotated[bytes, Meta(min_length=1, max_length=MAX_HAVE_BYTES)]


class DigestPageRequest(Message, frozen=True, kw_only=True, tag="get_pages"):
    """Child: send `count` pages of one level of the digest tree, from page `first` on."""

    level: Annotated[int, Meta(ge=0, le=7)]
    first: PieceIndex
    count: Annotated[int, Meta(ge=1, le=MAX_PAGES_PER_REQUEST)]


class DigestPageResponse(Message, frozen=True, kw_only=True, tag="page"):
    """Parent: one page asked for by `DigestPageRequest`."""

    level: Annotated[int, Meta(ge=0, le=7)]
    index: PieceIndex
    data: Annotated[bytes, Meta(max_length=MAX_PAGE_BYTES)]


class PieceRequest(Message, frozen=True, kw_only=True, tag="request_piece"):
    """Child: send piece `index`. The child chooses `request_id`, and uses it only once on a
    channel.

    At most `MAX_OUTSTANDING_REQUESTS` requests may be open.
    """

    request_id: RequestId
    index: PieceIndex


class PieceQueued(Message, frozen=True, kw_only=True, tag="piece_queued"):
    """Parent: the request still waits, since other children come first. Later requests on the same
    channel wait behind it.

    Sent every two seconds, and a last time with `is_over` when the piece begins. A child keeps its
    place if it cancels the request and makes another one.
    """

    request_id: RequestId
    is_over: bool = False


class PieceRefused(Message, frozen=True, kw_only=True, tag="piece_refused"):
    """Parent, instead of the piece: it does not have the piece."""

    request_id: RequestId


class PieceCancel(Message, frozen=True, kw_only=True, tag="cancel"):
    """Child: the piece is no longer needed. Not answered. The piece may still come."""

    request_id: RequestId


PieceMessage = (
    OpenTaskRequest
    | OpenTaskResponse
    | TaskRefused
    | Have
    | DigestPageRequest
    | DigestPageResponse
    | PieceRequest
    | PieceQueued
    | PieceRefused
    | PieceCancel
)
"""All messages that are allowed on a piece channel."""


MAX_INLINE_CONTENT_BYTES = 64 * 1024
"""Most bytes of content in one answer."""
MAX_SUGGESTED_HOLDERS = 4


class InlineContentRequest(Message, frozen=True, kw_only=True, tag="get_contents"):
    """Any node, to a replica or holder: send the content of these tasks, if it is small."""

    task_ids: TaskIdBatch


class InlineContentEntry(CompactRecord, frozen=True):
    """The whole content of one task, and the name of its manifest. The receiver verifies it by the
    root in the manifest. Without `data` the content is not here, or not small. A replica then names
    some complete holders."""

    manifest_name: Digest | None
    data: Annotated[bytes, Meta(max_length=MAX_INLINE_CONTENT_BYTES)] | None
    holders: Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_SUGGESTED_HOLDERS)]


class InlineContentResponse(Message, frozen=True, kw_only=True, tag="contents"):
    """Answers for the first tasks of the request, as many as fit."""

    contents: Annotated[tuple[InlineContentEntry, ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)]
