"""What this node believes about each member, and how claims change that.

A record counts if the member itself signed it and it is newer. An accusation counts if a known
scheduler signed it against the current incarnation. A node answers claims about itself by a record
with a higher incarnation.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace

from gossipcache.dht.membership.broadcast import GOSSIP_PERIODS, BroadcastQueue
from gossipcache.dht.membership.effects import (
    Effect,
    MemberChanged,
    MemberForgotten,
    RequestJoin,
    RequestSync,
)
from gossipcache.dht.membership.member import (
    MAX_INCARNATION,
    Member,
    Profile,
    Verifier,
    accuse,
    next_boot,
)
from gossipcache.dht.membership.prober import LocalHealth
from gossipcache.dht.membership.suspicion import Suspicion
from gossipcache.dht.membership.table import MemberTable
from gossipcache.dht.membership.timers import Timers
from gossipcache.errors import NotPermitted
from gossipcache.model.config import SwimConfig
from gossipcache.model.ids import Address, NodeId, derive_node_id
from gossipcache.protocol.messages.membership import Accusation, MemberPhase, Verdict
from gossipcache.protocol.signing import Identity, Signed
from gossipcache.system.metrics import Metrics

MAX_MEMBERS = 20_000
_KEY_CHECK_INTERVAL_S = 10.0
_MAX_NEWER = 2
_INVITE_SHARE = 0.75
"""The nodes of one invite take at most this fraction of all places, since one code is enough for
any number of keys."""
_HEALERS = 12
"""When a dead member returns, about this many members compare their lists with it."""


class View:
    """The member table, and the rules for changing it. Its timers are ("suspicion" | "forget", node
    id), "heal" and "refute"."""

    def __init__(
        self,
        config: SwimConfig,
        identity: Identity,
        profile: Profile,
        verifier: Verifier,
        timers: Timers,
        health: LocalHealth,
        metrics: Metrics,
        rng: random.Random,
        emit: Callable[[Effect], None],
        incarnation: int,
    ) -> None:
        self._config = config
        self._identity = identity
        self._profile = profile
        self._verifier = verifier
        self._timers = timers
        self._health = health
        self._metrics = metrics
        self._rng = rng
        self._emit = emit
        self._suspicions: dict[NodeId, Suspicion] = {}
        self._came_by: Counter[bytes] = Counter()
        """How many members came by each invite."""
        self._key_checked_at = float("-inf")
        self._refutable_at = float("-inf")
        self._claimed = 0
        """The highest incarnation that an earlier run of this node has signed."""
        self._accused = 0
        """The last incarnation of this node that others have accused. Many accusers of one show no
        more than one."""
        self.on_unconfirmed: Callable[[Member, float], None] = lambda _member, _now: None
        """Called when this node suspects a member because of others, so that it can probe it."""
        self.on_last_look: Callable[[Member, float], None] = lambda _member, _now: None
        """Called before this node declares a member dead."""
        self.table = MemberTable(verifier.own(profile.sign(identity, incarnation, "joining")), rng)
        self.queue = BroadcastQueue()
        self.queue.add_record(self.me.node_id, self.me.record)

    @property
    def me(self) -> Member:
        """This node."""
        return self.table.me

    def proofs(self, node: NodeId) -> tuple[Accusation, ...]:
        """The accusations that make `node` suspect or dead."""
        suspicion = self._suspicions.get(node)
        return () if suspicion is None else suspicion.proofs

    def learn(self, record: Signed, now: float, *, spread: bool = True) -> None:
        """Accepts a member record if it is newer. `spread` passes it on. Raises `IntegrityError` or
        `ProtocolError` if it is invalid."""
        node = derive_node_id(record.key)
        held = self.table.get(node)
        if held is not None and held.record == record:
            return
        try:
            member = self._verifier.member(record)
        except NotPermitted:
            self._metrics.count("members_unadmitted")
            return
        if held is None:
            self._welcome(member, now, spread)
        elif node == self.me.node_id:
            self._meet_own_key(member, now)
            if member.incarnation >= self.me.incarnation:
                self._claimed = max(self._claimed, member.incarnation)
                self._refute_soon(now)
        elif member.incarnation > held.incarnation:
            self._renew(held, member, now, spread)

    def _meet_own_key(self, member: Member, now: float) -> None:
        """Another process has signed a record with this node's key. If a node answers at the
        address in it, the key was copied. Otherwise the record is from an earlier run."""
        is_later = member.incarnation >= self.me.incarnation
        if is_later and member.address != self.me.address and now >= self._key_checked_at:
            self._key_checked_at = now + _KEY_CHECK_INTERVAL_S
            self._emit(RequestJoin(member.address))

    def accused(self, accusation: Accusation, now: float) -> None:
        """Counts an accusation. One against this node is refuted. Raises `IntegrityError` if it is
        forged."""
        subject, accuser = NodeId(accusation.subject), NodeId(accusation.accuser)
        held = self.table.get(subject)
        if held is None or held.incarnation != accusation.incarnation or held.state == "left":
            return
        # Most are repetitions, so the cheapest check comes first.
        suspicion = self._suspicions.get(subject)
        if suspicion is not None and not suspicion.is_news(accusation):
            return
        witness = self.table.get(accuser)
        if witness is None or accuser in (subject, self.me.node_id):
            return
        if not witness.is_scheduler:
            return  # Anybody can make many peers.
        self._verifier.accusation(accusation, witness.public_key)
        if held is self.me:
            if self._accused != held.incarnation:
                self._accused = held.incarnation
                self._health.worsen()
            self._refute_soon(now)
        else:
            self._count(held, accusation, now)

    def _refute_soon(self, now: float) -> None:
        # Limited in rate, so that two processes with one key do not flood the cluster.
        if now >= self._refutable_at:
            self.refute(now)
        else:
            self._timers.set("refute", self._refutable_at)

    def refute(self, now: float) -> None:
        """Signs a higher incarnation than all claims about this node so far."""
        me = self.me
        if me.phase == "left":
            return
        incarnation = me.incarnation + 1
        if self._claimed >= me.incarnation:
            incarnation = next_boot(self._claimed)
        if incarnation > MAX_INCARNATION:
            self._metrics.count("gossip_incarnations_exhausted")
            return
        self._refutable_at = now + GOSSIP_PERIODS * self._config.probe_interval_s
        self._metrics.count("gossip_refutations")
        self._sign(incarnation, me.phase)

    def newer_than(self, accusations: Iterable[Accusation]) -> tuple[Signed, ...]:
        """Some records that make `accusations` void, for a node with old news."""
        found: dict[NodeId, Signed] = {}
        for accusation in accusations:
            held = self.table.get(NodeId(accusation.subject))
            if held is not None and held.is_live and held.incarnation > accusation.incarnation:
                found[held.node_id] = held.record
        return tuple(found.values())[:_MAX_NEWER]

    def suspect(self, node: NodeId, now: float, *, refused: bool = False) -> None:
        """This node got no answer from `node`, or was refused."""
        held = self.table.get(node)
        if held is None or not held.is_live or node == self.me.node_id:
            return
        suspicion = self._suspicions.get(node)
        accusation = self._accuse(held, "suspect")
        if suspicion is None or (
            self.me.node_id not in suspicion and (refused or suspicion.is_news(accusation))
        ):
            self._count(held, accusation, now)
        if refused:
            self._suspicions[node].refused(now)
            self._await(node, self._suspicions[node])

    def answered(self, node: NodeId, now: float) -> None:
        """`node` answered this node. Its time to refute begins anew, but only its own refutation
        ends the suspicion."""
        suspicion = self._suspicions.get(node)
        if suspicion is not None and ("suspicion", node) in self._timers:
            suspicion.answered(now)
            self._await(node, suspicion)

    def conclude(self, node: NodeId, now: float) -> None:
        """The time of the suspicion of `node` is almost over. This node probes it once more, or
        declares it dead if it has done so."""
        held, suspicion = self.table.get(node), self._suspicions.get(node)
        if held is None or suspicion is None:
            return
        if suspicion.is_looked_at:
            self.declare_dead(node, now)
            return
        suspicion.looked(now)
        self._await(node, suspicion)
        self.on_last_look(held, now)

    def declare_dead(self, node: NodeId, now: float) -> None:
        """Declares `node` dead: it did not refute in time, or its death is proven."""
        held, suspicion = self.table.get(node), self._suspicions.get(node)
        if held is None or suspicion is None or not held.is_live:
            return
        accusation = self._accuse(held, "dead")
        if suspicion.is_news(accusation):
            suspicion.add(accusation)
            self.queue.add_accusation(accusation)
        if suspicion.is_proven(self.me.node_id):
            self.queue.drop_suspicions(node)
        self._timers.cancel(("suspicion", node))
        self._put(held.in_state("dead"))
        self._timers.set(("forget", node), now + self._config.dead_member_ttl_s)

    def forget(self, node: NodeId) -> None:
        """Removes members that were dead or gone for long enough."""
        self._suspicions.pop(node, None)
        held = self.table.get(node)
        assert held is not None
        self._came_by[held.invite] -= 1
        self.table.forget(node)
        self._emit(MemberForgotten(node))

    def reconsider(self) -> None:
        """The rights of members have changed. Judges each member again."""
        for held in list(self.table):
            try:
                if held.node_id == self.me.node_id:
                    judged = self._verifier.own(held)
                else:
                    judged = self._verifier.judged(held)
            except NotPermitted:
                self._expel(held)
                continue
            if judged.roles != held.roles:
                self._put(judged)

    def _expel(self, held: Member) -> None:
        node = held.node_id
        self._metrics.count("members_expelled")
        self._timers.cancel(("suspicion", node))
        self._timers.cancel(("forget", node))
        self.queue.drop(node)
        if held.is_live:
            self._put(held.in_state("left"))
        self.forget(node)

    def show_admission(self, admission: bytes) -> None:
        """This node has a new certificate, and tells all members."""
        self._profile = replace(self._profile, admission=admission)
        self.enter(self.me.phase)

    def move(self, address: Address) -> None:
        """This node has another address, and tells all members."""
        self._profile = replace(self._profile, address=address)
        self.enter(self.me.phase)

    def enter(self, phase: MemberPhase) -> None:
        """This node joins, becomes active or leaves, and says so."""
        self._sign(self.me.incarnation + 1, phase)

    def _welcome(self, member: Member, now: float, spread: bool) -> None:
        if member.state == "left":
            return
        most = MAX_MEMBERS
        is_crowd = member.invite and self._came_by[member.invite] >= _INVITE_SHARE * most
        if is_crowd or len(self.table) >= most:
            self._metrics.count("members_refused")
            return
        self._put(member)
        self.table.probe_soon(member.node_id)
        if spread:
            self.queue.add_record(member.node_id, member.record)

    def _renew(self, held: Member, member: Member, now: float, spread: bool) -> None:
        node = member.node_id
        self._suspicions.pop(node, None)
        self._timers.cancel(("suspicion", node))
        self._put(member)
        if spread:
            self.queue.add_record(node, member.record)
        else:
            self.queue.drop(node)
        if not member.is_live:
            self._timers.set(("forget", node), now + self._config.dead_member_ttl_s)
            return
        self._timers.cancel(("forget", node))
        if not held.is_live:
            self.table.probe_soon(node)
            self._heal(held, now)

    def _heal(self, held: Member, now: float) -> None:
        """A partition may have ended, so the whole member lists are compared. After many deaths,
        all members do this. After a single death a few are enough, since gossip spreads the
        record."""
        if held.state != "dead" or "heal" in self._timers or not self.me.is_scheduler:
            return
        share = _HEALERS * (1 + self.table.dead_count) / self.table.live_count
        if share >= 1 or self._rng.random() < share:
            self._timers.set("heal", now + self._config.probe_interval_s)
            self._emit(RequestSync(held.node_id))

    def _count(self, held: Member, accusation: Accusation, now: float) -> None:
        node = held.node_id
        suspicion = self._suspicions.get(node)
        is_new = suspicion is None
        if suspicion is None:
            suspicion = Suspicion(self._config, self.table.live_count, now)
            self._suspicions[node] = suspicion
        suspicion.add(accusation)
        self.queue.add_accusation(accusation)
        if not held.is_live:
            return
        if held.state == "alive":
            self._put(held.in_state("suspect"))
        if suspicion.is_proven(self.me.node_id):
            self.declare_dead(node, now)
            return
        self._await(node, suspicion)
        if is_new and accusation.accuser != self.me.node_id:
            self.on_unconfirmed(held.in_state("suspect"), now)

    def _await(self, node: NodeId, suspicion: Suspicion) -> None:
        self._timers.set(("suspicion", node), suspicion.next_step(self.me.node_id))

    def _accuse(self, held: Member, verdict: Verdict) -> Accusation:
        return accuse(
            self._identity, self._profile.cluster_id, held.node_id, held.incarnation, verdict
        )

    def _sign(self, incarnation: int, phase: MemberPhase) -> None:
        self._put(self._verifier.own(self._profile.sign(self._identity, incarnation, phase)))
        self.queue.add_record(self.me.node_id, self.me.record)

    def _put(self, member: Member) -> None:
        if (held := self.table.get(member.node_id)) is not None:
            self._came_by[held.invite] -= 1
        self._came_by[member.invite] += 1
        self.table.put(member)
        self._emit(MemberChanged(member))
