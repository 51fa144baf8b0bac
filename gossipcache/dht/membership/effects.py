"""The effects that the membership core returns.

They are not dataclasses, since a simulation makes millions of them, and a frozen dataclass takes
ten times as long.
"""

from __future__ import annotations

import msgspec

from gossipcache.dht.membership.member import Member
from gossipcache.model.ids import Address, NodeId
from gossipcache.protocol.messages.membership import Datagram


class SendDatagram(msgspec.Struct, frozen=True):
    """Encode, seal and send `message`. It fits the size limit."""

    address: Address
    message: Datagram
    key: bytes | None = None
    """The public key of the recipient. None: it is no member, and has just sent a datagram from
    this address."""


class PingLink(msgspec.Struct, frozen=True):
    """Ping `node` over a connection. If it answers, call `SwimCore.link_answered(sequence)`."""

    node: NodeId
    sequence: int


class RequestSync(msgspec.Struct, frozen=True):
    """Start a push/pull with `node`."""

    node: NodeId


class RequestJoin(msgspec.Struct, frozen=True):
    """Start a push/pull with the node at `address`, then call `SwimCore.seed_answered`."""

    address: Address


class RenewLease(msgspec.Struct, frozen=True):
    """Send `SwimCore.renewal()` to the scheduler `node`. Then call `SwimCore.lease_renewed`, or
    `lease_failed`."""

    node: NodeId


class MemberChanged(msgspec.Struct, frozen=True):
    """`member` is new, or its state, record or address has changed."""

    member: Member


class MemberForgotten(msgspec.Struct, frozen=True):
    """The member was dead or gone for so long that it was removed from the list."""

    node_id: NodeId


Effect = (
    SendDatagram
    | PingLink
    | RequestSync
    | RequestJoin
    | RenewLease
    | MemberChanged
    | MemberForgotten
)
