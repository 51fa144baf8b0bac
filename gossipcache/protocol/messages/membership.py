"""Membership: datagrams of SWIM, and push/pull over connections.

A datagram is one message, sealed between two nodes, and at most 1,400 bytes long. Its field
names have one letter, to leave room for gossip. Members sign their own records, and accusers sign
accusations. So it does not matter which node passes them on.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, field

from gossipcache.protocol.codec import CompactRecord, Message
from gossipcache.protocol.manifest import ClusterIdBytes, Count, NodeIdBytes
from gossipcache.protocol.policy import EncodedAdmission
from gossipcache.protocol.signing import Signature, Signed

MEMBER_DOMAIN = b"gossipcache/member/1"
ACCUSATION_DOMAIN = b"gossipcache/accusation/1"
MAX_PAGE_ENTRIES = 512
MAX_PAGE_BYTES = 48 * 1024
"""Most bytes of records and accusations in one page. Less than the 64 KiB of a control message."""

MemberPhase = Literal["joining", "active", "left"]
Verdict = Literal["suspect", "dead"]
MemberState = Literal["alive", "suspect", "dead", "left"]
"""`HOST:PORT`"""
SequenceNumber = Annotated[int, Meta(ge=0, le=2**32 - 1)]
NodeIdCursor = Annotated[bytes, Meta(max_length=16)]
"""A place in the order of node ids. Empty: the start, or the end if it stands for an end."""


class MemberRecord(CompactRecord, frozen=True):
    """What a node says and signs about itself.

    `incarnation` is the version: the boot epoch in the upper 31 bits, a counter in the lower 32.
    `host` is an IP address, never a name. `name` and `zone` are printable. An empty zone means no
    particular place. `admission` proves that the schedulers have admitted the node.
    """

    cluster_id: ClusterIdBytes
    incarnation: Count
    phase: MemberPhase
    name: Annotated[str, Meta(max_length=64)]
    host: Annotated[str, Meta(max_length=45)]
    port: Annotated[int, Meta(ge=0, le=65535)]
    roles: Annotated[tuple[Literal["peer", "scheduler"], ...], Meta(max_length=2)]
    protocol_min: Annotated[int, Meta(ge=1, le=2**16)]
    protocol_max: Annotated[int, Meta(ge=1, le=2**16)]
    zone: Annotated[str, Meta(max_length=32)]
    admission: EncodedAdmission


class Accusation(CompactRecord, frozen=True):
    """`accuser` says that `subject` is suspect or dead at exactly this `incarnation`. The
    signature covers cluster id, subject, incarnation and verdict. The key is the one in the
    accuser's record."""

    subject: NodeIdBytes
    incarnation: Count
    verdict: Verdict
    accuser: NodeIdBytes
    signature: Signature


MemberRecords = Annotated[tuple[Signed, ...], Meta(max_length=MAX_PAGE_ENTRIES)]
Accusations = Annotated[tuple[Accusation, ...], Meta(max_length=MAX_PAGE_ENTRIES)]


class Gossip(Message, frozen=True, kw_only=True, tag="g"):
    """Sent in each gossip interval to a few random members, while there is news. All other
    datagrams carry gossip too."""

    cluster_id: ClusterIdBytes = field(name="c")
    sender: NodeIdBytes = field(name="s")
    records: MemberRecords = field(name="r", default=())
    accusations: Accusations = field(name="a", default=())


class Ping(Gossip, frozen=True, kw_only=True, tag="p"):
    """From the prober to its target, or from a helper: are you there? Only the node named by
    `target` answers. `incarnation` is the sender's own. `view` is the last 8 bytes of the digest of
    its member list."""

    sequence: SequenceNumber = field(name="q")
    target: NodeIdBytes = field(name="n")
    incarnation: Count = field(name="i")
    view: Annotated[bytes, Meta(min_length=8, max_length=8)] = field(name="v")


class IndirectPing(Gossip, frozen=True, kw_only=True, tag="h"):
    """From the prober to a helper, if the target did not answer in time: ping it for me. The helper
    uses the address in its own record of `target`."""

    sequence: SequenceNumber = field(name="q")
    target: NodeIdBytes = field(name="n")


class Ack(Gossip, frozen=True, kw_only=True, tag="k"):
    """From the target, or from a helper that passes it on. `outdated`: the answering node does not
    have the asker's latest record. `differs`: its member list is different, and gossip is not
    enough, so a push/pull is needed."""

    sequence: SequenceNumber = field(name="q")
    outdated: bool = field(name="o", default=False)
    differs: bool = field(name="d", default=False)


class Nack(Gossip, frozen=True, kw_only=True, tag="x"):
    """From a helper to the prober: the target did not answer me either (Lifeguard)."""

    sequence: SequenceNumber = field(name="q")


Datagram = Gossip | Ping | IndirectPing | Ack | Nack


class TcpPingRequest(Message, frozen=True, kw_only=True, tag="link-ping"):
    """From a prober over a connection, since datagrams may be lost or blocked. Answered by
    `TcpPingResponse`."""


class TcpPingResponse(Message, frozen=True, kw_only=True, tag="link-pong"):
    """Any node, in answer to `TcpPingRequest`."""


class LeaseRenewalRequest(Message, frozen=True, kw_only=True, tag="lease-renewal"):
    """A peer, to one of its three schedulers after the other: I am alive. `incarnation` is the
    peer's own, `digest` covers the member list of the peer. Answered by `LeaseRenewalResponse`."""

    incarnation: Count
    digest: Annotated[bytes, Meta(min_length=16, max_length=16)]


class LeaseRenewalResponse(Message, frozen=True, kw_only=True, tag="lease-renewed"):
    """The scheduler's digest, and if it differs, what has changed lately (at most 48 KiB). Also the
    accusations of the peer. `is_known`: whether the scheduler has the peer's record. If not, the
    peer opens a push/pull."""

    digest: Annotated[bytes, Meta(min_length=16, max_length=16)]
    is_known: bool
    records: MemberRecords
    accusations: Accusations


class SyncOpenRequest(Message, frozen=True, kw_only=True, tag="sync-open"):
    """Opens a push/pull, and is how a node joins: the digest of the sender's view of live
    members, its own record, and the number of the last decision that it knows. Answered by
    `SyncOpenResponse`. `copy` is the record of a node that asked to join with the key of the receiver."""

    cluster_id: ClusterIdBytes
    digest: Annotated[bytes, Meta(min_length=16, max_length=16)]
    record: Signed
    decision: Count = 0
    copy: Signed | None = None


class SyncOpenResponse(Message, frozen=True, kw_only=True, tag="sync-opened"):
    """Whether the member lists are equal; then nothing else follows. Also the sender's own record,
    and the number of the last decision that it knows."""

    equal: bool
    record: Signed
    decision: Count = 0


class SyncEntry(CompactRecord, frozen=True):
    """One member in the sender's list."""

    node_id: NodeIdBytes
    incarnation: Count
    state: MemberState


class SyncRangeRequest(Message, frozen=True, kw_only=True, tag="sync-range"):
    """All members that the sender knows from the id `start` to before `end`, at most 512. Answered
    by `SyncRangeResponse`."""

    start: NodeIdCursor
    end: NodeIdCursor
    entries: Annotated[tuple[SyncEntry, ...], Meta(max_length=MAX_PAGE_ENTRIES)]


class SyncRangeResponse(Message, frozen=True, kw_only=True, tag="sync-diff"):
    """Records that the asker lacks (at most 48 KiB), and ids that the sender lacks. Covers the ids
    before `until`, where the asker goes on. Empty: there are no more."""

    until: NodeIdCursor
    records: MemberRecords
    accusations: Accusations
    wanted: Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_PAGE_ENTRIES)]


class SyncPush(Message, frozen=True, kw_only=True, tag="sync-push"):
    """The records that a `SyncRangeResponse` asked for (at most 48 KiB). Not answered."""

    records: MemberRecords
    accusations: Accusations
