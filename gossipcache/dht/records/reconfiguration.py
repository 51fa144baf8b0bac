"""Agree on ring changes, and transfer records to their new replicas.

When the live schedulers reported by SWIM differ from the ring, the first live ring member proposes
the next ring. The proposal is a Paxos register replicated on all members of the current ring, so a
majority decides.

If no majority is reachable for a few seconds, the live schedulers choose availability and fork a
new *lineage*. Lineages meet when a partition heals or a standalone node joins a cluster. The ring
with the higher number then absorbs the other, every replica copies from both, and conflicts are
resolved by last writer wins.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from gossipcache.dht.records.acceptor import NEXT_RING_KEY, hash_rows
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

RING_FORK_TIMEOUT_S = 6.0
"""How long to wait for a majority before forking a new lineage."""
TRANSFER_QUORUM_TIMEOUT_S = 3.0
"""How long a new replica waits for a majority of the previous replicas."""
SMALL_RING_QUORUM_TIMEOUT_S = 1.0
"""The timeout for rings of one or two members, where any failure makes a majority impossible."""


@dataclass
class ProposeRing:
    """A change function that sets the next ring, unless one has already been proposed."""

    ring: VersionedRing

    def apply(self, register: Register) -> Register | None:
        """Return a register that holds `ring`, or None if a ring has already been proposed."""
        return None if register.value else Register(version=1, value=encode(self.ring))


class Reconfigurer:
    """One scheduler's side of ring reconfiguration. Call `step` repeatedly to make progress.

    Args:
        get_live_schedulers: Returns the live schedulers, including this one.
        on_transferred: Called with the keys of the records that a state transfer has installed.
        allow_minority: Whether to proceed without a majority. Only tests disable this.
    """

    def __init__(
        self,
        proposer: Proposer,
        get_live_schedulers: Callable[[], Iterable[NodeId]],
        *,
        on_transferred: Callable[[list[TaskId]], None] = lambda _keys: None,
        allow_minority: bool = True,
    ) -> None:
        self._on_transferred = on_transferred
        self._allow_minority = allow_minority
        self._proposer = proposer
        self._acceptor = proposer.acceptor
        self._transport = proposer.transport
        self._rng = proposer.rng
        self._get_live_schedulers = get_live_schedulers
        self._stalled_since: tuple[tuple[int, bytes], float] | None = None
        """The ID of the ring that lacks a majority, and when we first noticed."""

    @property
    def is_stable(self) -> bool:
        """Whether the ring matches the live schedulers and every record has been transferred."""
        acceptor = self._acceptor
        return (
            acceptor.ring.members == tuple(sorted(self._get_live_schedulers()))
            and acceptor.state.is_ready
            and _is_handoff_complete(acceptor.ring)
            and not acceptor.wiped_members
        )

    async def step(self, now: float) -> None:
        """Exchange rings, copy missing records and propose the next ring, as needed."""
        acceptor, live = self._acceptor, tuple(sorted(self._get_live_schedulers()))
        if self.is_stable or acceptor.me not in live:
            return  # If we have missed a ring, the next request will reveal it.
        leader = self._choose_leader(live)
        # A scheduler restored from an old disk may consider itself stable. Contacting it prompts it
        # to check with the leader.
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
        """Return the scheduler that proposes the next ring.

        The others contact only the leader, so a change costs O(n) messages rather than O(n^2).
        """
        ring, wiped = self._acceptor.ring, self._acceptor.wiped_members
        eligible = (NodeId(node) for node in ring.members if node in live and node not in wiped)
        return next(eligible, live[0])

    async def _exchange_rings(self, nodes: Iterable[bytes]) -> dict[NodeId, RingExchangeResponse]:
        """Exchange rings with `nodes`, adopt any newer one, and return the responses."""
        me, request = self._acceptor.me, RingExchangeRequest(ring=self._acceptor.ring)
        responses = await self._transport.multicast(
            {NodeId(node): request for node in nodes if node != me}, lambda _responses: False
        )
        remote_rings = {
            node: response
            for node, response in responses.items()
            if isinstance(response, RingExchangeResponse)
        }
        for node, response in remote_rings.items():
            self._acceptor.observe_ring(node, response.ring)
        return remote_rings

    # Proposing a ring

    async def _propose_next_ring(
        self, live: tuple[NodeId, ...], remote_rings: dict[NodeId, RingExchangeResponse], now: float
    ) -> None:
        acceptor = self._acceptor
        ring = acceptor.ring
        foreign: dict[PreviousRing, None] = {}
        for response in remote_rings.values():
            if response.ring.lineage != ring.lineage and response.ring.number:
                leader = next((node for node in response.ring.members if node in live), None)
                if response.ring.ring_id > ring.ring_id and leader not in (None, acceptor.me):
                    return  # The leader of that ring will absorb ours.
                foreign |= dict.fromkeys((response.ring.as_previous, *response.ring.earlier))
        # Keep live members that did not respond this time, but not those without a ring, which have
        # lost their disk.
        eligible = {
            acceptor.me,
            *(node for node, other in remote_rings.items() if other.ring.number),
        }
        eligible |= {NodeId(node) for node in ring.members if node not in remote_rings}
        members = tuple(node for node in live if node in eligible - acceptor.wiped_members)
        ready = {
            node
            for node, other in remote_rings.items()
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
            return  # Let the pending handoffs finish first.
        number = max([ring.number, *(other.number for other in foreign)]) + 1
        proposed = VersionedRing(number, ring.lineage, members, tuple(dict.fromkeys(earlier)))
        results = await self._proposer.run_write_round({NEXT_RING_KEY: ProposeRing(proposed)})
        decided = results.get(NEXT_RING_KEY)
        if isinstance(decided, Register):
            acceptor.adopt_ring(decode(decided.value, VersionedRing))
            self._stalled_since = None
        elif ring == acceptor.ring and self._should_proceed_without_quorum(
            ring, now, RING_FORK_TIMEOUT_S
        ):
            lineage = self._rng.randbytes(8)
            acceptor.adopt_ring(VersionedRing(number, lineage, members, proposed.earlier))
        await self._exchange_rings(acceptor.ring.members)

    def _should_proceed_without_quorum(
        self, ring: VersionedRing, now: float, timeout_s: float
    ) -> bool:
        """Return whether `ring` has been stalled long enough to proceed without a majority.

        This also records that the ring is currently stalled.
        """
        if self._stalled_since is None or self._stalled_since[0] != ring.ring_id:
            self._stalled_since = ring.ring_id, now
        if len(ring.members) < 3:
            timeout_s = SMALL_RING_QUORUM_TIMEOUT_S
        return self._allow_minority and now - self._stalled_since[1] >= timeout_s

    # State transfer

    async def _copy_missing_records(self, live: tuple[NodeId, ...], now: float) -> None:
        """Copy the records that this scheduler is missing.

        They are read from a majority of their replicas on each earlier ring.
        """
        acceptor = self._acceptor
        ring = acceptor.ring
        sources = {NodeId(node): None for earlier in ring.earlier for node in earlier.members}
        request = StateTransferRequest(ring=ring, since=acceptor.state.rings_since_ready)
        pages, done = await self._fetch_state_transfer_pages(request, sources)
        if acceptor.ring.ring_id != ring.ring_id:
            return
        has_quorum = all(_has_transfer_quorum(done, earlier) for earlier in ring.earlier)
        skip_quorum = ring.earlier[
            0
        ].lineage != ring.lineage or self._should_proceed_without_quorum(
            ring, now, TRANSFER_QUORUM_TIMEOUT_S
        )
        if has_quorum or (skip_quorum and done.keys() >= sources.keys() & set(live)):
            self._on_transferred(acceptor.install_transferred_records(pages))
            self._stalled_since = None

    async def find_missed_writes(self) -> list[TaskId] | None:
        """Return the records whose writes this scheduler missed due to downtime or a disk restore.

        Returns None if a scheduler did not respond or the ring changed meanwhile.
        """
        acceptor = self._acceptor
        ring = acceptor.ring
        # Prefer the version loaded from disk. Writes received since startup would hide the gap.
        newest = acceptor.max_loaded_version or max(
            (register.version for register in acceptor.registers.values()), default=0
        )
        sources = [NodeId(node) for node in ring.members if node != acceptor.me]
        # Versions are timestamps, and two clocks can be skewed in opposite directions.
        request = StateTransferRequest(ring=ring, newer_than=max(0, newest - 2 * MAX_CLOCK_SKEW_MS))
        pages, done = await self._fetch_state_transfer_pages(request, sources)
        if acceptor.ring.ring_id != ring.ring_id or not done.keys() >= set(sources):
            return None
        rows = (row for page in pages for row in page.rows)
        return [
            TaskId(row.key)
            for row in rows
            if row.accepted > acceptor.get_register(row.key).accepted
        ]

    async def _fetch_state_transfer_pages(
        self, first: StateTransferRequest, sources: Iterable[NodeId]
    ) -> tuple[list[StateTransferResponse], dict[NodeId, int]]:
        """Fetch pages from each source until it has no more or stops responding.

        Returns the pages, and the first ring number of each source that finished.
        """
        cursors = dict.fromkeys(sources, b"")
        pages: list[StateTransferResponse] = []
        done: dict[NodeId, int] = {}
        while cursors:
            own_rows = {
                node: self._acceptor.list_compared_rows(after)[0] for node, after in cursors.items()
            }
            requests = {
                node: replace(first, after=after, digest=hash_rows(own_rows[node]))
                for node, after in cursors.items()
            }
            responses = await self._transport.multicast(requests, lambda _responses: False)
            cursors = {}
            for node, response in responses.items():
                if not isinstance(response, StateTransferResponse):
                    continue
                if response.ring is not None:
                    self._acceptor.adopt_ring(response.ring)
                    continue
                rows = own_rows[node] if response.is_match else response.rows
                pages.append(replace(response, rows=rows))
                if response.until:
                    cursors[node] = response.until
                else:
                    done[node] = response.born
        return pages, done


def _is_handoff_complete(ring: VersionedRing) -> bool:
    """Return whether all the previous rings of `ring` have the same members as `ring` itself."""
    return all(earlier.members == ring.members for earlier in ring.earlier)


def _has_transfer_quorum(done: dict[NodeId, int], ring: PreviousRing) -> bool:
    """Return whether a majority of every replica set in `ring` has finished sending its records.

    `done` maps each source to its first ring number. A source whose disk is newer than `ring` has
    none of its data, and counts as missing.
    """
    missing = sum(done.get(NodeId(node), ring.number + 1) > ring.number for node in ring.members)
    return missing <= (1 if len(ring.members) > 2 else 0)
