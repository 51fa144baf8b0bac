"""Detect failures with direct, indirect and TCP probes.

This is the SWIM failure detector (Das et al., 2002) with memberlist's TCP fallback, and with the
nacks and local health multiplier of Lifeguard (Dadgar et al., 2018, LHA-Probe).
"""

import random
from collections.abc import Callable
from dataclasses import dataclass

from gossipcache.dht.membership.broadcast import DatagramWriter
from gossipcache.dht.membership.effects import SendTcpPing, SwimEffect
from gossipcache.dht.membership.member import Member
from gossipcache.dht.membership.table import MemberTable
from gossipcache.dht.membership.timers import TimerHeap, TimerKey
from gossipcache.model.config import SwimConfig
from gossipcache.model.ids import Address, NodeId
from gossipcache.protocol.messages.membership import Ack, IndirectPing, Nack, Ping

INDIRECT_PROBE_COUNT = 3
"""How many members are asked to probe a target that missed a direct probe."""
MAX_FORWARDED_PINGS = 256
MAX_ACK_DELAY_S = 5.0
"""A TCP ping that is answered within this time shows that its target is slow, and not dead."""
_SLOW_PROBE_ROUND_TRIPS = 4
"""How many round trips the probe of a slow member lasts. That leaves time for a retransmission."""
_DIRECT_TIMEOUT_FRACTION = 0.5
"""The part of a probe interval after which we probe through other members."""
_NACK_TIMEOUT_FRACTION = 0.8
"""The fraction of the probe timeout that a helper waits, so that its nack still arrives in time."""


class LocalHealth:
    """Lifeguard's estimate of how slow this node itself is, from 0 (healthy) to `max_score`."""

    def __init__(self, max_score: int) -> None:
        self._max_score = max_score
        self.score = 0

    @property
    def multiplier(self) -> int:
        """The factor by which to scale probe intervals and timeouts."""
        return self.score + 1

    def record_failure(self, count: int = 1) -> None:
        """Raise the score after a failed probe, a missing nack, a refutation or a late timer."""
        self.score = min(self.score + count, self._max_score)

    def record_success(self) -> None:
        """Lower the score after a successful probe."""
        if self.score:
            self.score -= 1


@dataclass(slots=True)
class _PendingProbe:
    target: NodeId
    incarnation: int
    deadline: float
    indirect_timeout_s: float
    """The minimum time allowed for the indirect phase."""
    timer: TimerKey
    helpers: tuple[NodeId, ...] = ()
    nacks: tuple[NodeId, ...] = ()
    was_alive: bool = True


@dataclass(frozen=True, slots=True)
class _ForwardedPing:
    target: NodeId
    origin: NodeId
    origin_address: Address
    origin_sequence: int


@dataclass
class Prober:
    """The probes in flight, both our own and those that we forward for other nodes.

    Owns the timers `(kind, sequence)`, where "direct" ends the direct phase of a probe, "probe"
    ends the whole probe, and "forward" ends a forwarded ping.
    """

    config: SwimConfig
    table: MemberTable
    timers: TimerHeap
    health: LocalHealth
    writer: DatagramWriter
    rng: random.Random
    emit: Callable[[SwimEffect], None]

    def __post_init__(self) -> None:
        self._direct_timeout_s = self.config.probe_interval_s * _DIRECT_TIMEOUT_FRACTION
        self._probes: dict[int, _PendingProbe] = {}
        self._sequences: dict[NodeId, int] = {}
        self._forwarded_pings: dict[int, _ForwardedPing] = {}
        self._tcp_round_trips_s: dict[NodeId, float] = {}
        """For the members whose last probe succeeded, but needed a TCP ping."""

    def start_probe(self, target: Member, now: float, *, urgent: bool = False) -> None:
        """Ping `target` unless a probe is already in flight.

        If `urgent`, start the indirect and TCP probes without waiting for the ping to time out.
        """
        sequence = self._sequences.get(target.node_id)
        if sequence is None:
            sequence = self._start_direct_probe(target, now)
        if urgent:
            self._escalate_to_indirect_probe(sequence, now)

    def on_port_unreachable(self, target: Member, now: float) -> None:
        """Escalate a probe immediately after an ICMP port unreachable error from `target`.

        Only the first member to notice uses helpers. If their pings are rejected too, they probe
        over TCP themselves, which quickly produces several independent accusations.
        """
        forwarded = [
            sequence
            for sequence, ping in self._forwarded_pings.items()
            if ping.target == target.node_id
        ]
        for sequence in forwarded:
            self.timers.cancel(("forward", sequence))
            self.on_forward_timeout(sequence)
        self.start_probe(target, now)
        tcp_only = bool(forwarded) or target.state != "alive"
        self._escalate_to_indirect_probe(self._sequences[target.node_id], now, tcp_only=tcp_only)

    def start_indirect_probe(self, sequence: int, now: float, *, tcp_only: bool = False) -> None:
        """Ping the target over TCP and, unless `tcp_only`, through helpers."""
        probe = self._probes[sequence]
        probe.timer = ("probe", sequence)
        self.timers.set(probe.timer, max(probe.deadline, now + probe.indirect_timeout_s))
        if self.table.get(probe.target) is None:
            return
        count = 0 if tcp_only else INDIRECT_PROBE_COUNT
        helpers = self.table.sample_schedulers(count, exclude=(probe.target,))
        probe.helpers = tuple(helper.node_id for helper in helpers)
        for helper in helpers:
            self.writer.send(
                IndirectPing, helper.address, helper, sequence=sequence, target=probe.target
            )
        self.emit(SendTcpPing(probe.target))

    def on_probe_timeout(self, sequence: int) -> NodeId | None:
        """Mark a probe as failed, update the local health score, and return whom to suspect."""
        probe = self._finish_probe(sequence)
        if probe is None:
            return None
        self._tcp_round_trips_s.pop(probe.target, None)
        if probe.was_alive:
            missing = len(probe.helpers) - len(probe.nacks)
            self.health.record_failure(missing if probe.helpers else 1)
        current = self.table.get(probe.target)
        if current is None or current.incarnation != probe.incarnation:
            return None  # The ping may have gone to a process that has since been replaced.
        return probe.target

    def forward_ping(
        self, request: IndirectPing, origin: NodeId, source: Address, now: float
    ) -> None:
        """Ping the target of `request` on behalf of `origin`."""
        target = self.table.get(request.target)
        if (
            target is None
            or not target.is_live
            or len(self._forwarded_pings) >= MAX_FORWARDED_PINGS
        ):
            self._send_reply(Nack, source, origin, request.sequence)
            return
        sequence = self._allocate_sequence()
        self._forwarded_pings[sequence] = _ForwardedPing(
            target.node_id, origin, source, request.sequence
        )
        self._send_ping(target, sequence)
        self.timers.set(
            ("forward", sequence), now + self._direct_timeout_s * _NACK_TIMEOUT_FRACTION
        )

    def on_forward_timeout(self, sequence: int) -> None:
        """Send a nack to the origin of a forwarded ping that timed out."""
        ping = self._forwarded_pings.pop(sequence)
        self._send_reply(Nack, ping.origin_address, ping.origin, ping.origin_sequence)

    def handle_ack(self, sequence: int, sender: NodeId) -> NodeId | None:
        """Handle an ack, and return the probed node if the ack completes one of our own probes."""
        ping = self._forwarded_pings.get(sequence)
        if ping is not None and ping.target == sender:
            del self._forwarded_pings[sequence]
            self.timers.cancel(("forward", sequence))
            self._send_reply(Ack, ping.origin_address, ping.origin, ping.origin_sequence)
            return None
        probe = self._probes.get(sequence)
        if probe is None or (sender != probe.target and sender not in probe.helpers):
            return None
        self._finish_probe(sequence)
        if probe.timer[0] == "direct":
            self._tcp_round_trips_s.pop(probe.target, None)
        # If it is our own link that is slow, the score must stay up for the other members.
        if probe.target not in self._tcp_round_trips_s:
            self.health.record_success()
        return probe.target

    def handle_nack(self, sequence: int, sender: NodeId) -> None:
        """Record that a helper could not reach the target either."""
        probe = self._probes.get(sequence)
        if probe is not None and sender in probe.helpers and sender not in probe.nacks:
            probe.nacks += (sender,)

    def handle_tcp_ack(self, target: NodeId, round_trip_s: float) -> None:
        """Complete the probe of a member that has answered over TCP, however late.

        The target is alive, although UDP traffic to it may be blocked or delayed.
        """
        self._tcp_round_trips_s[target] = min(round_trip_s, MAX_ACK_DELAY_S)
        if target in self._sequences:
            self._finish_probe(self._sequences[target])

    def _start_direct_probe(self, target: Member, now: float) -> int:
        sequence, config, factor = self._allocate_sequence(), self.config, self.health.multiplier
        slow_timeout_s = _SLOW_PROBE_ROUND_TRIPS * self._tcp_round_trips_s.get(target.node_id, 0.0)
        self._probes[sequence] = probe = _PendingProbe(
            target.node_id,
            target.incarnation,
            deadline=now + max(config.probe_interval_s * factor, slow_timeout_s),
            indirect_timeout_s=(config.probe_interval_s - self._direct_timeout_s) * factor,
            timer=("direct", sequence),
            was_alive=target.state == "alive",
        )
        self._sequences[target.node_id] = sequence
        self._send_ping(target, sequence)
        self.timers.set(probe.timer, now + self._direct_timeout_s * factor)
        return sequence

    def _escalate_to_indirect_probe(
        self, sequence: int, now: float, *, tcp_only: bool = False
    ) -> None:
        """Move a probe to its indirect phase now, if it is still in the direct phase."""
        key = self._probes[sequence].timer
        if key[0] == "direct":
            self.timers.cancel(key)
            self.start_indirect_probe(sequence, now, tcp_only=tcp_only)

    def _send_reply(
        self, message_type: type[Ack | Nack], address: Address, origin: NodeId, sequence: int
    ) -> None:
        self.writer.send(message_type, address, self.table.get(origin), sequence=sequence)

    def _send_ping(self, target: Member, sequence: int) -> None:
        self.writer.send(
            Ping,
            target.address,
            target,
            sequence=sequence,
            target=target.node_id,
            incarnation=self.table.me.incarnation,
            view=self.table.short_digest(),
        )

    def _finish_probe(self, sequence: int) -> _PendingProbe | None:
        probe = self._probes.pop(sequence, None)
        if probe is not None:
            del self._sequences[probe.target]
            self.timers.cancel(probe.timer)
        return probe

    def _allocate_sequence(self) -> int:
        while True:
            # Unpredictable, so that an off-path attacker cannot forge the ack.
            sequence = self.rng.getrandbits(32)
            if sequence not in self._probes and sequence not in self._forwarded_pings:
                return sequence
