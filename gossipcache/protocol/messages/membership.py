"""Cluster membership: SWIM datagrams, leases and push/pull synchronization.

A datagram holds one message, is encrypted between two nodes, and is at most 1,400 bytes long. Its
field names are single letters to leave space for piggybacked gossip. Members sign their own records
and accusers sign their accusations, so the nodes that forward them need not be trusted.
"""

from typing import Annotated, Literal, TypeVar

from msgspec import Meta, field

from gossipcache.protocol.codec import CompactRecord, Count, Message, NodeIdBytes
from gossipcache.protocol.manifest import ClusterIdBytes
from gossipcache.protocol.messages.rpc import MemberHosts
from gossipcache.protocol.policy import EncodedAdmission
from gossipcache.protocol.signing import Signature, Signed

MEMBER_DOMAIN = b"gossipcache/member/1"
ACCUSATION_DOMAIN = b"gossipcache/accusation/1"
MAX_PAGE_ENTRIES = 512
MAX_PAGE_BYTES = 48 * 1024
"""Size budget for the records and accusations in a page, so that it fits in a control message."""

MemberPhase = Literal["joining", "active", "left"]
DiskFault = Literal["", "full", "hung", "failing"]
Verdict = Literal["suspect", "dead"]
MemberState = Literal["alive", "suspect", "dead", "left"]
ProtocolVersion = Annotated[int, Meta(ge=1, le=2**16)]
MemberListDigest = Annotated[bytes, Meta(min_length=16, max_length=16)]
SequenceNumber = Annotated[int, Meta(ge=0, le=2**32 - 1)]
NodeIdCursor = Annotated[bytes, Meta(max_length=16)]
"""One end of a range of node IDs. An empty value means that the range is unbounded on that side."""


class MemberRecord(CompactRecord, frozen=True):
    """A node's signed description of itself.

    `incarnation` versions the record, with the boot epoch in the upper 31 bits and a counter in the
    lower 32. `hosts` are unicast IP addresses or host names, in the order in which to try them.
    `name` and `zone` must be printable, and `zone` is empty if none is configured. `admission`
    proves that a scheduler admitted the node. `disk_fault` is why a scheduler cannot write its
    journal, and is empty if it can. `release` must be printable, and `build` is a hash of the
    node's source code.
    """

    cluster_id: ClusterIdBytes
    incarnation: Count
    phase: MemberPhase
    name: Annotated[str, Meta(max_length=64)]
    hosts: MemberHosts
    port: Annotated[int, Meta(ge=0, le=65535)]
    roles: Annotated[tuple[Literal["peer", "scheduler"], ...], Meta(max_length=2)]
    protocol_min: ProtocolVersion
    protocol_max: ProtocolVersion
    zone: Annotated[str, Meta(max_length=32)]
    admission: EncodedAdmission
    disk_fault: DiskFault
    release: Annotated[str, Meta(max_length=12)]
    build: Annotated[bytes, Meta(max_length=8)]


class Accusation(CompactRecord, frozen=True):
    """A claim by `accuser` that `subject` is suspect or dead at exactly this `incarnation`.

    The signature covers the cluster ID, subject, incarnation and verdict, and is verified with the
    key in the accuser's member record.
    """

    subject: NodeIdBytes
    incarnation: Count
    verdict: Verdict
    accuser: NodeIdBytes
    signature: Signature


T = TypeVar("T")

Page = Annotated[tuple[T, ...], Meta(max_length=MAX_PAGE_ENTRIES)]
MemberRecords = Page[Signed]
Accusations = Page[Accusation]


class Gossip(Message, frozen=True, kw_only=True, tag="g"):
    """A batch of membership updates, sent to a few random members in each gossip interval.

    All other SWIM datagrams piggyback the same fields.
    """

    cluster_id: ClusterIdBytes = field(name="c")
    sender: NodeIdBytes = field(name="s")
    records: MemberRecords = field(name="r", default=())
    accusations: Accusations = field(name="a", default=())


class Ping(Gossip, frozen=True, kw_only=True, tag="p"):
    """A direct probe, sent by the prober or by a helper on its behalf.

    Only the node `target` responds. `incarnation` is the sender's own, and `view` is the last 8
    bytes of the digest of its member list.
    """

    sequence: SequenceNumber = field(name="q")
    target: NodeIdBytes = field(name="n")
    incarnation: Count = field(name="i")
    view: Annotated[bytes, Meta(min_length=8, max_length=8)] = field(name="v")


class IndirectPing(Gossip, frozen=True, kw_only=True, tag="h"):
    """A request that a helper probe `target` after a direct probe timed out (SWIM's ping-req).

    The helper uses the address in its own record of `target`.
    """

    sequence: SequenceNumber = field(name="q")
    target: NodeIdBytes = field(name="n")


class Ack(Gossip, frozen=True, kw_only=True, tag="k"):
    """The response to a probe, sent by the target or forwarded by a helper.

    `outdated` means that the responder lacks the prober's latest record. `differs` means that the
    member lists have diverged beyond what gossip will repair, so a push/pull is needed.
    """

    sequence: SequenceNumber = field(name="q")
    outdated: bool = field(name="o", default=False)
    differs: bool = field(name="d", default=False)


class Nack(Gossip, frozen=True, kw_only=True, tag="x"):
    """A helper's report that its own probe of the target also timed out (Lifeguard)."""

    sequence: SequenceNumber = field(name="q")


Datagram = Gossip | Ping | IndirectPing | Ack | Nack


class TcpPingRequest(Message, frozen=True, kw_only=True, tag="link-ping"):
    """A fallback probe over the control connection, in case UDP is lossy or blocked."""


class TcpPingResponse(Message, frozen=True, kw_only=True, tag="link-pong"):
    """The response to `TcpPingRequest`.

    `view` is as in `Ping`, or empty if the responder is still starting.
    """

    view: Annotated[bytes, Meta(max_length=8)]


class LeaseRenewalRequest(Message, frozen=True, kw_only=True, tag="lease-renewal"):
    """A peer's liveness heartbeat, sent to each of its three lease schedulers in turn.

    `incarnation` is the peer's own, and `digest` is the digest of its member list.
    """

    incarnation: Count
    digest: MemberListDigest


class LeaseRenewalResponse(Message, frozen=True, kw_only=True, tag="lease-renewed"):
    """The digest of the scheduler's member list, with recent changes if the digests differ.

    The changes are limited to 48 KiB. A death is sent as accusations only, which a peer ignores if
    it does not know the member. Any accusations against the peer are included too. If `is_known`
    is false, the scheduler lacks the peer's record and the peer starts a push/pull.
    """

    digest: MemberListDigest
    is_known: bool
    records: MemberRecords
    accusations: Accusations


class SyncOpenRequest(Message, frozen=True, kw_only=True, tag="sync-open"):
    """The first message of a push/pull, which is also how a node joins.

    It carries the digest of the sender's live members, its own record, and the digest of its
    policy. `copy` is the record of another node that tried to join with the receiver's key.
    """

    cluster_id: ClusterIdBytes
    digest: MemberListDigest
    record: Signed
    policy_digest: Count = 0
    copy: Signed | None = None


class SyncOpenResponse(Message, frozen=True, kw_only=True, tag="sync-opened"):
    """The responder's own record and policy digest.

    If `equal` is true, the member lists match and the push/pull is finished.
    """

    equal: bool
    record: Signed
    policy_digest: Count = 0


class SyncEntry(CompactRecord, frozen=True):
    """A summary of one member in the sender's list."""

    node_id: NodeIdBytes
    incarnation: Count
    state: MemberState


class SyncRangeRequest(Message, frozen=True, kw_only=True, tag="sync-range"):
    """A summary of up to 512 members known to the sender whose IDs are in `[start, end)`."""

    start: NodeIdCursor
    end: NodeIdCursor
    entries: Page[SyncEntry]


class SyncRangeResponse(Message, frozen=True, kw_only=True, tag="sync-diff"):
    """The records that the requester lacks (up to 48 KiB), and the IDs that the responder needs.

    The response covers the IDs below `until`, where the next request starts. `until` is empty on
    the last page.
    """

    until: NodeIdCursor
    records: MemberRecords
    accusations: Accusations
    wanted: Page[NodeIdBytes]


class SyncPush(Message, frozen=True, kw_only=True, tag="sync-push"):
    """A notification carrying the records requested in a `SyncRangeResponse` (at most 48 KiB)."""

    records: MemberRecords
    accusations: Accusations
