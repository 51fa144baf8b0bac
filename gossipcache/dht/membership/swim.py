"""SWIM with Lifeguard as a sans-IO core.

`SwimCore` takes datagrams, answers over connections and the time, and returns effects. `View`
decides what to believe, and `Prober` finds failures. `AntiEntropy` compares member lists,
`DatagramWriter` writes datagrams, and `Timers` holds the deadlines. Almost all inputs cost at most
O(log n).

Sources: SWIM (Das et al., 2002), Lifeguard (Dadgar et al., 2018), memberlist.
"""

from __future__ import annotations

import random
from collections.abc import Hashable, Iterable
from typing import TypeVar

from gossipcache.dht.membership import push_pull_codec
from gossipcache.dht.membership.anti_entropy import FLOOD, AntiEntropy
from gossipcache.dht.membership.broadcast import GOSSIP_PERIODS, DatagramWriter
from gossipcache.dht.membership.effects import (
    Effect,
    MemberChanged,
    RenewLease,
    RequestSync,
)
from gossipcache.dht.membership.leases import MAX_DIFFERENCES, Leases
from gossipcache.dht.membership.member import LastMember, Member, Profile, Verifier
from gossipcache.dht.membership.prober import LocalHealth, Prober
from gossipcache.dht.membership.state import View
from gossipcache.dht.membership.timers import TimerKey, Timers
from gossipcache.errors import IntegrityError, NotPermitted, ProtocolError
from gossipcache.model.config import SwimConfig
from gossipcache.model.ids import Address, NodeId
from gossipcache.protocol.messages.membership import (
    Accusation,
    Ack,
    Datagram,
    Gossip,
    IndirectPing,
    LeaseRenewalRequest,
    LeaseRenewalResponse,
    MemberPhase,
    Nack,
    Ping,
)
from gossipcache.protocol.signing import Identity, Signed
from gossipcache.system.metrics import Metrics
from gossipcache.system.rate_limit import (
    INVALID_SIGNATURE_COST,
    NON_MEMBER_SOURCE,
    PerSourceRateLimiter,
)

MAX_TIMER_LAG_S = 0.1
"""A timer that fires later than this means that we are slow, so deadlines are extended."""
GOSSIP_FANOUT = 3
"""How many members receive updates in each gossip round."""
MAX_LOCAL_HEALTH_SCORE = 8
"""Lifeguard's saturation limit: a slow node multiplies its timeouts by at most this plus one."""
T = TypeVar("T", bound=Signed | Accusation)

_UNCONFIRMED_PROBES = 4
"""When a member is suspected, the next three schedulers by id probe it too, and about this many
others, chosen at random."""
SILENT_INTERVALS = 10
"""After this many probe intervals without a scheduler, a peer is cut off."""
_DEAF_INTERVALS = 60
"""After this many probe intervals without any message, this node itself is cut off."""
_DEAF_SHARE = 4
"""It then probes this fraction of the others at once."""


class SwimCore:
    """The membership of one node."""

    def __init__(
        self,
        config: SwimConfig,
        identity: Identity,
        profile: Profile,
        *,
        verifier: Verifier,
        metrics: Metrics,
        rng: random.Random,
        now: float,
        incarnation: int,
        seeds: tuple[Address, ...] = (),
        last_members: tuple[LastMember, ...] = (),
        is_closed: bool = True,
        budget: PerSourceRateLimiter | None = None,
    ) -> None:
        """`incarnation` is `boot_incarnation(wall time)`. `seeds` and `last_members` are nodes to
        join (see `AntiEntropy`). `budget` limits the signatures that are checked for one node."""
        self._verifier = verifier
        self._budget = budget or PerSourceRateLimiter()
        self._config = config
        self._cluster_id = profile.cluster_id
        self._is_closed = is_closed
        self._rng = rng
        self._metrics = metrics
        self._heard_at = now
        self._effects: list[Effect] = []
        self._gave_way = False
        self._probes_successor = False
        self._timers = Timers()
        self._health = LocalHealth(MAX_LOCAL_HEALTH_SCORE)
        emit = self._emit
        self.view = View(
            config, identity, profile, verifier, self._timers, self._health, metrics, rng,
            emit, incarnation,
        )  # fmt: skip
        self.table = self.view.table
        self._queue = self.view.queue
        self._writer = DatagramWriter(
            profile.cluster_id, self.table, self._queue, self.view.proofs, emit
        )
        self._prober = Prober(
            config,
            self.table,
            self._timers,
            self._health,
            self._writer,
            rng,
            emit,
        )
        self.view.on_unconfirmed = self._look
        self.view.on_last_look = lambda member, at: self._start_probe(member.node_id, at)
        self._timers.set("probe-tick", now + rng.random() * config.probe_interval_s)
        self._leases = Leases(self.table, config.probe_interval_s)
        self._renewals = 0
        self._differences = 0
        """How many renewals in turn left this peer with another member list."""
        self._renewed_at = now
        """When a scheduler last renewed the lease of this peer."""
        self._anti_entropy = AntiEntropy(
            config, self.table, self._queue, self._timers, rng, self._prober.start, emit,
            seeds, last_members, is_closed, now,
        )  # fmt: skip

    @property
    def me(self) -> Member:
        """This node."""
        return self.table.me

    def next_timeout(self) -> float | None:
        """When to call `handle_timeout`."""
        return self._timers.next()

    def receive(self, message: Datagram, source: Address, now: float) -> list[Effect]:
        """Handles a datagram that was opened and decoded."""
        sender = NodeId(message.sender)
        if message.cluster_id != self._cluster_id:
            self._metrics.count("gossip_foreign")
            return []
        if sender == self.table.me.node_id:
            return []
        newer: tuple[Signed, ...] = ()
        # On loopback all clusters look alike. A port may have changed hands, and the news is for
        # its former user.
        is_ours = self._is_closed or self.table.get(sender) is not None
        if is_ours and (message.records or message.accusations):
            records, accusations = self._news(message.records), self._news(message.accusations)
            self._take_in(records, accusations, now, source)
            newer = self.view.newer_than(accusations)
        held = self.table.get(sender)
        if held is not None:
            self._heard_at = now
        source = _return_address(message, held, source)
        match message:
            case Ping():
                self._answer(message, held, source, newer)
            case IndirectPing():
                if self._leases.holds(NodeId(message.target), now):
                    self._writer.post(Ack, source, held, sequence=message.sequence)
                else:
                    self._prober.help(message, sender, source, now)
            case Ack():
                if (reached := self._prober.acked(message.sequence, sender)) is not None:
                    self.view.answered(reached, now)
                    if not message.differs:
                        self._anti_entropy.agreed()
                if message.outdated:
                    newer = (self.me.record, *newer)
                if message.differs:
                    self._anti_entropy.differed(sender, now)
            case Nack():
                self._prober.nacked(message.sequence, sender)
        if newer and not isinstance(message, Ping):
            self._writer.post(Gossip, source, held, records=newer)
        if held is not None and held.state == "dead" and not isinstance(message, Ack):
            self._start_probe(sender, now)
        return self._finish(now)

    def absorb(
        self,
        records: Iterable[Signed],
        accusations: Iterable[Accusation],
        now: float,
        *,
        spread: bool = True,
        payer: NodeId | None = None,
    ) -> list[Effect]:
        """Handles the records of a push/pull with `payer`. Without `spread` they are not passed on:
        a joining node learns only what others know, and a flood spreads by more push/pulls."""
        self._heard_at = now
        records = tuple(records)
        spread = spread and len(records) <= FLOOD
        self._take_in(records, accusations, now, payer, spread=spread)
        self._anti_entropy.brought(len(records), now)
        if payer is not None:
            self._is_told(payer)
        return self._finish(now)

    def handle_timeout(self, now: float) -> list[Effect]:
        """Does everything that is due.

        If this call comes too late, the process was suspended or is overloaded. Answers may wait to
        be read. So the deadlines move once, instead of declaring all members dead, and the local
        health gets worse. The next call does what is due, however late it is.
        """
        due = self._timers.next()
        late_s = 0.0 if due is None else now - due
        self._gave_way = late_s > MAX_TIMER_LAG_S and not self._gave_way
        if self._gave_way:
            self._timers.delay(late_s + MAX_TIMER_LAG_S)
            self._heard_at += late_s
            self._health.worsen()
            return self._finish(now)
        while (key := self._timers.pop_due(now)) is not None:
            self._fire(key, now)
        return self._finish(now)

    def report_refused(self, node: NodeId, now: float) -> list[Effect]:
        """A connection to `node` was refused: no process listens there."""
        held = self.table.get(node) if self.me.is_scheduler else None
        if held is None or not held.is_live or ("refused", node) in self._timers:
            return []
        # Not again for a while: a node that refutes may be reachable by datagrams only.
        self._timers.set(("refused", node), now + 5 * self._config.probe_interval_s)
        self.view.suspect(node, now, refused=True)
        self._start_probe(node, now, urgent=True)
        # A proven death is reported at once.
        self._timers.set("gossip-tick", now)
        return self._finish(now)

    def address_refused(self, address: Address, now: float) -> list[Effect]:
        """A host reported that a datagram to `address` was refused. It is not certain which one. So
        this node probes the member at once, but does not accuse it yet."""
        held = self.table.at(address) if self.me.is_scheduler else None
        if held is not None and held.is_live and ("refused", held.node_id) not in self._timers:
            self._prober.refused(held, now)
        return self._finish(now)

    def link_answered(self, sequence: int, now: float) -> list[Effect]:
        """The node of a `PingLink` has answered."""
        self._heard_at = now
        if (reached := self._prober.link_answered(sequence)) is not None:
            self.view.answered(reached, now)
        return self._finish(now)

    # Leases

    def renewal(self) -> LeaseRenewalRequest:
        """What this peer tells a scheduler to renew its lease."""
        return LeaseRenewalRequest(incarnation=self.me.incarnation, digest=self.table.digest())

    def renew(
        self, peer: NodeId, message: LeaseRenewalRequest, now: float
    ) -> tuple[LeaseRenewalResponse, list[Effect]]:
        """Renews the lease of `peer`. Returns the answer."""
        self._leases.renewed(peer, now)
        self.view.answered(peer, now)
        answer = push_pull_codec.renewed(self.view, peer, message, self._leases.changes(now))
        return answer, self._finish(now)

    def lease_renewed(self, node: NodeId, answer: LeaseRenewalResponse, now: float) -> list[Effect]:
        """The scheduler `node` has renewed the lease of this peer."""
        self._heard_at = self._renewed_at = now
        self._take_in(answer.records, answer.accusations, now, node, spread=False)
        if answer.is_known:
            self._is_told(node)
        if answer.digest == self.table.digest():
            self._differences = 0
            self._anti_entropy.agreed()
        else:
            self._differences += 1
        if not answer.is_known or self._differences >= MAX_DIFFERENCES:
            self._differences = 0
            self._emit(RequestSync(node))
        return self._finish(now)

    def lease_failed(self, node: NodeId, now: float) -> list[Effect]:
        """The scheduler `node` did not answer. If it is a contact, any other scheduler is asked,
        since all contacts may have died at once."""
        contacts = self.table.contacts(self.me.node_id)
        if node in contacts:
            for other in self.table.sample(1, exclude=tuple(contacts)):
                self._emit(RenewLease(other.node_id))
        return self._finish(now)

    def is_cut_off(self, now: float) -> bool:
        """Whether this is a peer whose schedulers have not answered for a while. Then its member
        list may be old."""
        silent_s = now - self._renewed_at
        is_peer = not self.me.is_scheduler and bool(self.table.contacts(self.me.node_id))
        return is_peer and silent_s > SILENT_INTERVALS * self._config.probe_interval_s

    def _is_told(self, node: NodeId) -> None:
        """`node` has the latest record of this one. A peer need not tell more nodes."""
        if not self.me.is_scheduler and node in self.table.contacts(self.me.node_id):
            self._queue.drop(self.me.node_id)

    def _probe_peers(self, now: float) -> None:
        """Probes the peers whose leases have ended."""
        for peer in self._leases.ended(now):
            held = self.table.get(peer)
            if held is not None and held.state == "alive":
                self._start_probe(peer, now)

    @property
    def unmet(self) -> tuple[LastMember, ...]:
        """The members of the last run that have not answered since."""
        return self._anti_entropy.unmet

    def address_of_unmet(self, node: NodeId) -> Address | None:
        """The last address of such a member."""
        return self._anti_entropy.address_of_unmet(node)

    def seed_answered(self, address: Address, node: NodeId) -> None:
        """`node` has the address of a seed. The seed is not tried again while that node is live."""
        self._anti_entropy.seed_answered(address, node)

    def enter(self, phase: MemberPhase, now: float) -> list[Effect]:
        """Changes the phase of this node, and tells others."""
        if self.me.phase != phase:
            self.view.enter(phase)
            if phase == "left":
                self._timers.set("gossip-tick", now)
                if not self.me.is_scheduler:
                    for contact in self.table.contacts(self.me.node_id):
                        self._emit(RequestSync(contact))
        return self._finish(now)

    def reconsider(self, now: float) -> list[Effect]:
        """The rights of members have changed."""
        self.view.reconsider()
        return self._finish(now)

    def show_admission(self, admission: bytes, now: float) -> list[Effect]:
        """This node has a new certificate."""
        self.view.show_admission(admission)
        return self._finish(now)

    def move(self, address: Address, now: float) -> list[Effect]:
        """This node has another address."""
        self.view.move(address)
        self._timers.set("gossip-tick", now)
        return self._finish(now)

    @property
    def is_flushed(self) -> bool:
        """Whether this node's latest record was sent often enough."""
        alone = self.table.live_count == 1
        return alone or not self._queue.has_record_of(self.me.node_id)

    def _emit(self, effect: Effect) -> None:
        self._effects.append(effect)

    def _finish(self, now: float) -> list[Effect]:
        if self.me.is_scheduler:
            for effect in self._effects:
                if isinstance(effect, MemberChanged):
                    self._leases.note(effect.member.node_id, now)
        else:
            self._queue.keep_only(self.me.node_id)
        if (
            self._queue.count
            and self.me.is_scheduler
            and self.table.live_count > 1
            and "gossip-tick" not in self._timers
        ):
            self._timers.set("gossip-tick", now + GOSSIP_PERIODS * self._config.probe_interval_s)
        effects, self._effects = self._effects, []
        return effects

    def _news(self, items: Iterable[T]) -> list[T]:
        """The items that do not wait in this node's own queue."""
        return [item for item in items if not self._queue.hears(item)]

    def _take_in(
        self,
        records: Iterable[Signed],
        accusations: Iterable[Accusation],
        now: float,
        payer: NodeId | Address | None,
        *,
        spread: bool = True,
    ) -> None:
        """Handles what `payer` has sent. The signature checks count against `payer`: a node for
        connections, an address for datagrams."""
        items: list[Signed | Accusation] = [*records, *accusations]
        spent = self._budget.has_charged_sources and self._budget.is_exhausted(
            self._payer_key(payer), now
        )
        for item in items:
            if spent:
                self._metrics.count("gossip_unchecked")
                return
            checked = self._verifier.checked
            try:
                if isinstance(item, Signed):
                    self.view.learn(item, now, spread=spread)
                else:
                    self.view.accused(item, now)
                cost = self._verifier.checked - checked
            except (IntegrityError, ProtocolError):
                self._metrics.count("gossip_forged")
                cost = INVALID_SIGNATURE_COST
            if cost and payer is not None:
                self._budget.charge(self._payer_key(payer), cost, now)
                spent = self._budget.is_exhausted(self._payer_key(payer), now)

    def read(self, record: Signed, payer: NodeId, now: float) -> Member | None:
        """The member in a record that `payer` has sent. Does not change the member list. None if
        the record is invalid, or `payer` has sent too many."""
        if self._budget.is_exhausted(payer, now):
            return None
        try:
            member = self._verifier.member(record)
        except (IntegrityError, NotPermitted, ProtocolError):
            self._budget.charge(payer, INVALID_SIGNATURE_COST, now)
            return None
        self._budget.charge(payer, 1, now)
        return member

    def _payer_key(self, payer: NodeId | Address | None) -> Hashable:
        """The budget for signature checks. A node has one for connections and one for datagrams,
        since a source address can be forged. All nodes that are no members share one."""
        if isinstance(payer, Address) and self.table.at(payer) is None:
            return NON_MEMBER_SOURCE
        return payer

    def _answer(
        self,
        ping: Ping,
        held: Member | None,
        source: Address,
        newer: tuple[Signed, ...],
    ) -> None:
        if ping.target != self.table.me.node_id:
            return
        outdated = held is None or held.incarnation < ping.incarnation
        differs = ping.view != self.table.short_digest() and self._anti_entropy.is_due
        self._writer.post(
            Ack,
            source,
            held,
            records=newer,
            sequence=ping.sequence,
            outdated=outdated,
            differs=differs,
        )

    def _start_probe(self, node: NodeId, now: float, *, urgent: bool = False) -> None:
        target = self.table.get(node) if self.me.is_scheduler else None
        if target is not None and target.node_id != self.me.node_id:
            self._prober.start(target, now, urgent=urgent)

    def _look(self, member: Member, now: float) -> None:
        # The next schedulers by id always probe it, so that enough others confirm a death soon.
        is_near = self.me.node_id in self.table.contacts(member.node_id)
        if is_near or self._rng.random() * self.table.live_count < _UNCONFIRMED_PROBES:
            self._start_probe(member.node_id, now)

    def _fire(self, key: TimerKey, now: float) -> None:
        match key:
            case "probe-tick":
                self._probe_tick(now)
            case "direct", int(sequence):
                self._prober.widen(sequence, now)
            case "probe", int(sequence):
                if (failed := self._prober.fail(sequence)) is not None:
                    self.view.suspect(failed, now)
            case "relay", int(sequence):
                self._prober.give_up(sequence)
            case "suspicion", bytes(node):
                self.view.conclude(NodeId(node), now)
            case "forget", bytes(node):
                self.view.forget(NodeId(node))
            case "refute":
                self.view.refute(now)
            case "gossip-tick":
                self._gossip_tick()
            case "catch-up":
                self._anti_entropy.catch_up()
            case "sync-tick":
                self._anti_entropy.sync_tick(now)
            case "reconnect-tick":
                self._anti_entropy.reconnect_tick(now, is_cut_off=self.is_cut_off(now))

    def _probe_tick(self, now: float) -> None:
        if not self.me.is_scheduler:
            self._timers.set("probe-tick", now + self._config.probe_interval_s)
            if contacts := self.table.contacts(self.me.node_id):
                self._renewals += 1
                self._emit(RenewLease(contacts[self._renewals % len(contacts)]))
            return
        interval_s = self._config.probe_interval_s * self._health.factor
        self._timers.set("probe-tick", now + interval_s)
        # Every other probe goes to the successor, so that none waits long for its first probe,
        # as one may that is only met by chance; the rotation finds what a neighbour misses.
        self._probes_successor = not self._probes_successor
        target = self.table.successor() if self._probes_successor else self.table.next_probe()
        if target is not None:
            self._prober.start(target, now)
        self._probe_peers(now)
        if now - self._heard_at > _DEAF_INTERVALS * self._config.probe_interval_s:
            for member in self.table.sample(self.table.live_count // _DEAF_SHARE):
                self._prober.start(member, now)

    def _gossip_tick(self) -> None:
        for member in self.table.sample(GOSSIP_FANOUT):
            if not self._queue.count:
                break
            self._writer.post(Gossip, member.address, member)


def _return_address(message: Datagram, sender: Member | None, source: Address) -> Address:
    """Where to send an answer: to the address that the sender has signed. So nobody gets answers by
    repeating a datagram. If the sender is not known, or says that it has a newer record, the answer
    goes to the source address."""
    if sender is None:
        return source
    if isinstance(message, Ping) and message.incarnation > sender.incarnation:
        return source
    return sender.address
