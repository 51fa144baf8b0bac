"""Agree on ring changes, and transfer records to their new replicas.

When the live schedulers reported by SWIM differ from the ring, the first live ring member proposes
the next ring. The proposal is a Paxos register replicated on all members of the current ring, so a
majority decides.

A timeout never weakens a quorum. If the records cannot be transferred because too many members are
offline, the ring stays as it is, and the records that need those members are *degraded*. Only when
they are all gone for good do the survivors start a new epoch from the records that they have.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass

from gossipcache.dht.records.acceptor import NEXT_RING_KEY, StateTransfer, get_replicas, quorum_size
from gossipcache.dht.records.epoch import create_epoch
from gossipcache.dht.records.proposer import Proposer
from gossipcache.dht.ring import RECORD_REPLICAS
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.codec import decode, encode
from gossipcache.protocol.messages.paxos import (
    MAX_PREVIOUS_RINGS,
    PreviousRing,
    Register,
    RingExchangeRequest,
    RingExchangeResponse,
    RingMembers,
    StateTransferResponse,
    VersionedRing,
)

RingResponses = dict[NodeId, RingExchangeResponse]


@dataclass(frozen=True, slots=True)
class SchedulerView:
    """What a scheduler knows of the others, apart from the ring."""

    list_live: Callable[[], Iterable[NodeId]]
    """Returns the available schedulers, including this node if it is one."""
    is_forgotten: Callable[[NodeId], bool]
    """Returns whether a member that is not live is known to be gone for good."""
    may_found_ring: Callable[[], bool]
    """Returns whether every scheduler that could have a ring is live."""
    get_known_epoch: Callable[[], int] = lambda: 0
    """Returns a value that a new epoch must exceed, such as that of a record which was read."""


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
        on_transferred: Called with the keys of the records that a state transfer has installed.
    """

    def __init__(
        self,
        proposer: Proposer,
        view: SchedulerView,
        *,
        on_transferred: Callable[[list[TaskId]], None] = lambda _keys: None,
    ) -> None:
        self._on_transferred = on_transferred
        self._proposer = proposer
        self._acceptor = proposer.acceptor
        self._transport = proposer.transport
        self._view = view
        self._consulted: set[NodeId] = set()
        """The live schedulers as of the last step, which would have revealed a newer ring."""
        self._has_seen_ring = False
        """Whether another scheduler had a ring at the last step in which we had none."""
        self._transfer: StateTransfer | None = None
        """The unfinished state transfer, which the next step resumes."""

    @property
    def is_stable(self) -> bool:
        """Whether the ring has the right members and every record has been transferred."""
        acceptor = self._acceptor
        return (
            acceptor.ring.members == self._choose_members(self._list_live())
            and acceptor.state.is_ready
            and _is_handoff_complete(acceptor.ring)
            and not acceptor.wiped_members
        )

    @property
    def is_joining(self) -> bool:
        """Whether this scheduler is not on the ring, but the others may be adding it."""
        acceptor = self._acceptor
        if acceptor.me in acceptor.ring.members or acceptor.me in acceptor.leaving_members:
            return False
        return acceptor.me in self._list_live() and not self.is_degraded()

    def list_needed_members(self) -> list[NodeId]:
        """Return the schedulers that may store records."""
        ring = self._acceptor.ring
        needed = {node for item in (ring.as_previous, *ring.earlier) for node in item.members}
        return sorted(needed)

    def list_offline_members(self) -> list[NodeId]:
        """Return the schedulers that may store records, but are not live."""
        live = self._list_live()
        return [node for node in self.list_needed_members() if node not in live]

    def is_degraded(self, key: TaskId | None = None) -> bool:
        """Return whether a record, by default any, needs an offline scheduler for its quorum."""
        ring, live = self._acceptor.ring, self._list_live()
        if not self._consulted.issuperset(live):
            return False
        if not ring.number:
            return not (self._view.may_found_ring() or self._has_seen_ring)
        live = [node for node in live if node not in self._acceptor.wiped_members]
        if key is None:
            return self.is_transfer_blocked or not has_quorums(ring.as_previous, live)
        replicas = get_replicas(ring.members, key)
        return sum(node in live for node in replicas) < quorum_size(replicas)

    @property
    def is_transfer_blocked(self) -> bool:
        """Whether new replicas cannot copy their records. Those that lack a quorum are degraded."""
        ring, live = self._acceptor.ring, self._list_live()
        return not all(has_quorums(earlier, live) for earlier in ring.earlier)

    async def step(self, now_s: float) -> None:
        """Exchange rings, copy missing records and propose the next ring, as needed.

        `now_s` is the Unix time, which a new epoch records.
        """
        acceptor, live = self._acceptor, self._list_live()
        acceptor.leaving_members.intersection_update(live)
        if self.is_stable or acceptor.me not in live:
            self._consulted = set(live)
            return  # If we have missed a ring, the next request will reveal it.
        leader = self._choose_leader(live)
        # A scheduler restored from an old disk may consider itself stable. Contacting it prompts it
        # to check with the leader.
        targets = (leader, *sorted(acceptor.wiped_members | acceptor.leaving_members))
        is_broadcast = leader == acceptor.me or not acceptor.ring.number
        responses = await self.exchange_rings(live if is_broadcast else targets)
        self._consulted = set(live)
        if not acceptor.ring.number:
            self._has_seen_ring = any(other.ring.number for other in responses.values())
            is_first = live[0] == acceptor.me and len(responses) == len(live) - 1
            # A scheduler that has joined during the exchange may be founding a ring too.
            is_first = is_first and live == self._list_live()
            if is_first and not self._has_seen_ring and self._view.may_found_ring():
                known_epoch = self._view.get_known_epoch()
                acceptor.bootstrap_ring(create_epoch(known_epoch, now_s, self._proposer.rng))
            return
        if not acceptor.state.is_ready:
            await self._copy_missing_records(live)
        if leader == acceptor.me == self._choose_leader(live):
            responses[acceptor.me] = acceptor.describe_ring()
            await self._advance_ring(live, responses, now_s)

    def _list_live(self) -> list[NodeId]:
        return sorted(self._view.list_live())

    def _choose_leader(self, live: list[NodeId]) -> NodeId:
        """Return the scheduler that proposes the next ring.

        The others contact only the leader, so a change costs O(n) messages rather than O(n^2).
        """
        ring, wiped = self._acceptor.ring, self._acceptor.wiped_members
        return min(live, key=lambda node: (node in wiped, node not in ring.members))

    def _choose_members(self, eligible: Collection[NodeId]) -> tuple[NodeId, ...]:
        """Return the members that the ring should have, given the live schedulers that may join.

        Offline members stay if the ring would otherwise have fewer than three. Removing them would
        let a single scheduler commit records, which its death would then lose.
        """
        acceptor, live = self._acceptor, self._list_live()
        members = [node for node in eligible if node not in acceptor.leaving_members]
        offline = [
            node
            for node in acceptor.ring.members
            if node not in live and not self._view.is_forgotten(node)
        ]
        return tuple(sorted([*members, *offline[: max(0, RECORD_REPLICAS - len(members))]]))

    async def exchange_rings(self, nodes: Iterable[NodeId]) -> RingResponses:
        """Exchange rings with `nodes`, adopt any newer one, and return the responses."""
        acceptor = self._acceptor
        request = RingExchangeRequest(
            ring=acceptor.ring, is_leaving=acceptor.me in acceptor.leaving_members
        )
        received = await self._transport.multicast(
            {node: request for node in nodes if node != acceptor.me}, lambda _: False
        )
        responses = {
            node: response
            for node, response in received.items()
            if isinstance(response, RingExchangeResponse)
        }
        for node, response in responses.items():
            acceptor.observe_ring(node, response.ring)
            acceptor.set_leaving(node, response.is_leaving)
        return responses

    # Choosing the next ring

    async def _advance_ring(
        self, live: list[NodeId], responses: RingResponses, now_s: float
    ) -> None:
        acceptor, ring = self._acceptor, self._acceptor.ring
        # Keep live members that did not respond this time, but not those without a ring, which have
        # lost their disk.
        members = self._choose_members(
            [
                node
                for node in live
                if node not in acceptor.wiped_members
                and (responses[node].ring.number if node in responses else node in ring.members)
            ]
        )
        ready = [
            node
            for node, other in responses.items()
            if other.is_ready and other.ring.ring_id == ring.ring_id
        ]
        # A transfer reads two replicas of each record, so one offline member may be unready.
        is_ready = has_quorums(ring.as_previous, ready) and all(
            node in ready or node not in members or node not in live for node in ring.members
        )
        earlier = (ring.as_previous, *(() if is_ready else ring.earlier))
        proposed = VersionedRing(ring.number + 1, ring.epoch, members, earlier)
        if not all(has_quorums(item, _list_sources(item, live, responses)) for item in earlier):
            self._start_epoch_if_forgotten(members, responses, now_s)
        elif members == ring.members and (_is_handoff_complete(ring) or not is_ready):
            return
        elif has_quorums(proposed.as_previous, live) and len(earlier) <= MAX_PREVIOUS_RINGS:
            results = await self._proposer.run_write_round({NEXT_RING_KEY: ProposeRing(proposed)})
            decided = results.get(NEXT_RING_KEY)
            if isinstance(decided, Register):
                acceptor.adopt_ring(decode(decided.value, VersionedRing))
        if acceptor.ring != ring:
            await self.exchange_rings(live)

    def _start_epoch_if_forgotten(
        self, members: tuple[NodeId, ...], responses: RingResponses, now_s: float
    ) -> None:
        """Start a new epoch if every scheduler that may store records has responded or is gone."""
        ring, needed = self._acceptor.ring, self.list_needed_members()
        if members and all(node in responses or self._view.is_forgotten(node) for node in needed):
            survivors = tuple(sorted(node for node in responses if responses[node].ring.number))
            epoch = create_epoch(
                max(ring.epoch, self._view.get_known_epoch()), now_s, self._proposer.rng
            )
            earlier = (PreviousRing(ring.number, survivors, is_forced=True),)
            self._acceptor.adopt_ring(VersionedRing(ring.number + 1, epoch, members, earlier))

    # State transfer

    async def _copy_missing_records(self, live: list[NodeId]) -> None:
        """Copy the records that this scheduler is missing.

        They are read from a majority of their replicas on each earlier ring.
        """
        acceptor = self._acceptor
        ring = acceptor.ring
        if not all(has_quorums(earlier, live) for earlier in ring.earlier):
            return
        sources = {node: None for node in live for item in ring.earlier if node in item.members}
        transfer = await self._run_transfer(sources, acceptor.state.rings_since_ready)
        # A source whose disk is newer than a ring has none of its data.
        if acceptor.ring.ring_id == ring.ring_id and all(
            has_quorums(item, [n for n, born in transfer.finished.items() if born <= item.number])
            for item in ring.earlier
        ):
            self._transfer = None
            self._on_transferred(acceptor.install_transferred_records(transfer))

    async def find_missed_writes(self) -> list[TaskId] | None:
        """Return the records whose writes this scheduler missed due to downtime or a disk restore.

        Returns None if a scheduler did not respond or the ring changed meanwhile.
        """
        acceptor = self._acceptor
        ring = acceptor.ring
        sources = [
            node for node in self._list_live() if node in ring.members and node != acceptor.me
        ]
        transfer = await self._run_transfer(sources, None)
        if acceptor.ring.ring_id != ring.ring_id or not transfer.finished.keys() >= set(sources):
            return None
        self._transfer = None
        rows = transfer.rows.items()
        return [key for key, row in rows if row.accepted > acceptor.get_register(key).accepted]

    async def _run_transfer(
        self, sources: Iterable[NodeId], since: tuple[RingMembers, ...] | None
    ) -> StateTransfer:
        """Fetch the remaining pages from each source until it has no more or stops responding."""
        acceptor, transfer = self._acceptor, self._transfer
        if transfer is None or (transfer.ring, transfer.since) != (acceptor.ring, since):
            transfer = self._transfer = StateTransfer(acceptor.ring, since)
        while cursors := {
            node: transfer.cursors.get(node, b"")
            for node in sources
            if node not in transfer.finished
        }:
            requests = {
                after: acceptor.build_transfer_request(transfer, after)
                for after in dict.fromkeys(cursors.values())
            }
            responses = await self._transport.multicast(
                {node: requests[after][0] for node, after in cursors.items()}, lambda _: False
            )
            sources = []
            for node, response in responses.items():
                if isinstance(response, StateTransferResponse) and response.ring is not None:
                    acceptor.adopt_ring(response.ring)
                elif isinstance(response, StateTransferResponse):
                    transfer.add_page(node, response, requests[cursors[node]][1])
                    sources.append(node)
        return transfer


def _is_handoff_complete(ring: VersionedRing) -> bool:
    """Return whether all the previous rings of `ring` have the same members as `ring` itself."""
    return all(item.members == ring.members and not item.is_forced for item in ring.earlier)


def has_quorums(ring: PreviousRing, available: Collection[NodeId]) -> bool:
    """Return whether `available` includes a majority of every replica set of `ring`."""
    missing_count = sum(node not in available for node in ring.members)
    tolerated_count = 0 if ring.is_forced or len(ring.members) < RECORD_REPLICAS else 1
    return bool(ring.members) and missing_count <= tolerated_count


def _list_sources(ring: PreviousRing, live: list[NodeId], responses: RingResponses) -> list[NodeId]:
    """Return the live schedulers, except those known to have lost their disk since `ring`."""
    return [
        node for node in live if node not in responses or 0 < responses[node].born <= ring.number
    ]
