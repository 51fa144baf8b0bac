"""How the schedulers agree on the next ring, and how new replicas copy their records.

SWIM says which schedulers are alive. If these differ from the ring, its first live member writes
the next ring. This is a register like a record, with all members of the present ring as its
replicas. So a majority decides.

If a majority is missing for some seconds, the live schedulers go on alone, with a new lineage.
Schedulers of different lineages meet after a partition, or when a single node joins a cluster. Then
the ring with the higher number takes in the other one. All replicas copy from both, so no record is
lost, and the later version of a record wins.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from gossipcache.dht.records.acceptor import RING
from gossipcache.dht.records.mutations import CLOCK_SKEW_MS
from gossipcache.dht.records.proposer import Proposer
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.codec import decode, encode
from gossipcache.protocol.messages.paxos import (
    MAX_PREVIOUS_RINGS,
    PreviousRing,
    Register,
    RingExchangeRequest,
    RingExchangeResponse,
    StateTransferRequest,
    StateTransferResponse,
    VersionedRing,
)

ALONE_AFTER_S = 6.0
COPY_ALONE_AFTER_S = 3.0
"""A new replica waits this long for a majority of the earlier ones."""
PAIR_ALONE_AFTER_S = 1.0
"""Of one or two schedulers, the rest is never a majority. So the wait only bridges a short
silence."""


@dataclass
class NextRing:
    """Makes a ring the next one, unless another ring may be the next one already."""

    ring: VersionedRing

    def apply(self, register: Register) -> Register | None:
        """See `Change`."""
        return None if register.value else Register(version=1, value=encode(self.ring))


class Agreement:
    """One scheduler's part in the agreement on the ring. Call `step` again and again."""

    def __init__(
        self,
        proposer: Proposer,
        live: Callable[[], Iterable[NodeId]],
        *,
        may_go_alone: bool = True,
    ) -> None:
        """`live` returns the schedulers that are alive, with this one. `may_go_alone` is False only
        in tests of what a majority guarantees."""
        self._may_go_alone = may_go_alone
        self._proposer = proposer
        self._replica = proposer.replica
        self._network = proposer.network
        self._rng = proposer.rng
        self._live = live
        self._stuck: tuple[tuple[int, bytes], float] | None = None
        """The ring that has no majority, and since when (s)."""

    @property
    def is_settled(self) -> bool:
        """Whether the ring has all live schedulers, and all records are where they belong, as far
        as this scheduler knows."""
        replica = self._replica
        return (
            replica.ring.members == tuple(sorted(self._live()))
            and replica.state.is_ready
            and _is_closed(replica.ring)
            and not replica.lost
        )

    async def step(self, now: float) -> None:
        """Greets others, proposes the next ring, and copies records, if that is needed."""
        replica, live = self._replica, tuple(sorted(self._live()))
        if self.is_settled or replica.me not in live:
            return  # If it missed a ring, it learns of that by the next request.
        leader = self._leader(live)
        # A scheduler on an old disk may believe that all is well. Once greeted, it turns to the
        # leader.
        some = (leader, *sorted(replica.lost))
        greeted = await self._greet(live if leader == replica.me else some)
        if not replica.ring.number:
            if not any(one.ring.number for one in greeted.values()) and live[0] == replica.me:
                replica.begin(self._rng.randbytes(8))
            return
        if not replica.state.is_ready:
            await self._copy(live, now)
        if leader == replica.me == self._leader(live):
            await self._lead(live, greeted, now)

    def _leader(self, live: tuple[NodeId, ...]) -> NodeId:
        """The scheduler that proposes the next ring. The others greet only this one, so the cost
        of a change grows with the number of schedulers, not with its square."""
        ring, lost = self._replica.ring, self._replica.lost
        able = (NodeId(node) for node in ring.members if node in live and node not in lost)
        return next(able, live[0])

    async def _greet(self, nodes: Iterable[bytes]) -> dict[NodeId, RingExchangeResponse]:
        """Exchanges rings with `nodes`, and takes a newer one. Returns the answers."""
        me, greet = self._replica.me, RingExchangeRequest(ring=self._replica.ring)
        answers = await self._network.ask(
            {NodeId(node): greet for node in nodes if node != me}, lambda _answers: False
        )
        greeted = {
            node: one for node, one in answers.items() if isinstance(one, RingExchangeResponse)
        }
        for node, answer in greeted.items():
            self._replica.meet(node, answer.ring)
        return greeted

    # The next ring

    async def _lead(
        self, live: tuple[NodeId, ...], greeted: dict[NodeId, RingExchangeResponse], now: float
    ) -> None:
        """Proposes the next ring to the members of the present one."""
        replica = self._replica
        ring = replica.ring
        foreign: dict[PreviousRing, None] = {}
        for answer in greeted.values():
            if answer.ring.lineage != ring.lineage and answer.ring.number:
                leader = next((node for node in answer.ring.members if node in live), None)
                if answer.ring.ring_id > ring.ring_id and leader not in (None, replica.me):
                    return  # The leader of that ring takes in this one.
                foreign |= dict.fromkeys((answer.ring.as_previous, *answer.ring.earlier))
        # A live scheduler may be silent for a moment. One that lost its disk has no ring.
        able = {replica.me, *(node for node, one in greeted.items() if one.ring.number)}
        able |= {NodeId(node) for node in ring.members if node not in greeted}
        members = tuple(node for node in live if node in able - replica.lost)
        ready = {
            n for n, one in greeted.items() if one.is_ready and one.ring.ring_id == ring.ring_id
        }
        if replica.state.is_ready:
            ready.add(replica.me)
        all_ready = ready.issuperset(ring.members)
        if members == ring.members and not foreign and (_is_closed(ring) or not all_ready):
            return
        earlier = (ring.as_previous, *foreign, *(() if all_ready else ring.earlier))
        if len(earlier) > MAX_PREVIOUS_RINGS:
            return  # Records are copied first.
        number = max([ring.number, *(one.number for one in foreign)]) + 1
        plan = VersionedRing(number, ring.lineage, members, tuple(dict.fromkeys(earlier)))
        decided = (await self._proposer.write_once({RING: NextRing(plan)})).get(RING)
        if isinstance(decided, Register):
            replica.adopt(decode(decided.value, VersionedRing))
            self._stuck = None
        elif ring == replica.ring and self._is_stuck(ring, now, ALONE_AFTER_S):
            lineage = self._rng.randbytes(8)
            replica.adopt(VersionedRing(number, lineage, members, plan.earlier))
        await self._greet(replica.ring.members)

    def _is_stuck(self, ring: VersionedRing, now: float, wait_s: float) -> bool:
        """Whether the work for this ring has failed for so long that the live schedulers go on
        alone."""
        if self._stuck is None or self._stuck[0] != ring.ring_id:
            self._stuck = ring.ring_id, now
        if len(ring.members) < 3:
            wait_s = PAIR_ALONE_AFTER_S
        return self._may_go_alone and now - self._stuck[1] >= wait_s

    # Copying

    async def _copy(self, live: tuple[NodeId, ...], now: float) -> None:
        """Copies the records that this scheduler lacks, from a majority of their replicas on each
        earlier ring."""
        replica = self._replica
        ring = replica.ring
        sources = {NodeId(node): None for one in ring.earlier for node in one.members}
        question = StateTransferRequest(ring=ring, since=replica.state.since)
        pages, done = await self._ask_for_copies(question, sources)
        if replica.ring.ring_id != ring.ring_id:
            return
        is_enough = all(_covers(done, one) for one in ring.earlier)
        is_alone = ring.earlier[0].lineage != ring.lineage or self._is_stuck(
            ring, now, COPY_ALONE_AFTER_S
        )
        if is_enough or (is_alone and done.keys() >= sources.keys() & set(live)):
            replica.take_copies(pages)
            self._stuck = None

    async def find_missed(self) -> list[TaskId] | None:
        """The records that others have stored while this scheduler was down, or since its disk was
        copied. None if not all have answered, or if the ring has changed."""
        replica = self._replica
        ring = replica.ring
        # Others may have written here since the start, which says nothing of the time before.
        newest = replica.newest_on_disk or max(
            (one.version for one in replica.registers.values()), default=0
        )
        sources = [NodeId(node) for node in ring.members if node != replica.me]
        # Versions are times, and one clock can be ahead while the other is behind.
        question = StateTransferRequest(ring=ring, newer_than=max(0, newest - 2 * CLOCK_SKEW_MS))
        pages, done = await self._ask_for_copies(question, sources)
        if replica.ring.ring_id != ring.ring_id or not done.keys() >= set(sources):
            return None
        rows = (row for page in pages for row in page.rows)
        return [TaskId(row.key) for row in rows if row.accepted > replica.find(row.key).accepted]

    async def _ask_for_copies(
        self, first: StateTransferRequest, sources: Iterable[NodeId]
    ) -> tuple[list[StateTransferResponse], dict[NodeId, int]]:
        """Asks until each source has sent its last page, or is silent. Also returns the sources
        that did, each with the first ring that it knows."""
        questions = dict.fromkeys(sources, first)
        pages: list[StateTransferResponse] = []
        done: dict[NodeId, int] = {}
        while questions:
            answers = await self._network.ask(questions, lambda _answers: False)
            questions = {}
            for node, answer in answers.items():
                if not isinstance(answer, StateTransferResponse):
                    continue
                if answer.ring is not None:
                    self._replica.adopt(answer.ring)
                    continue
                pages.append(answer)
                if answer.until:
                    questions[node] = replace(first, after=answer.until)
                else:
                    done[node] = answer.born
        return pages, done


def _is_closed(ring: VersionedRing) -> bool:
    """Whether nobody copies from other schedulers than those of this ring."""
    return all(one.members == ring.members for one in ring.earlier)


def _covers(done: dict[NodeId, int], ring: PreviousRing) -> bool:
    """Whether a majority of the replicas of each record have answered. One of three may be missing.
    `done` has the sources with the first ring that they know."""
    silent = sum(done.get(NodeId(node), ring.number + 1) > ring.number for node in ring.members)
    return silent <= (1 if len(ring.members) > 2 else 0)
