"""What every login exchanges, whatever its command.

A host starts with `Hello`, and may send `Warn` or `Failed` at any time. Both sides send heartbeats,
because a dead link does not close a pipe.
"""

from typing import Annotated

from msgspec import Meta, Struct

from gossipcache.errors import GossipcacheError, ProtocolError
from gossipcache.model.results import ChangeAction
from gossipcache.protocol.listing import MAX_ENTRIES

HEARTBEAT_INTERVAL_S = 2.0
SILENCE_TIMEOUT_S = 15.0
MAX_LANES = 8
"""The most SSH connections of one stream."""
MAX_FIXED_MESSAGE_BYTES = 2**20
"""For the messages that have no content, and do not grow with the listing."""
MAX_SOURCE_MESSAGE_BYTES = 2**26
"""Enough for the compressed listing of `MAX_ENTRIES` files, and for the plan about them."""
MAX_TEXT_CHARS = 2000

Count = Annotated[int, Meta(ge=0, le=2**62)]
Text = Annotated[str, Meta(max_length=MAX_TEXT_CHARS)]
BOUNDED = Meta(max_length=2 * MAX_ENTRIES)
"""For each collection that a host may send. Tiny items take 20 times their size once decoded."""


class Message(Struct, frozen=True, tag=True):
    """The base of all messages. Each travels under the name of its class."""


class Heartbeat(Message, frozen=True):
    """Shows that the link works."""


class LanePipes(Struct, frozen=True):
    """Where further logins can attach to a host's process; see `scripts/lane.sh`."""

    boot_id: Annotated[str, Meta(pattern="^[0-9a-f-]{0,36}$")]
    pid: Count
    pipes: Annotated[tuple[tuple[Count, Count], ...], Meta(max_length=MAX_LANES - 1)]
    """The descriptor and the inode of each."""
    exit_descriptor: Count


class Stripe(Message, frozen=True):
    """All that follows in this direction is frames, here and in these `LanePipes`."""

    lanes: Annotated[tuple[Count, ...], Meta(max_length=MAX_LANES - 1)]


class AskStripe(Message, frozen=True):
    """Asks a source to send `Stripe`."""

    lanes: tuple[int, ...]


class AskNarrow(Message, frozen=True):
    """Asks it to close those lanes again."""


class Hello(Message, frozen=True):
    """The host has found an executable of our build."""

    has_numpy: bool = True
    """False for a copy that only `send` has used. A permanent node needs NumPy."""
    install_path: Text = ""
    """If the executable is a copy, the directory that holds it."""
    lane_pipes: LanePipes | None = None


class Done(Message, frozen=True):
    """The output is complete. In a `send`, the host serves the others until `Finish`."""

    added: Count = 0
    updated: Count = 0
    deleted: Count = 0
    changes: Annotated[tuple[tuple[ChangeAction, bytes], ...], BOUNDED] = ()
    """Listed only on request. A path need not be valid UTF-8, and so is no string."""
    is_resumed: bool = False
    is_tunneled: bool = False
    port: Count = 0
    unreached: Annotated[frozenset[Text], BOUNDED] = frozenset()
    """The ids of the nodes that it has tried to download from, but could not connect to."""
    part_bytes: Annotated[dict[Text, Count], BOUNDED] = {}
    """How much it has downloaded of each part."""
    wire_bytes: Count = 0
    """The total of `part_bytes` after compression."""
    skipped: Count = 0
    """How many paths of the source it has left as they were."""
    refused: Annotated[frozenset[Count], BOUNDED] = frozenset()
    """The positions of those of them that it has received; see `sending.host.shortfall`."""
    growing: Annotated[frozenset[Count], BOUNDED] = frozenset()
    """The positions of the files of which it has only the start."""
    spared: Annotated[frozenset[Count], BOUNDED] = frozenset()
    """A position below each NAME whose files it has kept, because that source is empty."""
    undeleted: Count = 0
    """How many files it would have deleted if everything had arrived."""
    path: Annotated[bytes, Meta(max_length=8192)] = b""
    """See `HostStatus.path`."""


class Finish(Message, frozen=True):
    """Tells a host to clean up and exit."""


class Warn(Message, frozen=True):
    """A warning for the user."""

    text: Text


class Failed(Message, frozen=True):
    """The error with which a host gives up."""

    code: Text
    message: Text
    hint: Text


FromHost = Heartbeat | Stripe | Hello | Warn | Failed
ToHost = Heartbeat | Stripe | AskStripe | AskNarrow | Finish


def fit_text(text: str) -> str:
    """Make `text` a valid `Text`. It may name a path that is not valid UTF-8."""
    return text.encode(errors="replace").decode()[:MAX_TEXT_CHARS]


def make_failure(error: GossipcacheError) -> Failed:
    return Failed(error.code, fit_text(error.message), fit_text(error.hint))


def make_unexpected_error(message: Message) -> ProtocolError:
    return ProtocolError(f"unexpected message: {type(message).__name__}")
