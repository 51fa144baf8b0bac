"""Direct transfers between `gossipcache send` and `gossipcache get`.

The two sides form a private cluster whose root key is derived from the secret in the transfer code,
so mutual TLS proves that both know the code. They use a single piece connection
(`gossipcache-pieces/1`), without `Hello` or WebSocket framing. The listening side first sends two
bytes: the protocol version (1), and whether it accepts (1) or refuses (0) the client. It accepts
only the TLS key of its first client.

Each message has a 4-byte length prefix. A length of 0 is a heartbeat, which both sides send every 5
seconds. A side that waits for 30 seconds without receiving anything disconnects.

The sender starts with `TransferInfo`, and the receiver responds with `ResumeOffset`. The sender
then sends the parts that are missing or differ, in ascending order, followed by `EndOfTransfer`.
Once the output is complete, the receiver sends `TransferAck`. If the connection fails before that,
the receiver reconnects and resumes. Parts are counted from the end of the listing.

A stream is sent without a size. Its data is sent as it is produced, so a part may be split over
several `PartHeader` messages. The sender resumes at the first part that differs, or fails if it no
longer has that part.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from gossipcache.protocol.codec import Message
from gossipcache.requests import Mtime

DIRECT_PROTOCOL_VERSION = b"\x01"
ACCEPTED, REFUSED = b"\x01", b"\x00"
PART_SIZE_BYTES = 4 * 2**20
MAX_BATCH_BYTES = 4 * PART_SIZE_BYTES
"""Parts share a header, because each one costs both event loops about a millisecond."""
DIGEST_BYTES = 32
LENGTH_PREFIX_BYTES = 4
HEARTBEAT = bytes(LENGTH_PREFIX_BYTES)

ByteCount = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class TransferInfo(Message, frozen=True, kw_only=True, tag="transfer"):
    """The sender's description of the content. For a directory, the listing follows."""

    name: Annotated[bytes, Meta(max_length=255)]
    """The name of the file or directory. Empty for several, which form the listing's top level."""
    size: ByteCount | None
    """The length of the content, including a directory's listing. Unknown for a stream."""
    disk_bytes: ByteCount
    """The disk usage at the sender, which is less than `size` if files are sparse."""
    listing_size: ByteCount
    """The length of the directory listing, or 0 for a file."""
    executable: bool
    mtime_ns: Mtime | None = None
    """The modification time of a single file, with `--times`."""


class ResumeOffset(Message, frozen=True, kw_only=True, tag="held"):
    """The amount of content after the listing that the receiver has from an earlier attempt.

    This message is followed by one `PartDigest` per 4 MiB part. The last part may be shorter.
    """

    size: ByteCount


class PartDigest(Message, frozen=True, kw_only=True, tag="part-digest"):
    """The BLAKE3-256 digest of the next part that the receiver holds."""

    digest: Annotated[bytes, Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]


class PartHeader(Message, frozen=True, kw_only=True, tag="part"):
    """The header of one or more consecutive parts: `size` bytes of content from `offset`."""

    offset: ByteCount
    size: Annotated[int, Meta(ge=1, le=MAX_BATCH_BYTES)]
    is_hole: bool
    """Whether the content is all zeros, in which case no data follows."""


class EndOfTransfer(Message, frozen=True, kw_only=True, tag="all-sent"):
    """The sender's signal that no more parts follow."""

    size: ByteCount
    """The length of the content."""
    problem: Annotated[str, Meta(max_length=8192)]
    """Why the content must be discarded, such as a file changing mid-read. Empty on success."""


class TransferAck(Message, frozen=True, kw_only=True, tag="taken"):
    """The receiver's confirmation that the output is complete. It invalidates the transfer code."""
