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


class SendTcpPing(msgspec.Struct, frozen=True):
    """Ping `node` over a connection. If it answers, call `SwimCore.handle_tcp_ack(sequence)`."""

    node: NodeId
    sequence: int


class StartPushPull(msgspec.Struct, frozen=True):
    """Start a push/pull with `node`."""

    node: NodeId


class StartJoin(msgspec.Struct, frozen=True):
    """Start a push/pull with the node at `address`, then call `SwimCore.record_seed_node`."""

    address: Address


class RenewLease(msgspec.Struct, frozen=True):
    """Send `SwimCore.build_lease_request()` to the scheduler `node`. Then call `SwimCore.handle_lease_response`, or
    `on_lease_failure`."""

    node: NodeId


class MemberChanged(msgspec.Struct, frozen=True):
    """`member` is new, or its state, record or address has changed."""

    member: Member


class MemberReaped(msgspec.Struct, frozen=True):
    """The member was dead or gone for so long that it was removed from the list."""

    node_id: NodeId


SwimEffect = (
    SendDatagram
    | SendTcpPing
    | StartPushPull
    | StartJoin
    | RenewLease
    | MemberChanged
    | MemberReaped
)
