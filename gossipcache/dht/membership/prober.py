"""Failure detection: direct, indirect and connection probes, and help with the probes of others.

SWIM (Das et al., 2002), with nacks and local health (Lifeguard, Dadgar et al., 2018).

Local health: whether this node itself is slow (Lifeguard, LHA-Probe).
"""

from __future__ import annotations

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

INDIRECT_PROBES = 3
"""How many members are asked to probe a target that missed a direct probe."""
MAX_RELAYS = 256
_NACK_TIMEOUT_FRACTION = 0.8
"""A helper gives up after this fraction of the probe timeout, so that its nack arrives in time."""


class LocalHealth:
    """A score from 0 (healthy) to `limit`. Probe intervals and timeouts grow with it."""

    def __init__(self, max_score: int) -> None:
        self._max_score = max_score
        self.score = 0

    @property
    def multiplier(self) -> int:
        """The factor for probe intervals and timeouts."""
        return self.score + 1

    def record_failure(self, count: int = 1) -> None:
        """A probe failed, helpers stayed silent, or this node was suspected or delayed."""
        self.score = min(self.score + count, self._max_score)

    def record_success(self) -> None:
        """A probe was answered in time."""
        if self.score:
            self.score -= 1


@dataclass(slots=True)
class _Probe:
    target: NodeId
    deadline: float
    indirect_timeout_s: float
    """The time that is left after the direct ping."""
    timer: TimerKey
    relays: tuple[NodeId, ...] = ()
    nacks: tuple[NodeId, ...] = ()
    was_alive: bool = True


@dataclass(frozen=True, slots=True)
class _RelayedPing:
    target: NodeId
    origin: NodeId
    origin_address: Address
    origin_sequence: int


class Prober:
    """The current probes. Its timers are ("direct" | "probe" | "relay", sequence). The timer of a
    probe first ends the direct ping, then the whole probe."""

    def __init__(
        self,
        config: SwimConfig,
        table: MemberTable,
        timers: TimerHeap,
        health: LocalHealth,
        writer: DatagramWriter,
        rng: random.Random,
        emit: Callable[[SwimEffect], None],
    ) -> None:
        self._config = config
        self._table = table
        self._timers = timers
        self._health = health
        self._writer = writer
        self._rng = rng
        self._emit = emit
        self._probes: dict[int, _Probe] = {}
        self._sequences: dict[NodeId, int] = {}
        self._relayed_pings: dict[int, _RelayedPing] = {}

    def start_probe(self, target: Member, now: float, *, urgent: bool = False) -> None:
        """Pings `target`, unless a probe of it runs. `urgent`: also asks helpers and tries a
        connection at once."""
        sequence = self._sequences.get(target.node_id)
        if sequence is None:
            sequence = self._start_direct_probe(target, now)
        if urgent:
            self._escalate(sequence, now)

    def on_port_unreachable(self, target: Member, now: float) -> None:
        """The host of `target` refused a datagram, so a connection is tried at once. The first
        member that notices this also asks helpers. If these are refused too, there are several
        accusers at once."""
        relayed = [
            sequence
            for sequence, relay in self._relayed_pings.items()
            if relay.target == target.node_id
        ]
        for sequence in relayed:
            self._timers.cancel(("relay", sequence))
            self.on_relay_timeout(sequence)
        self.start_probe(target, now)
        tcp_only = bool(relayed) or target.state != "alive"
        self._escalate(self._sequences[target.node_id], now, tcp_only=tcp_only)

    def start_indirect_probe(self, sequence: int, now: float, *, tcp_only: bool = False) -> None:
        """The direct ping was not answered in time. Tries a connection, and asks helpers unless
        `alone`."""
        probe = self._probes[sequence]
        probe.timer = ("probe", sequence)
        self._timers.set(probe.timer, max(probe.deadline, now + probe.indirect_timeout_s))
        if self._table.get(probe.target) is None:
            return
        count = 0 if tcp_only else INDIRECT_PROBES
        relays = self._table.sample_schedulers(count, exclude=(probe.target,))
        probe.relays = tuple(relay.node_id for relay in relays)
        for relay in relays:
            self._writer.send(
                IndirectPing, relay.address, relay, sequence=sequence, target=probe.target
            )
        self._emit(SendTcpPing(probe.target, sequence))

    def on_probe_timeout(self, sequence: int) -> NodeId | None:
        """The time of a probe is over. Returns its target, and updates the local health."""
        probe = self._finish_probe(sequence)
        if probe is None:
            return None
        if probe.was_alive:
            missing = len(probe.relays) - len(probe.nacks)
            self._health.record_failure(missing if probe.relays else 1)
        return probe.target

    def relay_ping(
        self, request: IndirectPing, origin: NodeId, source: Address, now: float
    ) -> None:
        """Pings the target of `request` on behalf of `origin`."""
        target = self._table.get(NodeId(request.target))
        if target is None or not target.is_live or len(self._relayed_pings) >= MAX_RELAYS:
            self._reply(Nack, source, origin, request.sequence)
            return
        sequence = self._allocate_sequence()
        self._relayed_pings[sequence] = _RelayedPing(
            target.node_id, origin, source, request.sequence
        )
        self._send_ping(target, sequence)
        self._timers.set(
            ("relay", sequence), now + self._config.probe_timeout_s * _NACK_TIMEOUT_FRACTION
        )

    def on_relay_timeout(self, sequence: int) -> None:
        """The target did not answer this helper in time."""
        relay = self._relayed_pings.pop(sequence)
        self._reply(Nack, relay.origin_address, relay.origin, relay.origin_sequence)

    def handle_ack(self, sequence: int, sender: NodeId) -> NodeId | None:
        """`sender` has sent an ack: the target itself, or a helper that reached it. Returns the
        target of the probe that this ends."""
        relay = self._relayed_pings.get(sequence)
        if relay is not None and relay.target == sender:
            del self._relayed_pings[sequence]
            self._timers.cancel(("relay", sequence))
            self._reply(Ack, relay.origin_address, relay.origin, relay.origin_sequence)
            return None
        probe = self._probes.get(sequence)
        if probe is None or (sender != probe.target and sender not in probe.relays):
            return None
        self._finish_probe(sequence)
        self._health.record_success()
        return probe.target

    def handle_nack(self, sequence: int, sender: NodeId) -> None:
        """A helper says that it did not reach the target either."""
        probe = self._probes.get(sequence)
        if probe is not None and sender in probe.relays and sender not in probe.nacks:
            probe.nacks += (sender,)

    def handle_tcp_ack(self, sequence: int) -> NodeId | None:
        """The target answered over a connection. So it is alive, though its datagrams may be
        blocked. Returns the target of the probe that this ends."""
        probe = self._finish_probe(sequence)
        return None if probe is None else probe.target

    def _start_direct_probe(self, target: Member, now: float) -> int:
        sequence, config, factor = self._allocate_sequence(), self._config, self._health.multiplier
        self._probes[sequence] = probe = _Probe(
            target.node_id,
            deadline=now + config.probe_interval_s * factor,
            indirect_timeout_s=(config.probe_interval_s - config.probe_timeout_s) * factor,
            timer=("direct", sequence),
            was_alive=target.state == "alive",
        )
        self._sequences[target.node_id] = sequence
        self._send_ping(target, sequence)
        self._timers.set(probe.timer, now + config.probe_timeout_s * factor)
        return sequence

    def _escalate(self, sequence: int, now: float, *, tcp_only: bool = False) -> None:
        """Ends the time of the direct ping now."""
        key = self._probes[sequence].timer
        if key[0] == "direct":
            self._timers.cancel(key)
            self.start_indirect_probe(sequence, now, tcp_only=tcp_only)

    def _reply(
        self, message_type: type[Ack | Nack], address: Address, origin: NodeId, sequence: int
    ) -> None:
        self._writer.send(message_type, address, self._table.get(origin), sequence=sequence)

    def _send_ping(self, target: Member, sequence: int) -> None:
        self._writer.send(
            Ping,
            target.address,
            target,
            sequence=sequence,
            target=target.node_id,
            incarnation=self._table.me.incarnation,
            view=self._table.short_digest(),
        )

    def _finish_probe(self, sequence: int) -> _Probe | None:
        probe = self._probes.pop(sequence, None)
        if probe is not None:
            del self._sequences[probe.target]
            self._timers.cancel(probe.timer)
        return probe

    def _allocate_sequence(self) -> int:
        while True:
            # Random, so that nobody who does not see the ping can forge its ack.
            sequence = self._rng.getrandbits(32)
            if sequence not in self._probes and sequence not in self._relayed_pings:
                return sequence
