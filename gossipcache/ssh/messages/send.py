"""The messages of `send`.

    sender                       host
                                 Hello
    Compare                      Blocked..., Unblocked, if another command is writing there
                                 Inventory, or Shared
    Prepare                      Reusable, if the stream is resumable
    Probe, Block, Batch...       Found, Receiving...
    EndOfStream                  Done, unless it has to download parts
    Start                        Ready
    Join, Offer..., Serve...     Receiving..., Done
    Finish

Only a host with files in its stream gets one. `Start` goes only to a host that lacks a part, or
has one that another host lacks; see `parts`.
A host may send `Removed` before `Done`.

If the source is on a host, that host gets `Scan` and answers `Scanned`. It then takes the sender's
part from `Prepare` on, for each login that `Feed` names, with every message inside `Relayed`.
"""

from collections.abc import Iterable
from typing import Annotated, Literal

from blake3 import blake3
from msgspec import Meta, Struct

from gossipcache.model.path_filter import PathFilter
from gossipcache.protocol.listing import Listing
from gossipcache.ssh.messages.common import (
    BOUNDED,
    MAX_FIXED_MESSAGE_BYTES,
    MAX_LANES,
    MAX_SOURCE_MESSAGE_BYTES,
    Count,
    Done,
    Failed,
    Message,
    Text,
)

HOST_PORT = 7100
"""Where the temporary node of a host listens, unless that is taken. Users open it in firewalls."""
BLOCK_BYTES = 2**20
"""A stream carries smaller files in batches, and the others in blocks of this size."""
MAX_CHUNK_BYTES = 3 * BLOCK_BYTES
"""The limit on the content of a batch."""
MAX_BATCH_FILES = 2000
STORE_BYTES = 2 * 2**20
"""What a host's temporary node needs besides the parts, mostly for its index."""
MAX_COMPARE_BYTES = 2**28
"""The limit on the first message, which has the listing."""
MAX_LISTED_DELETION_BYTES = 8 * 2**20
"""How much of `Done.changes` may be about paths that the sender does not know."""
NO_DATA = memoryview(b"")

Errno = Annotated[int, Meta(ge=0, le=4095)]
Digest = Annotated[bytes, Meta(max_length=32)]
Paths = Annotated[tuple[bytes, ...], BOUNDED]
Positions = Annotated[tuple[Count, ...], BOUNDED]
"""Indexes into the entries of the listing."""
Origin = Literal["partial", "old"]
"""Where a host has some content: in its partial download, or in the file that is replaced."""
Encoding = Literal["plain", "compressed", "zeros", Origin]


class Ping(Message, frozen=True):
    """Measures the round trip. A host sends it back, until it has got `Prepare`."""


class CompareOptions(Struct, frozen=True, kw_only=True):
    """What every host knows of the user's command, and of its source."""

    run_id: str
    delete: bool
    dry_run: bool
    lists_changes: bool
    checksum: bool
    path_filter: PathFilter
    remove_first: bool
    source_host: str | None
    """The host that has the source, which is not trusted. None for the user's own machine."""
    sender: str
    """Describes the user's command to those that have to wait for it."""
    slash_command: bytes | None
    """If the only path ends with a slash, the command without its destinations, for a hint."""
    vanished: tuple[bytes, ...] = ()
    """The paths that the source had before an outage, and has no longer."""


class Compare(Message, frozen=True):
    """Asks which entries of a listing exist in `directory`."""

    options: CompareOptions
    index: int
    """Identifies the destination, since a host may have several."""
    host: str
    directory: bytes
    listing: bytes
    """A compressed listing with placeholder digests. Its paths start with the names being sent."""
    tunnel_port: int = 0
    """Where the tunnel starts on the host, unless that is the port of the sender's node."""


class Blocked(Message, frozen=True):
    """The host waits for another command, which is writing the same output."""

    sender: Text


class Unblocked(Message, frozen=True):
    """The host has got its turn."""


class Discarded(Message, frozen=True):
    """The host is about to fail, and has removed the leftovers that may be the cause."""


class Inventory(Message, frozen=True):
    """The files that the host may have already."""

    digests: Annotated[dict[Count, bytes], BOUNDED]
    """By position in the listing. All other files have to be sent."""
    marker_token: Annotated[str, Meta(pattern="^[0-9a-f]{0,32}$")] = ""
    """Names the host's `markers`, if it has anything else to change."""
    is_preview: bool = False
    """Whether the host is only going to say what would change."""
    room_bytes: Count | None = None
    """The disk space that the host has for the transfer, if it knows."""
    has_room_for_node: bool = True
    """Whether `STORE_BYTES` are free right now."""
    has_parts: bool = False
    """Whether it has a partial download that only a node can resume."""
    streamed_bytes: Count = 0
    """How much it has of an interrupted stream."""
    uncopyable: Annotated[frozenset[Count], BOUNDED] = frozenset()
    """Those of `digests` that the host may keep, but refuses to copy to another path."""
    has_zstandard: bool = True
    """Whether the host can expand a compressed stream."""


class PartFile(Struct, frozen=True, array_like=True, gc=False):
    """Says where a part has the content of the listing's entry `position`."""

    position: int
    offset: int
    digest: bytes


class Shortfall(Struct, frozen=True):
    """What a host does not get in full. It adds up all that it is told."""

    changed: Paths = ()
    """The files that are not sent, because the source has other content under their paths now."""
    vanished: Paths = ()
    """The paths that are gone, so that the listing may lack their successors."""
    unreadable: Paths = ()
    dangling: Paths = ()
    """Those of them that are symlinks without a target."""
    growing: Positions = ()
    """The positions of the files that are longer by now than the listing says."""
    unfinished: Positions = ()
    """The positions of those that a program has open for writing."""
    rewritten: Positions = ()
    """The positions of those that such a program has changed since we captured them."""


class Prepare(Message, frozen=True):
    """Tells a host what becomes of each file."""

    kept: Positions
    """The positions of the files that are right."""
    needed: Positions
    """The positions of those that the host will receive."""
    skipped: Paths
    """The paths to leave as they are: the source itself, and the homes of nodes."""
    disk_bytes: int
    """The space that it takes to receive the needed files, without holes."""
    streamed: Positions = ()
    """Those of the needed files that travel inside SSH."""
    is_resumable: bool = False
    """Whether the stream is so long that the host keeps what arrives, and answers `Reusable`."""
    is_short_of_space: bool = False
    """Whether the host has no room to keep its packs or batches. Its packs are then small."""
    may_remove_now: bool = False
    """Whether the sender has read all needed files, so that the host can make room at once."""
    is_distant: bool = False
    """Whether the round trip is so long that further connections may speed up the stream."""
    shortfall: Shortfall = Shortfall()


class Reusable(Message, frozen=True):
    """Says what is worth a `Probe`."""

    partial_path: Annotated[bytes, Meta(max_length=4096)] = b""
    sizes: Annotated[dict[Count, Count], BOUNDED] = {}  # noqa: RUF012
    """The size of an old or partial version of each large file that has one, by position."""
    has_batches: bool = False


class Probe(Message, frozen=True):
    """Asks whether the host has a block, or without `position` a batch."""

    digest: Digest
    position: Count | None = None
    offset: Count = 0


class Found(Message, frozen=True):
    """Answers a `Probe`."""

    origin: Origin | None


class Block(Message, frozen=True):
    """The next block of the file at `position`."""

    position: Count
    offset: Count
    digest: Digest
    """That of the whole file, which comes with its last block."""
    encoding: Encoding
    data: memoryview = NO_DATA


class Batch(Message, frozen=True):
    """Some small files, whose contents `data` has in a row."""

    positions: Annotated[tuple[Count, ...], Meta(max_length=MAX_BATCH_FILES)]
    copies: Annotated[dict[Count, Digest], BOUNDED]
    """As in an `Offer`."""
    digest: Digest
    """See `hash_batch`."""
    encoding: Encoding
    data: memoryview = NO_DATA


class EndOfStream(Message, frozen=True):
    """The streamed files that have not arrived have changed, or cannot be read."""

    shortfall: Shortfall = Shortfall()


class Start(Message, frozen=True):
    """Tells a host to load its temporary node."""


class Ready(Message, frozen=True):
    """Asks for a certificate for the host's temporary node. Its private key never travels."""

    public_key: Annotated[bytes, Meta(min_length=32, max_length=32)]
    partial_path: Annotated[bytes, Meta(max_length=4096)]


class Shared(Message, frozen=True):
    """Another host of this run is writing the same directory, on a shared file system."""

    index: Count


class Join(Message, frozen=True):
    """Tells a host how to join the temporary cluster."""

    credentials: bytes
    seeds: Annotated[tuple[str, ...], BOUNDED]
    tag: str
    """The tag of all parts."""
    compression: bool = True
    """The sender's `transfer.compression`."""
    max_connections: Annotated[int, Meta(ge=1)] = MAX_LANES


class Offer(Message, frozen=True):
    """Tells a host where to get some of the files that it needs."""

    name: str
    files: Annotated[tuple[PartFile, ...], BOUNDED]
    """Those that it takes from the part `name`."""
    copies: Annotated[dict[int, bytes], BOUNDED]
    """The digest of each one that repeats a file that it keeps or is getting, by position."""
    shortfall: Shortfall = Shortfall()
    """Comes with the last offer."""


class Serve(Message, frozen=True):
    """Asks a host to serve the part `name`, which consists of the files at `positions`."""

    name: str
    positions: Positions
    leaf_digests: bytes
    """They save the host from reading those files."""


class Removed(Message, frozen=True):
    """The host has removed its old files to make room."""

    count: Count


class Receiving(Message, frozen=True):
    """Reports the progress of the download."""

    done_bytes: Count
    has_backlog: bool = False
    """Whether the host sets the pace of its stream, rather than the link."""


class FeedOptions(Struct, frozen=True):
    """What the source knows of the user's command."""

    host_count: int
    upload_rate: int | None
    """The limit on what the source sends, in bytes per second."""
    compression: bool
    remove_first: bool
    is_encrypted: bool
    """Whether the connections to the hosts are. Those of srun are not."""
    is_relayed: bool
    """Whether the source is on a host, so that its messages pass through the user's machine."""
    max_connections: int = MAX_LANES

    def allows_lanes(self, *, is_pull: bool) -> bool:
        """Return whether a stream may spread over several connections."""
        if self.host_count > 1 or self.upload_rate or self.max_connections == 1:
            return False
        return self.is_encrypted and (is_pull or not self.is_relayed)


class Scan(Message, frozen=True):
    """Asks a host to be the source."""

    paths: tuple[bytes, ...]
    path_filter: PathFilter
    follow_links: bool
    times: bool
    checksum: bool
    options: FeedOptions
    tunnel_port: int
    """Where the tunnel expects its node, or 0."""
    as_name: bytes | None = None
    """The NAME of the only path, instead of its last component."""


class Scanned(Message, frozen=True):
    """The source's listing, as in `Compare`."""

    listing: bytes


class Feed(Message, frozen=True):
    """Asks the source for what a host lacks."""

    login: int
    """Numbers the logins of a run. A host logs in again if a file changes."""
    host_index: int
    directory: bytes
    inventory: Inventory
    is_pull: bool
    """Whether the host is the user's own machine, which takes only a stream."""


class Relayed(Message, frozen=True):
    """A message between a remote source and one login."""

    login: Count
    message: FeedMessage


class StopFeeding(Message, frozen=True):
    """A login has ended."""

    login: int


class AskRetry(Message, frozen=True):
    """A login has failed."""

    login: int
    is_outage: bool


class Retry(Message, frozen=True):
    """Answers `AskRetry`."""

    login: Count
    has_lost_file: bool


class AskReport(Message, frozen=True):
    """All hosts have finished."""


class Report(Message, frozen=True):
    """What only the source knows about a run."""

    changed: Paths
    """The files that have changed since the scan, and were not sent."""
    unreadable: Annotated[dict[bytes, tuple[Errno, Text]], BOUNDED]
    """The errno and its text, for each path that cannot be read."""
    swarm_bytes: Count
    swarm_wire_bytes: Count


FeedMessage = (
    Ping | Prepare | Reusable | Probe | Found | Block | Batch | EndOfStream
    | Start | Ready | Join | Offer | Serve | Receiving | Done | Failed
)  # fmt: skip
"""What a feeder and one login exchange. A remote source can relay nothing else."""

FromHost = (
    FeedMessage | Blocked | Unblocked | Discarded | Inventory | Shared | Removed
    | Scanned | Relayed | Retry | Report
)  # fmt: skip
ToHost = FeedMessage | Compare | Scan | Feed | Relayed | StopFeeding | AskRetry | AskReport


def hash_batch(file_digests: Iterable[bytes]) -> bytes:
    """Return the digest of a batch. Both sides need those of its files anyway."""
    return blake3(b"".join(file_digests)).digest()


def compute_host_limit(options: CompareOptions, listing: Listing) -> int:
    """Return the length of the longest message with which an honest host answers `Compare`."""
    limit = MAX_FIXED_MESSAGE_BYTES
    for path in (*(entry.path for entry in listing.entries), *listing.directory_masks):
        limit += measure_change(path)
    if options.delete and options.lists_changes:
        limit += MAX_LISTED_DELETION_BYTES
    return limit


def compute_sender_limit(listing: Listing) -> int:
    """Return the length of an honest sender's longest message after `Compare`, except `Serve`."""
    entry_bytes = sum(measure_change(entry.path) for entry in listing.entries)
    return MAX_FIXED_MESSAGE_BYTES + MAX_CHUNK_BYTES + min(entry_bytes, MAX_SOURCE_MESSAGE_BYTES)


def measure_change(path: bytes) -> int:
    """Return the most bytes that a message spends on one entry."""
    return 192 + 2 * len(path)
