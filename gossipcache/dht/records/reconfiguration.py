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

from gossipcache.dht.records.acceptor import NEXT_RING_KEY
from gossipcache.dht.records.mutations import MAX_CLOCK_SKEW_MS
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

FORK_TIMEOUT_S = 6.0
COPY_QUORUM_TIMEOUT_S = 3.0
"""A new replica waits this long for a majority of the earlier ones."""
SMALL_RING_TIMEOUT_S = 1.0
"""Of one or two schedulers, the rest is never a majority. So the wait only bridges a short
silence."""


@dataclass
class ProposeRing:
    """Makes a ring the next one, unless another ring may be the next one already."""

    ring: VersionedRing

    def apply(self, register: Register) -> Register | None:
        """See `Tamper`."""
        return None if register.value else Register(version=1, value=encode(self.ring))


class Reconfigurer:
    """One scheduler's part in the agreement on the ring. Call `step` again and again."""

    def __init__(
        self,
        proposer: Proposer,
        get_live_schedulers: Callable[[], Iterable[NodeId]],
        *,
        allow_minority: bool = True,
    ) -> None:
        """`live` returns the schedulers that are alive, with this one. `may_go_alone` is False only
        in tests of what a majority guarantees."""
        self._allow_minority = allow_minority
        self._proposer = proposer
        self._acceptor = proposer.acceptor
        self._transport = proposer.transport
        self._rng = proposer.rng
        self._get_live_schedulers = get_live_schedulers
        self._stalled_since: tuple[tuple[int, bytes], float] | None = None
        """The ring that has no majority, and since when (s)."""

    @property
    def is_stable(self) -> bool:
        """Whether the ring has all live schedulers, and all records are where they belong, as far
        as this scheduler knows."""
        acceptor = self._acceptor
        return (
            acceptor.ring.members == tuple(sorted(self._get_live_schedulers()))
            and acceptor.state.is_ready
            and _is_handoff_complete(acceptor.ring)
            and not acceptor.wiped_members
        )

    async def step(self, now: float) -> None:
        """Greets others, proposes the next ring, and copies records, if that is needed."""
        acceptor, live = self._acceptor, tuple(sorted(self._get_live_schedulers()))
        if self.is_stable or acceptor.me not in live:
            return  # If it missed a ring, it learns of that by the next request.
        leader = self._choose_leader(live)
        # A scheduler on an old disk may believe that all is well. Once greeted, it turns to the
        # leader.
        targets = (leader, *sorted(acceptor.wiped_members))
        remote_rings = await self._exchange_rings(live if leader == acceptor.me else targets)
        if not acceptor.ring.number:
            if (
                not any(response.ring.number for response in remote_rings.values())
                and live[0] == acceptor.me
            ):
                acceptor.bootstrap_ring(self._rng.randbytes(8))
            return
        if not acceptor.state.is_ready:
            await self._copy_missing_records(live, now)
        if leader == acceptor.me == self._choose_leader(live):
            await self._propose_next_ring(live, remote_rings, now)

    def _choose_leader(self, live: tuple[NodeId, ...]) -> NodeId:
        """The scheduler that proposes the next ring. The others greet only this one, so the cost
        of a change grows with the number of schedulers, not with its square."""
        ring, wiped = self._acceptor.ring, self._acceptor.wiped_members
        eligible = (NodeId(node) for node in ring.members if node in live and node not in wiped)
        return next(eligible, live[0])

    async def _exchange_rings(self, nodes: Iterable[bytes]) -> dict[NodeId, RingExchangeResponse]:
        """Exchanges rings with `nodes`, and takes a newer one. Returns the answers."""
        me, request = self._acceptor.me, RingExchangeRequest(ring=self._acceptor.ring)
        responses = await self._transport.multicast(
            {NodeId(node): request for node in nodes if node != me}, lambda _responses: False
        )
        remote_rings = {
            node: response
            for node, response in responses.items()
            if isinstance(response, RingExchangeResponse)
        }
        for node, answer in remote_rings.items():
            self._acceptor.observe_ring(node, answer.ring)
        return remote_rings

    # The next ring

    async def _propose_next_ring(
        self, live: tuple[NodeId, ...], remote_rings: dict[NodeId, RingExchangeResponse], now: float
    ) -> None:
        """Proposes the next ring to the members of the present one."""
        acceptor = self._acceptor
        ring = acceptor.ring
        foreign: dict[PreviousRing, None] = {}
        for response in remote_rings.values():
            if response.ring.lineage != ring.lineage and response.ring.number:
                leader = next((node for node in response.ring.members if node in live), None)
                if response.ring.ring_id > ring.ring_id and leader not in (None, acceptor.me):
                    return  # The leader of that ring takes in this one.
                foreign |= dict.fromkeys((response.ring.as_previous, *response.ring.earlier))
        # A live scheduler may be silent for a moment. One that lost its disk has no ring.
        eligible = {
            acceptor.me,
            *(node for node, other in remote_rings.items() if other.ring.number),
        }
        eligible |= {NodeId(node) for node in ring.members if node not in remote_rings}
        members = tuple(node for node in live if node in eligible - acceptor.wiped_members)
        ready = {
            n
            for n, other in remote_rings.items()
            if other.is_ready and other.ring.ring_id == ring.ring_id
        }
        if acceptor.state.is_ready:
            ready.add(acceptor.me)
        all_ready = ready.issuperset(ring.members)
        if (
            members == ring.members
            and not foreign
            and (_is_handoff_complete(ring) or not all_ready)
        ):
            return
        earlier = (ring.as_previous, *foreign, *(() if all_ready else ring.earlier))
        if len(earlier) > MAX_PREVIOUS_RINGS:
            return  # Records are copied first.
        number = max([ring.number, *(other.number for other in foreign)]) + 1
        proposed = VersionedRing(number, ring.lineage, members, tuple(dict.fromkeys(earlier)))
        decided = (await self._proposer.write_once({NEXT_RING_KEY: ProposeRing(proposed)})).get(
            NEXT_RING_KEY
        )
        if isinstance(decided, Register):
            acceptor.adopt_ring(decode(decided.value, VersionedRing))
            self._stalled_since = None
        elif ring == acceptor.ring and self._should_skip_quorum(ring, now, FORK_TIMEOUT_S):
            lineage = self._rng.randbytes(8)
            acceptor.adopt_ring(VersionedRing(number, lineage, members, proposed.earlier))
        await self._exchange_rings(acceptor.ring.members)

    def _should_skip_quorum(self, ring: VersionedRing, now: float, timeout_s: float) -> bool:
        """Whether the work for this ring has failed for so long that the live schedulers go on
        alone."""
        if self._stalled_since is None or self._stalled_since[0] != ring.ring_id:
            self._stalled_since = ring.ring_id, now
        if len(ring.members) < 3:
            timeout_s = SMALL_RING_TIMEOUT_S
        return self._allow_minority and now - self._stalled_since[1] >= timeout_s

    # Copying

    async def _copy_missing_records(self, live: tuple[NodeId, ...], now: float) -> None:
        """Copies the records that this scheduler lacks, from a majority of their replicas on each
        earlier ring."""
        acceptor = self._acceptor
        ring = acceptor.ring
        sources = {NodeId(node): None for earlier in ring.earlier for node in earlier.members}
        request = StateTransferRequest(ring=ring, since=acceptor.state.rings_since_ready)
        pages, done = await self._fetch_pages(request, sources)
        if acceptor.ring.ring_id != ring.ring_id:
            return
        has_quorum = all(_has_copy_quorum(done, earlier) for earlier in ring.earlier)
        skip_quorum = ring.earlier[0].lineage != ring.lineage or self._should_skip_quorum(
            ring, now, COPY_QUORUM_TIMEOUT_S
        )
        if has_quorum or (skip_quorum and done.keys() >= sources.keys() & set(live)):
            acceptor.install_copies(pages)
            self._stalled_since = None

    async def find_missed_writes(self) -> list[TaskId] | None:
        """The records that others have stored while this scheduler was down, or since its disk was
        copied. None if not all have answered, or if the ring has changed."""
        acceptor = self._acceptor
        ring = acceptor.ring
        # Others may have written here since the start, which says nothing of the time before.
        newest = acceptor.max_loaded_version or max(
            (register.version for register in acceptor.registers.values()), default=0
        )
        sources = [NodeId(node) for node in ring.members if node != acceptor.me]
        # Versions are times, and one clock can be ahead while the other is behind.
        request = StateTransferRequest(ring=ring, newer_than=max(0, newest - 2 * MAX_CLOCK_SKEW_MS))
        pages, done = await self._fetch_pages(request, sources)
        if acceptor.ring.ring_id != ring.ring_id or not done.keys() >= set(sources):
            return None
        rows = (row for page in pages for row in page.rows)
        return [
            TaskId(row.key)
            for row in rows
            if row.accepted > acceptor.get_register(row.key).accepted
        ]

    async def _fetch_pages(
        self, first: StateTransferRequest, sources: Iterable[NodeId]
    ) -> tuple[list[StateTransferResponse], dict[NodeId, int]]:
        """Asks until each source has sent its last page, or is silent. Also returns the sources
        that did, each with the first ring that it knows."""
        requests = dict.fromkeys(sources, first)
        pages: list[StateTransferResponse] = []
        done: dict[NodeId, int] = {}
        while requests:
            responses = await self._transport.multicast(requests, lambda _responses: False)
            requests = {}
            for node, response in responses.items():
                if not isinstance(response, StateTransferResponse):
                    continue
                if response.ring is not None:
                    self._acceptor.adopt_ring(response.ring)
                    continue
                pages.append(response)
                if response.until:
                    requests[node] = replace(first, after=response.until)
                else:
                    done[node] = response.born
        return pages, done


def _is_handoff_complete(ring: VersionedRing) -> bool:
    """Whether nobody copies from other schedulers than those of this ring."""
    return all(earlier.members == ring.members for earlier in ring.earlier)


def _has_copy_quorum(done: dict[NodeId, int], ring: PreviousRing) -> bool:
    """Whether a majority of the replicas of each record have answered. One of three may be missing.
    `done` has the sources with the first ring that they know."""
    missing = sum(done.get(NodeId(node), ring.number + 1) > ring.number for node in ring.members)
    return missing <= (1 if len(ring.members) > 2 else 0)
