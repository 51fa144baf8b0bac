"""The table of known members."""

import random
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from itertools import islice

from gossipcache.dht.membership.member import DIGEST_BYTES, Member
from gossipcache.dht.ring import LEASE_SCHEDULER_COUNT
from gossipcache.model.ids import Address, NodeId


class MemberTable:
    """All known members, including this node.

    Only schedulers gossip and probe, so sampling, the probe order and the counts ignore peers. An
    update costs an O(log n) search plus a list insertion. Sampling and the digest are O(1).
    """

    def __init__(self, me: Member, rng: random.Random) -> None:
        self._rng = rng
        self._own_id = me.node_id
        self.me = me
        """This node's own member entry."""
        self._members: dict[NodeId, Member] = {}
        self.get: Callable[[NodeId], Member | None] = self._members.get
        """Look up a member by ID. Bound directly to the dict because this is a hot path."""
        self._sorted_ids: list[NodeId] = []
        self._live_schedulers: list[NodeId] = []
        """Sorted by ID, excluding this node."""
        self._dead_schedulers: list[NodeId] = []
        """Sorted by ID."""
        self.live_peers: list[NodeId] = []
        """The live members without the scheduler role, sorted by ID and excluding this node."""
        self.topology_version = 0
        """Incremented when `live_peers` or the result of `get_lease_schedulers` may change."""
        self._probe_order: list[NodeId] = []
        self._by_address: dict[Address, NodeId] = {}
        self._digest = 0
        self._short_digest: bytes | None = None
        self.put(me)

    def __len__(self) -> int:
        return len(self._members)

    def __iter__(self) -> Iterator[Member]:
        return (self._members[node] for node in self._sorted_ids)

    @property
    def live_count(self) -> int:
        """The number of other live schedulers, plus one for this node."""
        return len(self._live_schedulers) + 1

    @property
    def dead_count(self) -> int:
        """The number of dead schedulers, excluding those that left gracefully."""
        return len(self._dead_schedulers)

    @property
    def is_alone(self) -> bool:
        """Whether no other member is live."""
        return not self._live_schedulers and not self.live_peers

    def get_lease_schedulers(self, node: NodeId) -> list[NodeId]:
        """Return the three live schedulers whose IDs follow that of `node`."""
        index = bisect_left(self._live_schedulers, node)
        candidates = {
            *self._live_schedulers[index : index + LEASE_SCHEDULER_COUNT + 1],
            *self._live_schedulers[: LEASE_SCHEDULER_COUNT + 1],
        }
        if self.me.is_live and self.me.is_scheduler:
            candidates.add(self._own_id)
        candidates.discard(node)
        ordered = sorted(candidates, key=lambda candidate: (candidate < node, candidate))
        return ordered[:LEASE_SCHEDULER_COUNT]

    def get_by_address(self, address: Address) -> Member | None:
        """Return the member that most recently advertised `address`."""
        node = self._by_address.get(address)
        return None if node is None else self._members.get(node)

    def put(self, member: Member) -> None:
        """Add or replace a member."""
        node = member.node_id
        old = self._members.get(node)
        if old is None:
            insort(self._sorted_ids, node)
        elif old.is_live:
            self._digest -= old.digest_term
        if old is not None and old.addresses != member.addresses:
            self._forget_address(old)
        self._members[node] = member
        self._short_digest = None
        if member.is_live:
            self._digest += member.digest_term
            # A mere state change must not reclaim an address that a newer member has taken over.
            is_same = old is not None and (old.addresses, old.digest_term) == (
                member.addresses,
                member.digest_term,
            )
            for address in member.addresses:
                if not is_same or address not in self._by_address:
                    self._by_address[address] = node
        if node == self._own_id:
            self.me = member
            self.topology_version += 1
        else:
            self._move_between_id_lists(node, old, member)

    def remove(self, node: NodeId) -> None:
        """Remove a member. The member must not be live."""
        member = self._members.pop(node)
        self._forget_address(member)
        del self._sorted_ids[bisect_left(self._sorted_ids, node)]
        self._move_between_id_lists(node, member, None)

    def digest(self) -> bytes:
        """Return an order-independent 16-byte hash of the live members and their incarnations."""
        return (self._digest % (1 << 8 * DIGEST_BYTES)).to_bytes(DIGEST_BYTES, "big")

    def short_digest(self) -> bytes:
        """Return the last 8 bytes of the digest, as carried in pings."""
        if self._short_digest is None:
            self._short_digest = self.digest()[-8:]
        return self._short_digest

    def sample_schedulers(self, count: int, exclude: tuple[NodeId, ...] = ()) -> list[Member]:
        """Return up to `count` distinct random live schedulers, excluding this node."""
        live = self._live_schedulers
        if len(live) <= count + len(exclude):
            chosen = [node for node in live if node not in exclude]
            self._rng.shuffle(chosen)
        else:
            chosen = []
            while len(chosen) < count:
                node = live[int(self._rng.random() * len(live))]
                if node not in chosen and node not in exclude:
                    chosen.append(node)
        return [self._members[node] for node in chosen[:count]]

    def choose_dead_scheduler(self) -> Member | None:
        """Return a random dead scheduler, or None if there is none."""
        return (
            self._members[self._rng.choice(self._dead_schedulers)]
            if self._dead_schedulers
            else None
        )

    def get_successor(self) -> Member | None:
        """Return the next live scheduler by ID, wrapping around."""
        live = self._live_schedulers
        if not live:
            return None
        index = bisect_left(live, self._own_id)
        return self._members[live[index % len(live)]]

    def next_probe_target(self) -> Member | None:
        """Return the next scheduler in shuffled round-robin order (SWIM, section 4.3)."""
        for _attempt in range(2):
            while self._probe_order:
                member = self._members.get(self._probe_order.pop())
                if member is not None and member.is_live and member.is_scheduler:
                    return member
            self._probe_order = list(self._live_schedulers)
            self._rng.shuffle(self._probe_order)
        return None

    def add_probe_target(self, node: NodeId) -> None:
        """Insert a scheduler at a random position in the current probe order."""
        if not self._members[node].is_scheduler:
            return
        order = self._probe_order
        order.insert(int(self._rng.random() * (len(order) + 1)), node)

    def iter_from(self, start: bytes) -> Iterator[Member]:
        """Iterate over the members in ID order, beginning at `start`.

        The table must not be modified during iteration.
        """
        index = bisect_left(self._sorted_ids, start)
        return (self._members[node] for node in islice(self._sorted_ids, index, None))

    def _move_between_id_lists(self, node: NodeId, old: Member | None, new: Member | None) -> None:
        before, after = self._get_id_list_for(old), self._get_id_list_for(new)
        if before is after:
            return
        if before is not None:
            del before[bisect_left(before, node)]
        if after is not None:
            insort(after, node)
        self.topology_version += 1

    def _get_id_list_for(self, member: Member | None) -> list[NodeId] | None:
        """Return the sorted list that `member` belongs in, if any."""
        if member is None:
            return None
        if member.is_live:
            return self._live_schedulers if member.is_scheduler else self.live_peers
        return self._dead_schedulers if member.is_dead and member.is_scheduler else None

    def _forget_address(self, member: Member) -> None:
        for address in member.addresses:
            if self._by_address.get(address) == member.node_id:
                del self._by_address[address]
