"""The effects that `SwimCore` returns for its driver to perform.

These are msgspec structs because a simulation creates millions of them, and frozen dataclasses are
ten times slower to construct.
"""

import msgspec

from gossipcache.dht.membership.member import Member
from gossipcache.model.ids import Address, NodeId
from gossipcache.protocol.messages.membership import Datagram


class SendDatagram(msgspec.Struct, frozen=True):
    """Encode, encrypt and send `message`, which is known to fit in one datagram."""

    address: Address
    message: Datagram
    key: bytes | None = None
    """The recipient's public key, or None when replying to a non-member at `address`."""


class SendTcpPing(msgspec.Struct, frozen=True):
    """Ping `node` over TCP, and call `SwimCore.handle_tcp_ack` if it responds."""

    node: NodeId


class StartPushPull(msgspec.Struct, frozen=True):
    """Start a push/pull with `node`."""

    node: NodeId


class StartJoin(msgspec.Struct, frozen=True):
    """Start a push/pull with the node at `address`, then call `record_seed_node`."""

    address: Address


class RenewLease(msgspec.Struct, frozen=True):
    """Renew this peer's lease with the scheduler `node`.

    Send `SwimCore.build_lease_request()`, then call `handle_lease_response` or `on_lease_failure`.
    """

    node: NodeId


class MemberChanged(msgspec.Struct, frozen=True):
    """Notification that a member was added, or that its state or record changed."""

    member: Member


class MemberReaped(msgspec.Struct, frozen=True):
    """Notification that a dead, departed or revoked member was removed from the table."""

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
