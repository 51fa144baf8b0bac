"""Decide when, and with which node, to run a push/pull state sync.

Gossip is probabilistic and can miss a node. Pings therefore carry a digest of the member list, and
a mismatch triggers a push/pull. Seeds and dead members are retried periodically, so partitions heal
without intervention. For the members that have stopped or been reaped, see `absent`.
"""

import random
from collections.abc import Callable
from dataclasses import KW_ONLY, InitVar, dataclass

from gossipcache.dht.membership.broadcast import BroadcastQueue
from gossipcache.dht.membership.effects import StartJoin, StartPushPull, SwimEffect
from gossipcache.dht.membership.member import Member, SavedMember
from gossipcache.dht.membership.table import MemberTable
from gossipcache.dht.membership.timers import TimerHeap
from gossipcache.model.config import SwimConfig
from gossipcache.model.ids import Address, NodeId

SYNC_PERIOD_INTERVALS = 20
"""The time between routine push/pulls, in probe intervals."""
RECONNECT_PERIOD_INTERVALS = 5
"""The time between attempts to reach dead members and seeds, in probe intervals."""
_RESYNC_COOLDOWN_INTERVALS = 1
"""The minimum time between push/pulls triggered by a digest mismatch, in probe intervals."""
_RECONNECT_FANOUT = 4
"""The expected number of members that retry a given dead member per reconnect interval."""
_CATCH_UP_THRESHOLD_RECORDS = 4
"""If a sync returns more records than this, we are probably still behind and sync again soon."""


@dataclass
class AntiEntropy:
    """The scheduling policy for push/pulls and join attempts.

    Owns the timers "sync-tick", "reconnect-tick", "resync" and "catch-up".

    Members saved by the previous run are contacted until they respond. If `is_authenticated`, any
    node that accepts a connection at a saved address must belong to our cluster, so we join by
    address. Otherwise we only accept the saved node ID.
    """

    config: SwimConfig
    _: KW_ONLY
    table: MemberTable
    queue: BroadcastQueue
    timers: TimerHeap
    rng: random.Random
    start_probe: Callable[[Member, float], None]
    emit: Callable[[SwimEffect], None]
    seeds: tuple[Address, ...]
    saved_members: InitVar[tuple[SavedMember, ...]]
    is_authenticated: bool
    now: InitVar[float]

    def __post_init__(self, saved_members: tuple[SavedMember, ...], now: float) -> None:
        self._seed_nodes: dict[Address, NodeId] = {}
        self._saved_members = {member.node_id: member for member in saved_members}
        self._saved_members_expire_at = now + self.config.dead_member_ttl_s
        self._has_tried_seeds = not self.seeds
        self._has_digest_matched = False
        """Whether another node's digest has matched ours since the last sync tick."""
        self.timers.set(
            "sync-tick",
            now + self.rng.random() * SYNC_PERIOD_INTERVALS * self.config.probe_interval_s,
        )
        self.timers.set("reconnect-tick", now)

    def record_seed_node(self, address: Address, node: NodeId) -> None:
        """Remember the node ID at a seed address, so that the seed is skipped while it is alive."""
        self._seed_nodes[address] = node
        if not self.is_authenticated and node != self.table.me.node_id:
            # Loopback clusters are unauthenticated, and this seed may belong to a different one
            # than last time. Contacting our saved members would merge the two.
            self._saved_members.clear()

    @property
    def unseen_saved_members(self) -> tuple[SavedMember, ...]:
        """The members saved by the previous run that we have not heard from yet."""
        return tuple(
            saved for node, saved in self._saved_members.items() if self.table.get(node) is None
        )

    def get_saved_addresses(self, node: NodeId) -> tuple[Address, ...]:
        """Return the addresses saved for `node` by the previous run."""
        member = self._saved_members.get(node)
        return () if member is None else member.addresses

    @property
    def needs_push_pull(self) -> bool:
        """Whether a digest mismatch can only be resolved by a push/pull.

        This is the case when the gossip queue is either empty or backlogged.
        """
        return not self.queue.count or self.queue.is_backlogged

    def on_digest_match(self) -> None:
        """Skip the next periodic sync, unless we still have updates to gossip."""
        self._has_digest_matched |= not self.queue.count

    def on_digest_mismatch(self, node: NodeId, now: float) -> None:
        """Start a push/pull with `node` now, unless gossip is likely to resolve the mismatch."""
        if self.table.get(node) is None or not self.needs_push_pull or "resync" in self.timers:
            return
        self.timers.set("resync", now + _RESYNC_COOLDOWN_INTERVALS * self.config.probe_interval_s)
        self.emit(StartPushPull(node))

    def on_records_pulled(self, record_count: int, now: float) -> None:
        """Schedule a follow-up sync if a push/pull returned many records."""
        if record_count > _CATCH_UP_THRESHOLD_RECORDS and "catch-up" not in self.timers:
            wait_s = self.config.probe_interval_s * (0.25 + self.rng.random() / 2)
            self.timers.set("catch-up", now + wait_s)

    def start_catch_up_sync(self) -> None:
        """Sync with either a seed or a random member.

        Seeds see every join first. Choosing them only half of the time spreads the load of a mass
        join.
        """
        seeds = [node for node in self._seed_nodes.values() if self._is_other_live_member(node)]
        if seeds and self.rng.random() < 0.5:
            self.emit(StartPushPull(self.rng.choice(seeds)))
        else:
            self._sync_with_random_member()

    def on_sync_tick(self, now: float) -> None:
        """Start a push/pull unless a digest has matched since the last tick."""
        self.timers.set("sync-tick", now + SYNC_PERIOD_INTERVALS * self.config.probe_interval_s)
        has_matched, self._has_digest_matched = self._has_digest_matched, False
        if not has_matched:
            self._sync_with_random_member()

    def on_reconnect_tick(self, now: float, *, is_isolated: bool = False) -> None:
        """Retry dead members, saved members and seeds.

        An isolated peer also dials the addresses of schedulers still marked alive, because
        replacement nodes may have taken those addresses and nothing else would reveal the change.
        """
        phase = self.table.me.phase
        is_alone, is_joining = self.table.is_alone, phase == "joining"
        interval_s = RECONNECT_PERIOD_INTERVALS * self.config.probe_interval_s
        if is_alone or is_joining:
            interval_s = self.config.probe_interval_s
        self.timers.set("reconnect-tick", now + interval_s * (0.75 + self.rng.random() / 2))
        if phase == "left":
            return
        self._retry_dead_member(now)
        if is_joining:
            # If others contacted us first, every seed already looks live and none would be dialed.
            self._sync_with_random_member()
        if self._has_tried_seeds:
            self._rejoin_saved_members(now, is_alone=is_alone)
        self._has_tried_seeds = True
        for seed in self._choose_seeds(is_alone=is_alone, is_isolated=is_isolated):
            self.emit(StartJoin(seed))

    def _choose_seeds(self, *, is_alone: bool, is_isolated: bool) -> list[Address]:
        """Return the addresses to join through at this tick."""
        missing = [
            seed
            for seed in self.seeds
            if not seed.is_dns and (is_isolated or not self._is_seed_live(seed))
        ]
        if is_isolated and self.is_authenticated:
            for member in self.table.sample_schedulers(1):
                missing += member.addresses
        if missing and not is_alone:
            missing = [self.rng.choice(missing)]
        # Peers are many, so they query DNS only while they have no scheduler.
        if self.table.me.is_scheduler or is_isolated or self.table.live_count == 1:
            missing += [seed for seed in self.seeds if seed.is_dns]
        return missing

    def _rejoin_saved_members(self, now: float, *, is_alone: bool) -> None:
        """Try to contact the members from the previous run that we have not heard from yet.

        If this node is alone, it contacts all of them. Otherwise it occasionally contacts one at
        random, until the saved list expires.
        """
        self._saved_members = {member.node_id: member for member in self.unseen_saved_members}
        if not is_alone and now > self._saved_members_expire_at:
            self._saved_members.clear()
        targets = [
            saved
            for saved in self._saved_members.values()
            if saved.addresses != self.table.me.addresses
        ]
        if targets and not is_alone:
            probability = _RECONNECT_FANOUT * len(targets) / self.table.live_count
            targets = [self.rng.choice(targets)] if self.rng.random() < probability else []
        for member in targets:
            if self.is_authenticated:
                for address in member.addresses:
                    if address not in self.table.me.addresses:
                        self.emit(StartJoin(address))
            else:
                self.emit(StartPushPull(member.node_id))

    def _retry_dead_member(self, now: float) -> None:
        """Occasionally probe a random dead scheduler to see whether it has recovered.

        The total rate of these probes does not depend on the cluster size. A peer sends them only
        if it knows of no live scheduler.
        """
        if not self.table.me.is_scheduler and self.table.live_count > 1:
            return
        probability = _RECONNECT_FANOUT * self.table.dead_count / self.table.live_count
        dead = self.table.choose_dead_scheduler() if self.rng.random() < probability else None
        if dead is not None:
            self.start_probe(dead, now)
            self.emit(StartPushPull(dead.node_id))

    def _sync_with_random_member(self) -> None:
        for member in self.table.sample_schedulers(1):
            self.emit(StartPushPull(member.node_id))

    def _is_other_live_member(self, node: NodeId) -> bool:
        member = self.table.get(node)
        return member is not None and member.is_live and node != self.table.me.node_id

    def _is_seed_live(self, seed: Address) -> bool:
        node = self._seed_nodes.get(seed)
        member = self.table.get_by_address(seed) if node is None else self.table.get(node)
        return member is not None and member.is_live
