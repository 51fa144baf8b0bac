"""When to compare the whole member list with another node, and with which one (push/pull).

Gossip can miss a node. Pings show whether two lists differ, and a push/pull makes them equal. Dead
members and seeds are tried again without end, so that partitions heal by themselves.
"""

from __future__ import annotations

import random
from collections.abc import Callable

from gossipcache.dht.membership.broadcast import BroadcastQueue
from gossipcache.dht.membership.effects import Effect, RequestJoin, RequestSync
from gossipcache.dht.membership.member import LastMember, Member
from gossipcache.dht.membership.table import MemberTable
from gossipcache.dht.membership.timers import Timers
from gossipcache.model.config import SwimConfig
from gossipcache.model.ids import Address, NodeId

SYNC_PERIODS = 20
"""The time between routine push-pull exchanges, in probe intervals."""
RECONNECT_PERIODS = 5
"""The time between attempts to reach dead members and seeds, in probe intervals."""
FLOOD = 24
"""With this much news at once (many joins, a healed partition), push/pull is faster than gossip,
since it sends only what the other side lacks."""
_RESYNC_INTERVALS = 1
"""Probe intervals between two push/pulls because of different lists."""
_RECONNECTS = 4
"""About this many members try one dead member again in each reconnect interval."""
_BEHIND = 4
"""If a push/pull brings more records than this, this node is behind, and asks again soon."""


class AntiEntropy:
    """The push/pulls to start. Its timers are "sync-tick", "reconnect-tick", "resync" and
    "catch-up"."""

    def __init__(
        self,
        config: SwimConfig,
        table: MemberTable,
        queue: BroadcastQueue,
        timers: Timers,
        rng: random.Random,
        probe: Callable[[Member, float], None],
        emit: Callable[[Effect], None],
        seeds: tuple[Address, ...],
        last_members: tuple[LastMember, ...],
        is_closed: bool,
        now: float,
    ) -> None:
        """`last_members` are called until they answer. With `requires_admission`, any node that answers
        at such an address belongs to this cluster. Without it, only the remembered node itself
        does."""
        self._config = config
        self._table = table
        self._queue = queue
        self._timers = timers
        self._rng = rng
        self._probe = probe
        self._emit = emit
        self._seeds = seeds
        self._seed_nodes: dict[Address, NodeId] = {}
        self._unmet = {member.node_id: member for member in last_members}
        self._unmet_until = now + config.dead_member_ttl_s
        self._is_closed = is_closed
        self._called_seeds = not seeds
        self._agreed = False
        """Whether another node had the same list since the last sync tick."""
        timers.set("sync-tick", now + rng.random() * SYNC_PERIODS * config.probe_interval_s)
        timers.set("reconnect-tick", now)

    def seed_answered(self, address: Address, node: NodeId) -> None:
        """`node` has the address of a seed. The seed is not tried again while that node is live."""
        self._seed_nodes[address] = node
        if not self._is_closed and node != self._table.me.node_id:
            # On loopback anybody may join anybody. This node may have moved to another cluster:
            # then its last members must not be joined to the new ones.
            self._unmet.clear()

    @property
    def unmet(self) -> tuple[LastMember, ...]:
        """The members of the last run that have not answered since."""
        return tuple(each for node, each in self._unmet.items() if self._table.get(node) is None)

    def address_of_unmet(self, node: NodeId) -> Address | None:
        """The last address of such a member."""
        member = self._unmet.get(node)
        return None if member is None else member.address

    @property
    def is_due(self) -> bool:
        """Whether gossip cannot make different lists equal: there is none, or too much."""
        return not 0 < self._queue.count <= FLOOD

    def agreed(self) -> None:
        """Another node has the same list."""
        self._agreed |= not self._queue.count

    def differed(self, node: NodeId, now: float) -> None:
        """`node` has a different list, so a push/pull need not wait for the next tick."""
        if self._table.get(node) is None or not self.is_due or "resync" in self._timers:
            return
        self._timers.set("resync", now + _RESYNC_INTERVALS * self._config.probe_interval_s)
        self._emit(RequestSync(node))

    def brought(self, records: int, now: float) -> None:
        """A push/pull brought this many records. After many there may be more soon."""
        if records > _BEHIND and "catch-up" not in self._timers:
            wait_s = self._config.probe_interval_s * (0.25 + self._rng.random() / 2)
            self._timers.set("catch-up", now + wait_s)

    def catch_up(self) -> None:
        """Asks a seed, which hears of all joins, or another member. So they share the load of many
        joins."""
        seeds = [node for node in self._seed_nodes.values() if self._is_other(node)]
        if seeds and self._rng.random() < 0.5:
            self._emit(RequestSync(self._rng.choice(seeds)))
        else:
            self._sync_with_any()

    def sync_tick(self, now: float) -> None:
        """Starts a push/pull if no ping has compared the lists since the last tick."""
        self._timers.set("sync-tick", now + SYNC_PERIODS * self._config.probe_interval_s)
        agreed, self._agreed = self._agreed, False
        if not agreed:
            self._sync_with_any()

    def reconnect_tick(self, now: float, *, is_cut_off: bool = False) -> None:
        """Tries the dead and the seeds again, so that partitions heal by themselves.

        A peer that `is_cut_off` also calls schedulers that it takes for alive. New ones may have
        their addresses, and nobody else would tell it.
        """
        phase = self._table.me.phase
        alone, joining = self._table.is_alone, phase == "joining"
        interval_s = RECONNECT_PERIODS * self._config.probe_interval_s
        if alone or joining:
            interval_s = self._config.probe_interval_s
        self._timers.set("reconnect-tick", now + interval_s * (0.75 + self._rng.random() / 2))
        if phase == "left":
            return
        self._reconnect(now)
        if joining:
            # A node that was called by others knows all seeds, and can join through any member.
            self._sync_with_any()
        if self._called_seeds:
            self._call_last_members(now, alone=alone)
        self._called_seeds = True
        missing = [seed for seed in self._seeds if is_cut_off or not self._is_known(seed)]
        if is_cut_off and self._is_closed:
            missing += [member.address for member in self._table.sample(1)]
        if missing and not alone:
            missing = [self._rng.choice(missing)]
        for seed in missing:
            self._emit(RequestJoin(seed))

    def _call_last_members(self, now: float, *, alone: bool) -> None:
        """Calls members of the last run that have not answered since. Calls all of them while this
        node is alone, otherwise one from time to time."""
        self._unmet = {member.node_id: member for member in self.unmet}
        if not alone and now > self._unmet_until:
            self._unmet.clear()
        called = [each for each in self._unmet.values() if each.address != self._table.me.address]
        if called and not alone:
            share = _RECONNECTS * len(called) / self._table.live_count
            called = [self._rng.choice(called)] if self._rng.random() < share else []
        for member in called:
            if self._is_closed:
                self._emit(RequestJoin(member.address))
            else:
                self._emit(RequestSync(member.node_id))

    def _reconnect(self, now: float) -> None:
        """All schedulers together try each dead one a few times in an interval. A peer does so only
        if it knows no live scheduler."""
        if not self._table.me.is_scheduler and self._table.live_count > 1:
            return
        share = _RECONNECTS * self._table.dead_count / self._table.live_count
        dead = self._table.random_dead() if self._rng.random() < share else None
        if dead is not None:
            self._probe(dead, now)
            self._emit(RequestSync(dead.node_id))

    def _sync_with_any(self) -> None:
        for member in self._table.sample(1):
            self._emit(RequestSync(member.node_id))

    def _is_other(self, node: NodeId) -> bool:
        held = self._table.get(node)
        return held is not None and held.is_live and node != self._table.me.node_id

    def _is_known(self, seed: Address) -> bool:
        node = self._seed_nodes.get(seed)
        held = self._table.at(seed) if node is None else self._table.get(node)
        return held is not None and held.is_live
