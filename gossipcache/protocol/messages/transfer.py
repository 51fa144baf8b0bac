"""Piece transfer between a parent and a child, and inline transfer of small tasks.

A piece channel serves one blob to one child:

    child                              parent
    OpenBlobRequest           ->
                              <-       OpenBlobResponse and Have, or BlobRefused
    DigestPageRequest         ->
                              <-       DigestPageResponse (one per page, in order)
    PieceRequest              ->
                              <-       PieceQueued (while other children are served first)
                              <-       the piece, or PieceRefused
    PieceCancel               ->
                              <-       Have (when more pieces are available)
    Have (when super-seeded)  ->

The parent closes the channel on any other message, or if the child exceeds the request limits.
These messages are not signed: the channel is authenticated, digest pages are verified against the
root in the signed manifest, and pieces are verified against the pages.

Small tasks are fetched in batches over the control connection instead:

    any node                           holder or replica
    InlineContentRequest      ->
                              <-       InlineContentResponse
    InlinePartRequest         ->       (for a blob that was offered in parts)
                              <-       InlinePartResponse
    InlineRangesRequest       ->       (for small files of a directory)
                              <-       InlinePartResponse
"""

from typing import Annotated, Literal

from msgspec import Meta

from gossipcache.model.fields import Digest
from gossipcache.protocol.codec import CompactRecord, Count, Message, NodeIdBytes
from gossipcache.protocol.manifest import MAX_PIECES, BlobIdBytes
from gossipcache.protocol.messages.records import Batch

MAX_PAGE_BYTES = 32 * 1024
MAX_HAVE_BYTES = 32 * 1024
MAX_PAGES_PER_REQUEST = 16
MAX_PIECES_PER_REQUEST = 64
MAX_OUTSTANDING_REQUESTS = 64
"""The maximum number of pending requests per channel, not counting cancelled ones."""

RequestId = Annotated[int, Meta(ge=1, le=2**32 - 1)]
PieceIndex = Annotated[int, Meta(ge=0, le=MAX_PIECES - 1)]
RequestedPieceCount = Annotated[int, Meta(ge=1, le=MAX_PIECES_PER_REQUEST)]
TreeLevel = Annotated[int, Meta(ge=0, le=7)]
BlobRefusalCode = Literal["not_found", "damaged", "unreadable", "busy"]
"""Why a parent refused a blob: the blob or piece is missing, the copy is corrupt, the disk failed,
or the parent is at capacity."""


class OpenBlobRequest(Message, frozen=True, kw_only=True, tag="open_blob"):
    """The child's first message on a channel, which selects the blob."""

    blob_id: BlobIdBytes
    follow: bool
    """Whether to send `Have` updates on this channel. A child sets it on only one channel."""


class OpenBlobResponse(Message, frozen=True, kw_only=True, tag="blob_opened"):
    """The parent's confirmation that it serves the blob. `complete` means it has every piece.

    With `super_seeding` (BEP 16), the parent has every piece but advertises different ones to each
    child, so that the children exchange them with each other. It still serves unadvertised pieces,
    but a child requests those only if no other parent delivers in time.
    """

    complete: bool
    super_seeding: bool = False


class BlobRefused(Message, frozen=True, kw_only=True, tag="blob_refused"):
    """The parent's refusal to serve the blob, sent instead of `OpenBlobResponse` or later.

    The parent then closes the channel. If the code is `busy`, the child retries with increasing,
    jittered backoff.
    """

    code: BlobRefusalCode


class Have(Message, frozen=True, kw_only=True, tag="have"):
    """A slice of the sender's piece bitmap, which adds to all earlier slices.

    The bit order follows BEP 3: the most significant bit of the first byte is piece `first`. A
    parent that is downloading or super-seeding sends this message after `OpenBlobResponse` and
    whenever new pieces become available. A child sends this message to a super-seeding parent, on
    the `follow` channel, to decline pieces that the child already has or is fetching elsewhere.
    While a piece arrives slowly, a child sends an empty slice to show that it is reading.
    """

    first: Annotated[int, Meta(ge=0, le=MAX_PIECES - 8, multiple_of=8)]
    bits: Annotated[bytes, Meta(min_length=1, max_length=MAX_HAVE_BYTES)]


class Want(Have, frozen=True, kw_only=True, tag="want"):
    """A slice of the bitmap of the pieces that a child needs, which adds to all earlier slices.

    A child that needs only part of the blob sends this message to a super-seeding parent, on the
    `follow` channel. From then on, the parent advertises no other pieces. The first slice may be
    all zeros, so that an idle reader keeps no pieces from being advertised to others.
    """


class DigestPageRequest(Message, frozen=True, kw_only=True, tag="get_pages"):
    """A child's request for `count` pages of one digest tree level, starting at page `first`."""

    level: TreeLevel
    first: PieceIndex
    count: Annotated[int, Meta(ge=1, le=MAX_PAGES_PER_REQUEST)]


class DigestPageResponse(Message, frozen=True, kw_only=True, tag="page"):
    """One of the pages requested by `DigestPageRequest`."""

    level: TreeLevel
    index: PieceIndex
    data: Annotated[bytes, Meta(max_length=MAX_PAGE_BYTES)]


class PieceRequest(Message, frozen=True, kw_only=True, tag="request_piece"):
    """A child's request for `count` pieces from `index` on, which are sent as one message.

    The child chooses `request_id` and never reuses it on a channel. At most 64 requests may be
    outstanding.
    """

    request_id: RequestId
    index: PieceIndex
    count: RequestedPieceCount = 1


class PieceQueued(Message, frozen=True, kw_only=True, tag="piece_queued"):
    """The parent's notice that a request is queued behind those of other children.

    Later requests on the same channel wait behind it. The notice is repeated every two seconds, and
    sent a final time with `is_over` when the upload starts. A child keeps its position in the queue
    if it cancels the request and sends another.
    """

    request_id: RequestId
    is_over: bool = False


class PieceRefused(Message, frozen=True, kw_only=True, tag="piece_refused"):
    """The response sent when the parent does not have the requested piece."""

    request_id: RequestId


class PieceCancel(Message, frozen=True, kw_only=True, tag="cancel"):
    """A child's cancellation of a request. It gets no response, and the piece may still arrive."""

    request_id: RequestId


PieceMessage = (
    OpenBlobRequest
    | OpenBlobResponse
    | BlobRefused
    | Have
    | Want
    | DigestPageRequest
    | DigestPageResponse
    | PieceRequest
    | PieceQueued
    | PieceRefused
    | PieceCancel
)
"""The messages allowed on a piece channel."""


class CorruptionNotification(Message, frozen=True, kw_only=True, tag="corruption"):
    """A child's complaint that one of `count` pieces from `index` on failed verification.

    It is sent over the control connection. The parent hashes those pieces, and acts only on its own
    result. It hashes 1 MiB/s for each child, after a burst of 256 MiB, and ignores the excess.
    """

    blob_id: BlobIdBytes
    index: PieceIndex
    count: RequestedPieceCount


MAX_INLINE_CONTENT_BYTES = 64 * 1024
"""The limit on the total content in one response."""
MAX_INLINE_BLOB_BYTES = 256 * 1024
"""The largest blob that is fetched inline, in several responses if necessary."""
MAX_SUGGESTED_HOLDERS = 4

InlineData = Annotated[bytes, Meta(max_length=MAX_INLINE_CONTENT_BYTES)]


class InlineContentRequest(Message, frozen=True, kw_only=True, tag="get_contents"):
    """A request to a replica or holder for a batch of small blobs."""

    ids: Batch[Digest]
    by_task: bool
    """Whether `ids` are task ids rather than blob ids, which saves waiting for the records."""


class InlineContentEntry(CompactRecord, frozen=True):
    """A complete blob, which the receiver verifies against the root in its manifest.

    A `blob_id` without `data` offers a blob in parts. Both are None if the responder does not serve
    the blob inline. Without `data`, a replica that was asked by task id suggests some complete
    `holders`.
    """

    blob_id: Digest | None
    data: InlineData | None
    holders: Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_SUGGESTED_HOLDERS)]


class InlineContentResponse(Message, frozen=True, kw_only=True, tag="contents"):
    """The requested content, in request order, truncated to fit in one message."""

    contents: Batch[InlineContentEntry]


class InlinePartRequest(Message, frozen=True, kw_only=True, tag="get_part"):
    """A request for 64 KiB of a blob that the responder has offered in parts."""

    blob_id: BlobIdBytes
    offset: Annotated[int, Meta(ge=0, lt=MAX_INLINE_BLOB_BYTES)]


class InlineRangesRequest(Message, frozen=True, kw_only=True, tag="get_ranges"):
    """A request for ranges of a complete blob, of at most 64 KiB in total.

    The sender verifies each file of a directory against its digest in the listing. If the request
    fails, it downloads the pieces instead.
    """

    blob_id: BlobIdBytes
    ranges: Batch[tuple[Count, Count]]
    """The offset and the size of each."""


class InlinePartResponse(Message, frozen=True, kw_only=True, tag="part"):
    """The part, which is shorter at the end of the blob, or else the ranges in a row."""

    data: InlineData


class DownloadRateRequest(Message, frozen=True, kw_only=True, tag="download_rate"):
    """A publisher's request for how fast a holder of the previous version would get a new one.

    The publisher skips the patch if creating it would take longer than it saves.
    """


class DownloadRateResponse(Message, frozen=True, kw_only=True, tag="download_rate_reply"):
    """The rate that the responder expects for the requester's content, or 0 if it is unknown."""

    bytes_per_s: Count | None
    """None if the responder does not use patches."""


class SpoolReadRequest(Message, frozen=True, kw_only=True, tag="read_spool"):
    """A request for part of a file that the receiver's gateway is still fetching from an origin.

    It is sent only to a trusted node, because the content cannot be verified until it is complete.
    """

    key: Digest
    """The task id of the file."""
    offset: Count
    count: Annotated[int, Meta(ge=1, le=MAX_INLINE_CONTENT_BYTES)]


class SpoolReadResponse(Message, frozen=True, kw_only=True, tag="spool_data"):
    """The first bytes of the requested range. It is empty if none arrived within a second."""

    data: InlineData
