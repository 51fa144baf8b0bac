"""The messages of push/pulls.

First the digests are compared. If they differ, the asker goes through its member list page by page,
by id. Each side gets only the records and accusations that it lacks.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice

from gossipcache.dht.membership.broadcast import ACCUSATION_BYTES, size_of
from gossipcache.dht.membership.member import Member
from gossipcache.dht.membership.state import View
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

_PAST_ALL = b"\xff" * 17


def open_sync(
    view: View, cluster_id: bytes, decision: int = 0, copy: Signed | None = None
) -> SyncOpenRequest:
    """The first message of a push/pull. `decision` is the number of this node's decision. `copy`:
    see `SyncOpenRequest`."""
    return SyncOpenRequest(
        cluster_id=cluster_id,
        digest=view.table.digest(),
        record=view.me.record,
        decision=decision,
        copy=copy,
    )


def answer_open(view: View, message: SyncOpenRequest, decision: int = 0) -> SyncOpenResponse:
    """The answer, after the asker's record was handled."""
    equal = message.digest == view.table.digest()
    return SyncOpenResponse(equal=equal, record=view.me.record, decision=decision)


def renewed(
    view: View, peer: NodeId, message: LeaseRenewalRequest, changes: Iterable[NodeId]
) -> LeaseRenewalResponse:
    """The answer to a renewal by `peer`. `changes`: the members that changed lately."""
    held, page = view.table.get(peer), _Page(view)
    if held is not None and held.state != "alive":
        page.add(held)
    if message.digest != view.table.digest():
        for node in changes:
            member = view.table.get(node)
            if member is not None and node != peer and not page.is_full:
                page.add(member)
    return LeaseRenewalResponse(
        digest=view.table.digest(),
        is_known=held is not None and held.incarnation >= message.incarnation,
        records=tuple(page.records),
        accusations=tuple(page.accusations),
    )


def range_from(view: View, start: bytes) -> SyncRangeRequest:
    """The page of this list that begins at the id `start`."""
    members = list(islice(view.table.since(start), MAX_PAGE_ENTRIES + 1))
    return SyncRangeRequest(
        start=start,
        end=members[-1].node_id if len(members) > MAX_PAGE_ENTRIES else b"",
        entries=tuple(
            SyncEntry(member.node_id, member.incarnation, member.state)
            for member in members[:MAX_PAGE_ENTRIES]
        ),
    )


def diff(view: View, asked: SyncRangeRequest) -> SyncRangeResponse:
    """What the asker lacks in this range, and what this list lacks."""
    theirs = {NodeId(entry.node_id): entry for entry in asked.entries}
    page = _Page(view)
    wanted: list[NodeId] = []
    until = asked.end
    for member in view.table.since(asked.start):
        if member.node_id >= (asked.end or _PAST_ALL):
            break
        entry = theirs.get(member.node_id)
        if page.is_full:
            until = member.node_id
            break
        if entry is None:
            # Dead members that the asker does not know are left out.
            if member.is_live:
                page.add(member)
        elif _rank(member.incarnation, member.state) > _rank(entry.incarnation, entry.state):
            page.add(member)
        elif _rank(member.incarnation, member.state) < _rank(entry.incarnation, entry.state):
            wanted.append(member.node_id)
    wanted += [
        node
        for node, entry in theirs.items()
        if entry.state in ("alive", "suspect") and view.table.get(node) is None
    ]
    return SyncRangeResponse(
        until=until,
        records=tuple(page.records),
        accusations=tuple(page.accusations),
        wanted=tuple(wanted),
    )


def pushes(view: View, wanted: Iterable[bytes]) -> Iterator[SyncPush]:
    """The records that the other side wanted, in messages of limited size."""
    page = _Page(view)
    for node in wanted:
        member = view.table.get(NodeId(node))
        if member is None:
            continue
        page.add(member)
        if page.is_full:
            yield page.push()
            page = _Page(view)
    if page.records:
        yield page.push()


class _Page:
    """Records and their accusations, up to a size at which one more still fits into a message."""

    def __init__(self, view: View) -> None:
        self._view = view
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
        proofs = () if member.state == "left" else self._view.proofs(member.node_id)
        self.records.append(member.record)
        self.accusations += proofs
        self._size_bytes += size_of(member.record) + ACCUSATION_BYTES * len(proofs)

    def push(self) -> SyncPush:
        return SyncPush(records=tuple(self.records), accusations=tuple(self.accusations))


def _rank(incarnation: int, state: MemberState) -> tuple[int, bool]:
    return incarnation, state in ("dead", "left")
