"""The messages of `cluster add`.

It exchanges `Inspect` and `Membership` after `Hello`, then `Enroll` or `Upgrade`, and then
`Enrolled` or `Isolated`. Before it creates a cluster, it logs in once to send `Dial` instead, and
gets `Reached` or `Isolated`. A host without a cluster first gets `Listen`, and answers `Dial`.
"""

from typing import Annotated

from msgspec import Meta

from gossipcache.model.results import BootMethod
from gossipcache.ssh.messages.common import BOUNDED, Message, Text


class Inspect(Message, frozen=True):
    """Asks for the host's `Membership`."""

    cache_dir: str | None = None
    """The directory below which a new member keeps its home."""


class Membership(Message, frozen=True):
    """The state of the host's permanent node."""

    cluster_id: Text | None
    is_running: bool
    is_outdated: bool
    """Whether it is running another build."""
    node_id_hex: Text = ""
    """Empty unless it has a cluster."""
    obstacle: Text | None = None
    """Why only its user may start it, as after a drain."""


class Enroll(Message, frozen=True):
    """Tells a host to join if it is given an `invite`, and to start its node at boot."""

    invite: str = ""
    settings: Annotated[dict[str, str], BOUNDED] = {}  # noqa: RUF012
    """What a host that joins may take over; see `admin.gateway_settings`."""


class Upgrade(Message, frozen=True):
    """Tells a member to run this build, and to change nothing else."""


class Enrolled(Message, frozen=True):
    """The host's node has found the cluster."""

    node_id_hex: Text
    boot_method: BootMethod | None
    """None if the node will not start at boot."""
    profile: Text = ""
    """The file in which the host has extended the `PATH` of login shells."""
    copied_keys: Annotated[tuple[Text, ...], BOUNDED] = ()
    """The settings that it has taken over."""


class Listen(Message, frozen=True):
    """Tells a host to listen until the next message, as a node would that joins `seeds`."""

    seeds: tuple[str, ...]


class Dial(Message, frozen=True):
    """Asks whether the other side gets `token` from one of these TCP addresses."""

    addresses: Annotated[tuple[Text, ...], Meta(min_length=1, max_length=64)]
    token: bytes


class Reached(Message, frozen=True):
    """The host has got the token of `Dial`."""


class Isolated(Message, frozen=True):
    """The host cannot reach the sender's node."""


FromHost = Membership | Enrolled | Dial | Reached | Isolated
ToHost = Inspect | Enroll | Upgrade | Listen | Dial
