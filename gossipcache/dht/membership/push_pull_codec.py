"""Build the messages of the push/pull and lease protocols.

The two sides first compare digests. On a mismatch, the initiator sends a summary of its member list
in pages ordered by ID, and each side receives only the records and accusations it is missing.
"""

from collections.abc import Iterable, Iterator
from itertools import islice

from gossipcache.dht.membership.broadcast import ACCUSATION_BYTES, max_encoded_size
from gossipcache.dht.membership.member import Member
from gossipcache.dht.membership.state import MembershipState
from gossipcache.model.ids import NodeId
from gossipcache.protocol.messages.membership import (
    MAX_PAGE_BYTES,
    MAX_PAGE_ENTRIES,
    Accusation,
    LeaseRenewalRequest,
    LeaseRenewalResponse,
    MemberState,
    SyncEntry,
    SyncOpenRequest,
    SyncOpenResponse,
    SyncPush,
    SyncRangeRequest,
    SyncRangeResponse,
)
from gossipcache.protocol.signing import Signed

_AFTER_LAST_ID = b"\xff" * 17


def build_open_request(
    membership: MembershipState,
    cluster_id: bytes,
    policy_digest: int = 0,
    conflicting_record: Signed | None = None,
) -> SyncOpenRequest:
    """Build the message that opens a push/pull.

    `conflicting_record` warns the recipient that another node is using its key.
    """
    return SyncOpenRequest(
        cluster_id=cluster_id,
        digest=membership.table.digest(),
        record=membership.me.record,
        policy_digest=policy_digest,
        copy=conflicting_record,
    )


def build_open_response(
    membership: MembershipState, message: SyncOpenRequest, policy_digest: int = 0
) -> SyncOpenResponse:
    """Build the response to `message`. Apply the initiator's record before calling this."""
    equal = message.digest == membership.table.digest()
    return SyncOpenResponse(equal=equal, record=membership.me.record, policy_digest=policy_digest)


def build_lease_response(
    membership: MembershipState,
    peer: NodeId,
    message: LeaseRenewalRequest,
    changes: Iterable[NodeId],
) -> LeaseRenewalResponse:
    """Build the response to a lease renewal, including `changes` if the digests differ."""
    peer_member, batch = membership.table.get(peer), _RecordBatch(membership)
    if peer_member is not None and peer_member.state != "alive":
        batch.add(peer_member)
    if message.digest != membership.table.digest():
        for node in changes:
            member = membership.table.get(node)
            if member is None or node == peer or batch.is_full:
                continue
            if member.state == "dead":
                # Its record would introduce it to a peer that has joined since its death.
                batch.add_accusations(member)
            else:
                batch.add(member)
    return LeaseRenewalResponse(
        digest=membership.table.digest(),
        is_known=peer_member is not None and peer_member.incarnation >= message.incarnation,
        records=tuple(batch.records),
        accusations=tuple(batch.accusations),
    )


def build_range_request(membership: MembershipState, start: bytes) -> SyncRangeRequest:
    """Summarize one page of our member list, starting at the ID `start`."""
    members = list(islice(membership.table.iter_from(start), MAX_PAGE_ENTRIES + 1))
    return SyncRangeRequest(
        start=start,
        end=members[-1].node_id if len(members) > MAX_PAGE_ENTRIES else b"",
        entries=tuple(
            SyncEntry(member.node_id, member.incarnation, member.state)
            for member in members[:MAX_PAGE_ENTRIES]
        ),
    )


def build_range_response(
    membership: MembershipState, request: SyncRangeRequest
) -> SyncRangeResponse:
    """Return the updates that the initiator is missing, and the IDs of those that we lack."""
    remote_entries = {entry.node_id: entry for entry in request.entries}
    batch = _RecordBatch(membership)
    wanted: list[NodeId] = []
    until = request.end
    for member in membership.table.iter_from(request.start):
        if member.node_id >= (request.end or _AFTER_LAST_ID):
            break
        entry = remote_entries.get(member.node_id)
        if batch.is_full:
            until = member.node_id
            break
        if entry is None:
            # There is no point in introducing a member that is already dead.
            if member.is_live:
                batch.add(member)
            continue
        ours = _get_record_precedence(member.incarnation, member.state)
        theirs = _get_record_precedence(entry.incarnation, entry.state)
        if ours > theirs:
            batch.add(member)
        elif ours < theirs:
            wanted.append(member.node_id)
    wanted += [
        node
        for node, entry in remote_entries.items()
        if entry.state in ("alive", "suspect") and membership.table.get(node) is None
    ]
    return SyncRangeResponse(
        until=until,
        records=tuple(batch.records),
        accusations=tuple(batch.accusations),
        wanted=tuple(wanted),
    )


def iter_push_messages(membership: MembershipState, wanted: Iterable[NodeId]) -> Iterator[SyncPush]:
    """Yield the requested records, split into messages of bounded size."""
    batch = _RecordBatch(membership)
    for node in wanted:
        member = membership.table.get(node)
        if member is None:
            continue
        batch.add(member)
        if batch.is_full:
            yield batch.to_message()
            batch = _RecordBatch(membership)
    if batch.records:
        yield batch.to_message()


class _RecordBatch:
    """The records and accusations for one message.

    `is_full` becomes true early enough that the last member added still fits in the message.
    """

    def __init__(self, membership: MembershipState) -> None:
        self._membership = membership
        self._size_bytes = 0
        self.records: list[Signed] = []
        self.accusations: list[Accusation] = []

    @property
    def is_full(self) -> bool:
        return (
            self._size_bytes >= MAX_PAGE_BYTES
            or max(len(self.records), len(self.accusations)) > MAX_PAGE_ENTRIES - 8
        )

    def add(self, member: Member) -> None:
        self.records.append(member.record)
        self._size_bytes += max_encoded_size(member.record)
        if member.state != "left":
            self.add_accusations(member)

    def add_accusations(self, member: Member) -> None:
        accusations = self._membership.get_accusations(member.node_id)
        self.accusations += accusations
        self._size_bytes += ACCUSATION_BYTES * len(accusations)

    def to_message(self) -> SyncPush:
        return SyncPush(records=tuple(self.records), accusations=tuple(self.accusations))


def _get_record_precedence(incarnation: int, state: MemberState) -> tuple[int, bool]:
    return incarnation, state in ("dead", "left")
