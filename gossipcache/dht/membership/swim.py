"""A sans-IO implementation of SWIM with the Lifeguard extensions.

`SwimCore` receives datagrams, RPC results and timeouts, and returns effects. It delegates to
`MembershipState` (state transitions), `Prober` (failure detection), `AntiEntropy` (push/pull
scheduling), `DatagramWriter` (piggybacking) and `TimerHeap`. Almost every input costs O(log n) or
less.

References: SWIM (Das et al., 2002), Lifeguard (Dadgar et al., 2018) and HashiCorp's memberlist.
"""

import random
from collections.abc import Hashable, Iterable
from typing import Any, assert_never

from gossipcache.dht.membership import push_pull_codec
from gossipcache.dht.membership.anti_entropy import AntiEntropy
from gossipcache.dht.membership.broadcast import (
    GOSSIP_PERIOD_INTERVALS,
    MAX_GOSSIP_BACKLOG,
    DatagramWriter,
)
from gossipcache.dht.membership.effects import MemberChanged, RenewLease, StartPushPull, SwimEffect
from gossipcache.dht.membership.leases import MAX_DIGEST_MISMATCHES, LeaseTable
from gossipcache.dht.membership.member import GossipVerifier, Member, MemberProfile, SavedMember
from gossipcache.dht.membership.prober import LocalHealth, Prober
from gossipcache.dht.membership.state import MembershipState
from gossipcache.dht.membership.timers import TimerHeap, TimerKey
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
"""If a timer fires later than this, we assume that this node is slow and postpone all timers."""
GOSSIP_FANOUT = 3
"""How many members receive updates in each gossip round."""
MAX_LOCAL_HEALTH_SCORE = 8
"""The cap on Lifeguard's local health score. Timeouts are multiplied by the score plus one."""

_SUSPICION_PROBE_FANOUT = 4
"""The expected number of random schedulers that probe a suspect, besides its three successors."""
PEER_ISOLATION_INTERVALS = 10
"""A peer is isolated after this many probe intervals without a lease renewal."""
_SCHEDULER_ISOLATION_INTERVALS = 60
"""A scheduler is isolated after this many probe intervals without any message."""
_ISOLATION_PROBE_DIVISOR = 4
"""On each tick, an isolated scheduler probes 1/N of the members, to detect the outage sooner."""


class SwimCore:
    """The membership state machine of one node.

    Args:
        incarnation: The initial incarnation, from `compute_boot_incarnation`.
        seeds: Addresses to join.
        saved_members: Members from the previous run, also used for joining.
        is_authenticated: Whether the transport only lets members of this cluster through.
        verify_limiter: Limits the signature verifications that each sender can cause.
    """

    def __init__(
        self,
        config: SwimConfig,
        identity: Identity,
        profile: MemberProfile,
        *,
        verifier: GossipVerifier,
        metrics: Metrics,
        rng: random.Random,
        now: float,
        incarnation: int,
        seeds: tuple[Address, ...] = (),
        saved_members: tuple[SavedMember, ...] = (),
        is_authenticated: bool = True,
        verify_limiter: PerSourceRateLimiter | None = None,
    ) -> None:
        self._verifier = verifier
        self._verify_limiter = verify_limiter or PerSourceRateLimiter()
        self._config = config
        self._cluster_id = profile.cluster_id
        self._is_authenticated = is_authenticated
        self._rng = rng
        self._metrics = metrics
        self._last_received_at = now
        self._effects: list[SwimEffect] = []
        self._timers_postponed = False
        self._is_successor_turn = False
        self._timers = TimerHeap()
        self._health = LocalHealth(MAX_LOCAL_HEALTH_SCORE)
        emit = self._emit
        self.state = MembershipState(
            config,
            identity,
            profile,
            verifier,
            timers=self._timers,
            health=self._health,
            metrics=metrics,
            rng=rng,
            emit=emit,
            incarnation=incarnation,
        )
        self.table = self.state.table
        self._queue = self.state.queue
        self._writer = DatagramWriter(
            profile.cluster_id, self.table, self._queue, self.state.get_accusations, emit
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
        self.state.on_remote_suspicion = self._maybe_probe_suspect
        self.state.on_final_probe = lambda member, at: self._start_probe(member.node_id, at)
        self._timers.set("probe-tick", now + rng.random() * config.probe_interval_s)
        self._leases = LeaseTable(self.table, config.probe_interval_s)
        self._renewal_count = 0
        self._digest_mismatches = 0
        """The number of consecutive lease renewals after which the digests still differed."""
        self._renewed_at = now
        """When this peer last renewed its lease."""
        self.anti_entropy = AntiEntropy(
            config,
            table=self.table,
            queue=self._queue,
            timers=self._timers,
            rng=rng,
            start_probe=self._prober.start_probe,
            emit=emit,
            seeds=seeds,
            saved_members=saved_members,
            is_authenticated=is_authenticated,
            now=now,
        )

    @property
    def me(self) -> Member:
        """This node's own member entry."""
        return self.table.me

    def next_timeout(self) -> float:
        """Return the time at which `handle_timeout` must next be called."""
        return self._timers.next_deadline()

    def handle_datagram(self, message: Datagram, source: Address, now: float) -> list[SwimEffect]:
        """Handle a decrypted and decoded datagram."""
        sender = message.sender
        if message.cluster_id != self._cluster_id:
            self._metrics.gossip_cluster_mismatches.inc()
            return []
        if sender == self.table.me.node_id:
            return []
        newer = self._apply_piggybacked_updates(message, source, now)
        sender_member = self.table.get(sender)
        if sender_member is not None:
            self._last_received_at = now
        source = _choose_reply_address(message, sender_member, source)
        match message:
            case Ping():
                self._handle_ping(message, sender_member, source, newer)
            case IndirectPing():
                if self._leases.has_valid_lease(message.target, now):
                    self._writer.send(Ack, source, sender_member, sequence=message.sequence)
                else:
                    self._prober.forward_ping(message, sender, source, now)
            case Ack():
                self._handle_ack(message, sender, now)
                if message.outdated:
                    newer = (self.me.record, *newer)
            case Nack():
                self._prober.handle_nack(message.sequence, sender)
        if newer and not isinstance(message, Ping):
            self._writer.send(Gossip, source, sender_member, records=newer)
        is_sender_dead = sender_member is not None and sender_member.state == "dead"
        if is_sender_dead and not isinstance(message, Ack):
            self._start_probe(sender, now)
        return self._drain_effects(now)

    def merge_remote_state(
        self,
        records: Iterable[Signed],
        accusations: Iterable[Accusation],
        now: float,
        *,
        rebroadcast: bool = True,
        sender: NodeId | None = None,
    ) -> list[SwimEffect]:
        """Apply the updates from a push/pull with `sender`.

        Large batches are never rebroadcast, because further push/pulls spread them faster.
        """
        self._last_received_at = now
        records = tuple(records)
        rebroadcast = rebroadcast and len(records) <= MAX_GOSSIP_BACKLOG
        self._apply_updates(records, accusations, now, sender, rebroadcast=rebroadcast)
        self.anti_entropy.on_records_pulled(len(records), now)
        if sender is not None:
            self._on_own_record_delivered(sender)
        return self._drain_effects(now)

    def handle_timeout(self, now: float) -> list[SwimEffect]:
        """Fire all timers that are due.

        A late call means that the process was suspended or overloaded, and acks may be waiting in
        the socket buffer. Rather than fail every probe, we postpone all timers and raise the local
        health score. This never happens twice in a row, so an overloaded node still makes progress.
        """
        lag_s = now - self._timers.next_deadline()
        self._timers_postponed = lag_s > MAX_TIMER_LAG_S and not self._timers_postponed
        if self._timers_postponed:
            self._timers.postpone_all(lag_s + MAX_TIMER_LAG_S)
            self._last_received_at += lag_s
            self._health.record_failure()
            return self._drain_effects(now)
        while (key := self._timers.pop_due(now)) is not None:
            self._dispatch_timer(key, now)
        return self._drain_effects(now)

    def on_connection_refused(self, node: NodeId, now: float) -> list[SwimEffect]:
        """Suspect `node` immediately, because nothing is listening on its TCP port."""
        member = self.table.get(node) if self.me.is_scheduler else None
        if member is None or not member.is_live or ("refused", node) in self._timers:
            return []
        # Back off, because a node that keeps refuting may be reachable only over UDP.
        self._timers.set(("refused", node), now + 5 * self._config.probe_interval_s)
        self.state.mark_suspect(node, now, refused=True)
        self._start_probe(node, now, urgent=True)
        # Gossip at once, unless a round is already scheduled. When many members have stopped, each
        # round finds more of them, so an extra round for every refusal would cascade.
        if "gossip-tick" not in self._timers:
            self._timers.set("gossip-tick", now)
        return self._drain_effects(now)

    def on_port_unreachable(self, address: Address, now: float) -> list[SwimEffect]:
        """Probe the member at `address` after an ICMP port unreachable error.

        The member is not accused yet, because the error does not identify which datagram failed.
        """
        member = self.table.get_by_address(address) if self.me.is_scheduler else None
        if (
            member is not None
            and member.is_live
            and ("refused", member.node_id) not in self._timers
        ):
            self._prober.on_port_unreachable(member, now)
        return self._drain_effects(now)

    def handle_tcp_ack(
        self, node: NodeId, view: bytes, sent_at: float, now: float
    ) -> list[SwimEffect]:
        """Handle the response to a `SendTcpPing`, which carries the responder's `view`."""
        self._last_received_at = now
        self._prober.handle_tcp_ack(node, now - sent_at)
        self.state.extend_suspicion(node, now)
        if view and view != self.table.short_digest():
            # UDP has failed, so we cannot wait for gossip to resolve the difference.
            self._emit(StartPushPull(node))
        return self._drain_effects(now)

    # Leases

    def build_lease_request(self) -> LeaseRenewalRequest:
        return LeaseRenewalRequest(incarnation=self.me.incarnation, digest=self.table.digest())

    def handle_lease_request(
        self, peer: NodeId, message: LeaseRenewalRequest, now: float
    ) -> tuple[LeaseRenewalResponse, list[SwimEffect]]:
        """Renew the lease of `peer`, and return the response along with the effects."""
        self._leases.renew(peer, now)
        self.state.extend_suspicion(peer, now)
        response = push_pull_codec.build_lease_response(
            self.state, peer, message, self._leases.list_recent_changes(now)
        )
        return response, self._drain_effects(now)

    def handle_lease_response(
        self, node: NodeId, response: LeaseRenewalResponse, now: float
    ) -> list[SwimEffect]:
        """Apply a scheduler's lease response, and push/pull if we remain out of sync."""
        self._last_received_at = self._renewed_at = now
        self._apply_updates(response.records, response.accusations, now, node, rebroadcast=False)
        if response.is_known:
            self._on_own_record_delivered(node)
        if response.digest == self.table.digest():
            self._digest_mismatches = 0
            self.anti_entropy.on_digest_match()
        else:
            self._digest_mismatches += 1
        if not response.is_known or self._digest_mismatches >= MAX_DIGEST_MISMATCHES:
            self._digest_mismatches = 0
            self._emit(StartPushPull(node))
        return self._drain_effects(now)

    @property
    def _lease_schedulers(self) -> list[NodeId]:
        """The schedulers with which this node renews its lease."""
        return self.table.get_lease_schedulers(self.me.node_id)

    def on_lease_failure(self, node: NodeId, now: float) -> list[SwimEffect]:
        """Handle a failed lease renewal by trying another scheduler.

        This lets the peer recover even if all of its lease schedulers fail at once.
        """
        if node in self._lease_schedulers:
            for other in self.table.sample_schedulers(1, exclude=tuple(self._lease_schedulers)):
                self._emit(RenewLease(other.node_id))
        return self._drain_effects(now)

    def is_isolated(self, now: float) -> bool:
        """Return whether this is a peer whose lease renewals have been failing for a while."""
        silent_s = now - self._renewed_at
        is_peer = not self.me.is_scheduler and bool(self._lease_schedulers)
        return is_peer and silent_s > PEER_ISOLATION_INTERVALS * self._config.probe_interval_s

    def _on_own_record_delivered(self, node: NodeId) -> None:
        """Stop broadcasting a peer's own record once one of its lease schedulers has it."""
        if not self.me.is_scheduler and node in self._lease_schedulers:
            self._queue.discard(self.me.node_id)

    def _probe_expired_peers(self, now: float) -> None:
        for peer in self._leases.find_expired(now):
            member = self.table.get(peer)
            if member is not None and member.state == "alive":
                self._start_probe(peer, now)

    def set_phase(self, phase: MemberPhase, now: float) -> list[SwimEffect]:
        """Change this node's phase and announce it."""
        if self.me.phase != phase:
            self.state.set_phase(phase)
            if phase == "left":
                self._timers.set("gossip-tick", now)
                if not self.me.is_scheduler:
                    for scheduler in self._lease_schedulers:
                        self._emit(StartPushPull(scheduler))
        return self._drain_effects(now)

    def reauthorize_members(self, now: float) -> list[SwimEffect]:
        """Recheck every member's roles after a policy change."""
        self.state.reauthorize_members()
        return self._drain_effects(now)

    def update_profile(self, now: float, **changes: Any) -> list[SwimEffect]:
        """Announce other values for fields of this node's `MemberProfile`."""
        self.state.update_profile(self.me.phase, **changes)
        self._timers.set("gossip-tick", now)
        return self._drain_effects(now)

    def update_roles(self, roles: frozenset[str], now: float) -> list[SwimEffect]:
        """Announce that this node has become a scheduler, or has ceased to be one."""
        # Without a live scheduler, peers would never hear of the new one.
        recipients = list(self.table.live_peers) if self.is_isolated(now) else []
        self.state.update_profile("joining", roles=roles)
        self._renewed_at = self._last_received_at = now
        for node in (*recipients, *self._lease_schedulers):
            self._emit(StartPushPull(node))
        for member in self.table.sample_schedulers(self.table.live_count) if recipients else ():
            self._start_probe(member.node_id, now)
        return self._drain_effects(now)

    @property
    def is_own_record_disseminated(self) -> bool:
        """Whether our latest record has been gossiped, or there is nobody to gossip it to."""
        is_alone = self.table.live_count == 1
        return is_alone or not self._queue.has_record(self.me.node_id)

    def _emit(self, effect: SwimEffect) -> None:
        self._effects.append(effect)

    def _drain_effects(self, now: float) -> list[SwimEffect]:
        if self.me.is_scheduler:
            for effect in self._effects:
                if isinstance(effect, MemberChanged):
                    self._leases.record_member_change(effect.member.node_id, now)
        else:
            self._queue.discard_all_except(self.me.node_id)
        if (
            self._queue.count
            and self.me.is_scheduler
            and self.table.live_count > 1
            and "gossip-tick" not in self._timers
        ):
            self._timers.set(
                "gossip-tick", now + GOSSIP_PERIOD_INTERVALS * self._config.probe_interval_s
            )
        effects, self._effects = self._effects, []
        return effects

    def _apply_piggybacked_updates(
        self, message: Datagram, source: Address, now: float
    ) -> tuple[Signed, ...]:
        """Apply a datagram's updates, and return the records that refute its accusations."""
        # All loopback clusters share one cluster ID, so a datagram from a non-member may be meant
        # for a node that used this port before us.
        is_trusted = self._is_authenticated or self.table.get(message.sender) is not None
        if not (is_trusted and (message.records or message.accusations)):
            return ()
        records = self._drop_duplicate_updates(message.records)
        accusations = self._drop_duplicate_updates(message.accusations)
        self._apply_updates(records, accusations, now, source)
        return self.state.find_refuting_records(accusations)

    def _drop_duplicate_updates[T: Signed | Accusation](self, items: Iterable[T]) -> list[T]:
        """Return the updates that are not already in our broadcast queue."""
        return [item for item in items if not self._queue.record_duplicate(item)]

    def _apply_updates(
        self,
        records: Iterable[Signed],
        accusations: Iterable[Accusation],
        now: float,
        sender: NodeId | Address | None,
        *,
        rebroadcast: bool = True,
    ) -> None:
        """Apply updates, charging signature verifications to `sender`.

        `sender` is a node ID for RPCs and a source address for datagrams.
        """
        items: list[Signed | Accusation] = [*records, *accusations]
        is_throttled = (
            self._verify_limiter.has_tracked_sources
            and self._verify_limiter.is_exhausted(self._get_rate_limit_key(sender), now)
        )
        for item in items:
            if is_throttled:
                self._metrics.gossip_rate_limited.inc()
                return
            count_before = self._verifier.verify_count
            try:
                if isinstance(item, Signed):
                    self.state.apply_record(item, now, rebroadcast=rebroadcast)
                else:
                    self.state.apply_accusation(item, now)
                cost = self._verifier.verify_count - count_before
            except IntegrityError, ProtocolError:
                self._metrics.gossip_invalid_signatures.inc()
                cost = INVALID_SIGNATURE_COST
            if cost and sender is not None:
                self._verify_limiter.charge(self._get_rate_limit_key(sender), cost, now)
                is_throttled = self._verify_limiter.is_exhausted(
                    self._get_rate_limit_key(sender), now
                )

    def verify_record(self, record: Signed, sender: NodeId, now: float) -> Member | None:
        """Verify a record without applying it.

        Returns None if the record is invalid or `sender` has exceeded its rate limit.
        """
        if self._verify_limiter.is_exhausted(sender, now):
            return None
        try:
            member = self._verifier.authorize(self._verifier.verify_record(record))
        except IntegrityError, NotPermitted, ProtocolError:
            self._verify_limiter.charge(sender, INVALID_SIGNATURE_COST, now)
            return None
        self._verify_limiter.charge(sender, 1, now)
        return member

    def _get_rate_limit_key(self, sender: NodeId | Address | None) -> Hashable:
        """Return the rate limit bucket for `sender`.

        A member has separate buckets for RPCs and datagrams, because source addresses can be
        spoofed. All non-members share one bucket.
        """
        if isinstance(sender, Address) and self.table.get_by_address(sender) is None:
            return NON_MEMBER_SOURCE
        return sender

    def _handle_ack(self, message: Ack, sender: NodeId, now: float) -> None:
        reached = self._prober.handle_ack(message.sequence, sender)
        if reached is not None:
            self.state.extend_suspicion(reached, now)
        if message.differs:
            self.anti_entropy.on_digest_mismatch(sender, now)
        elif reached is not None:
            self.anti_entropy.on_digest_match()

    def _handle_ping(
        self,
        ping: Ping,
        sender: Member | None,
        source: Address,
        newer: tuple[Signed, ...],
    ) -> None:
        if ping.target != self.table.me.node_id:
            return
        outdated = sender is None or sender.incarnation < ping.incarnation
        differs = ping.view != self.table.short_digest() and self.anti_entropy.needs_push_pull
        self._writer.send(
            Ack,
            source,
            sender,
            records=newer,
            sequence=ping.sequence,
            outdated=outdated,
            differs=differs,
        )

    def _start_probe(self, node: NodeId, now: float, *, urgent: bool = False) -> None:
        target = self.table.get(node) if self.me.is_scheduler else None
        if target is not None and target.node_id != self.me.node_id:
            self._prober.start_probe(target, now, urgent=urgent)

    def _maybe_probe_suspect(self, member: Member, now: float) -> None:
        # The suspect's successors always probe, so that confirmations are guaranteed to arrive.
        is_successor = self.me.node_id in self.table.get_lease_schedulers(member.node_id)
        if is_successor or self._rng.random() * self.table.live_count < _SUSPICION_PROBE_FANOUT:
            self._start_probe(member.node_id, now)

    def _dispatch_timer(self, key: TimerKey, now: float) -> None:
        match key:
            case "probe-tick":
                self._on_probe_tick(now)
            case "refute":
                self.state.refute(now)
            case "gossip-tick":
                self._on_gossip_tick()
            case "catch-up":
                self.anti_entropy.start_catch_up_sync()
            case "sync-tick":
                self.anti_entropy.on_sync_tick(now)
            case "reconnect-tick":
                self.anti_entropy.on_reconnect_tick(now, is_isolated=self.is_isolated(now))
            case "direct", sequence:
                self._prober.start_indirect_probe(sequence, now)
            case "probe", sequence:
                failed = self._prober.on_probe_timeout(sequence)
                if failed is not None:
                    self.state.mark_suspect(failed, now)
            case "forward", sequence:
                self._prober.on_forward_timeout(sequence)
            case "suspicion", node:
                self.state.on_suspicion_timeout(node, now)
            case "forget", node:
                self.state.reap_member(node)
            case "resync" | "heal" | ("refused", _):
                pass  # Only a cooldown.
            case _:
                assert_never(key)

    def _on_probe_tick(self, now: float) -> None:
        if not self.me.is_scheduler:
            self._timers.set("probe-tick", now + self._config.probe_interval_s)
            schedulers = self._lease_schedulers
            if schedulers:
                self._renewal_count += 1
                self._emit(RenewLease(schedulers[self._renewal_count % len(schedulers)]))
            return
        if self.table.live_count <= 2:
            # The score keeps one slow node from accusing many healthy ones. In a pair, each outage
            # raises it on both sides, and every command waits until the other is declared dead.
            self._health.score = min(self._health.score, 1)
        interval_s = self._config.probe_interval_s * self._health.multiplier
        self._timers.set("probe-tick", now + interval_s)
        # Alternate between our successor and the shuffled order. The former bounds the time to
        # first detection, and the latter catches failures that a neighbor misses.
        self._is_successor_turn = not self._is_successor_turn
        target = (
            self.table.get_successor()
            if self._is_successor_turn
            else self.table.next_probe_target()
        )
        if target is not None:
            self._prober.start_probe(target, now)
        self._probe_expired_peers(now)
        if (
            now - self._last_received_at
            > _SCHEDULER_ISOLATION_INTERVALS * self._config.probe_interval_s
        ):
            for member in self.table.sample_schedulers(
                self.table.live_count // _ISOLATION_PROBE_DIVISOR
            ):
                self._prober.start_probe(member, now)

    def _on_gossip_tick(self) -> None:
        for member in self.table.sample_schedulers(GOSSIP_FANOUT):
            if not self._queue.count:
                break
            self._writer.send(Gossip, member.address, member, is_gossip_round=True)


def _choose_reply_address(message: Datagram, sender: Member | None, source: Address) -> Address:
    """Return the address to send a reply to.

    We prefer the sender's signed address, so that replaying a datagram cannot redirect replies. The
    source address is used only if the sender is unknown or claims a newer incarnation.
    """
    if sender is None:
        return source
    if isinstance(message, Ping) and message.incarnation > sender.incarnation:
        return source
    return sender.address
