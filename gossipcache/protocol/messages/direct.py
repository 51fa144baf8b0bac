"""What `gossipcache send` and `gossipcache get` say to each other.

The two make a cluster of their own, whose root key comes from the secret in the code. So TLS proves
to each side that the other one has the code. They use one connection like those for pieces
(`gossipcache-pieces/1`), but without `Hello` and WebSocket. The side that was called speaks first:
one byte with the version of this protocol, 1, and one that accepts (1) or refuses (0) the caller.
It refuses every TLS key but that of its first caller.

Each message has its length before it (4 bytes). A length of 0 is a heartbeat, which both sides send
every 5 seconds. A side that waits for 30 seconds without receiving anything disconnects.

The sender starts with `TransferOffer`, and the receiver responds with `Held`. The sender then sends the
parts that are missing or differ, in ascending order, followed by `EndOfTransfer`. Once the output is
complete, the receiver sends `TransferAck`. If the connection fails before that, the receiver reconnects
and resumes. Parts are counted from the end of the listing.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from gossipcache.protocol.codec import Message

DIRECT_PROTOCOL_VERSION = b"\x01"
ACCEPTED, REFUSED = b"\x01", b"\x00"
PART_BYTES = 4 * 2**20
DIGEST_BYTES = 32
LENGTH_PREFIX_BYTES = 4
HEARTBEAT = bytes(LENGTH_PREFIX_BYTES)

ByteCount = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class TransferOffer(Message, frozen=True, kw_only=True, tag="offer"):
    """From the sender: what the receiver will get. The listing of a directory follows."""

    name: Annotated[bytes, Meta(min_length=1, max_length=255)]
    """The name of the file or folder."""
    size: ByteCount
    """Length of the content. That of a folder is a listing, as in the store, and then its files."""
    disk_bytes: ByteCount
    """Room that the content takes on the sender's disk: less than `size` if files are sparse."""
    listing_size: ByteCount
    """0 for a file."""
    executable: bool
    times: Annotated[bytes, Meta(max_length=2048)]
    """The modification times of the files, packed (`transfer.files.times`). Empty if not known."""


class ResumeOffset(Message, frozen=True, kw_only=True, tag="held"):
    """From the receiver: the number of 4 MiB parts that it holds from an earlier attempt.

    The last one may be shorter. A `PartDigest` follows for each.
    """

    parts: ByteCount


class PartDigest(Message, frozen=True, kw_only=True, tag="part-digest"):
    """From the receiver: the BLAKE3-256 digest of the next part that it holds."""

    digest: Annotated[bytes, Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES)]


class PartHeader(Message, frozen=True, kw_only=True, tag="part"):
    """From the sender: `size` bytes of the content follow, which stand at `offset`."""

    offset: ByteCount
    size: Annotated[int, Meta(ge=1, le=PART_BYTES)]
    is_hole: bool
    """The bytes are all zeros, and do not follow."""


class EndOfTransfer(Message, frozen=True, kw_only=True, tag="all-sent"):
    """From the sender: no more parts follow."""

    problem: Annotated[str, Meta(max_length=8192)]
    """Why the content is of no use, as when a file changed while it was read. Usually empty."""


class TransferAck(Message, frozen=True, kw_only=True, tag="taken"):
    """From the receiver: the output is whole and in its place. The code ends with that."""
