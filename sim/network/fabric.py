"""Carry packets between simulated hosts, with latency, bandwidth, loss and partitions.

A packet waits for the sender's uplink, travels for the link latency and then passes through the
receiver's downlink.
"""

import random
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

import trio

from gossipcache.model.ids import Address
from sim.kernel.clock import SimClock
from sim.kernel.entropy import RandomStreams
from sim.kernel.trace import Trace
from sim.network.impairment import Carrier, Impairment, Packet, Sampler

CONTROL_PACKET_BYTES = 64
SEGMENT_BYTES = 64 * 1024
_BULK_PACKET_BYTES = 2**17
"""Larger packets represent a burst and use a separate queue, so small packets can interleave."""


@dataclass(frozen=True, slots=True)
class LinkProfile:
    """Baseline link characteristics, before impairments.

    The defaults model a single data center, with hosts slow enough that a fault can occur in the
    middle of a small transfer.
    """

    latency_s: float = 0.0005
    jitter_s: float = 0.0001
    host_bytes_per_s: float = 25e6
    """Capacity of a host's uplink, and of its downlink (200 Mbit/s)."""
    retransmission_s: float = 0.2
    piece_weight: int = 1
    """On the light transport, each byte of a piece counts as this many bytes on the wire."""


class Endpoint(ABC):
    """A host as the fabric sees it: an address, an uplink, a downlink and a process."""

    def __init__(self, fabric: Fabric, ip: str) -> None:
        self.fabric = fabric
        self.ip = ip
        self.up_bytes_per_s = self.down_bytes_per_s = fabric.profile.host_bytes_per_s
        self.uplink_free_at = [0.0, 0.0]
        """When the uplink becomes idle, for regular and for bulk packets."""
        self.downlink_free_at = [0.0, 0.0]
        self.is_dead = False
        self.is_powered_off = False
        self.missed_packets = 0
        """Number of packets dropped, refused or reset because the process was dead."""
        self.sent_bytes: dict[Carrier, int] = {"datagram": 0, "stream": 0}
        """Total bytes sent by this host, including headers."""

    def check_alive(self) -> None:
        """Raise `BrokenResourceError` if the process is dead."""
        if self.is_dead:
            raise trio.BrokenResourceError("the simulated process is dead")

    @abstractmethod
    def receive_datagram(self, data: bytes, source: Address, destination: Address) -> bool:
        """Pass a datagram to the socket at `destination`. Return False if there is none."""


class Fabric:
    """The network that connects all simulated hosts."""

    def __init__(
        self,
        clock: SimClock,
        streams: RandomStreams,
        trace: Trace,
        profile: LinkProfile | None = None,
        *,
        rng_per_host: bool = False,
    ) -> None:
        """Create an empty network.

        `rng_per_host` uses one random stream per sender instead of one per link, which scales to
        large clusters.
        """
        self._rng_per_host = rng_per_host
        self.clock = clock
        self.trace = trace
        self.profile = profile or LinkProfile()
        self.hosts: dict[str, Endpoint] = {}
        self._streams = streams
        self.sent_bytes = 0
        """Total bytes sent, including headers."""
        self.sent_datagrams = 0
        """Total number of datagrams sent."""
        self.dial_counts = Counter[str]()
        """The number of connections that were attempted to each IP address."""
        self._impairments: list[Impairment] = []
        self._stalled: dict[Callable[[], None], tuple[str, str]] = {}
        """The source and target address of each retransmission that waits for connectivity."""
        self._link_rngs: dict[tuple[str, str], random.Random] = {}

    def attach(self, host: Endpoint) -> None:
        """Connect `host`, replacing any previous host with its address."""
        self.hosts[host.ip] = host
        self.retry_stalled_pipes()

    def add_impairment(self, impairment: Impairment) -> None:
        self._impairments.append(impairment)

    def remove_impairment(self, impairment: Impairment) -> None:
        """Remove an impairment and retransmit stalled segments."""
        self._impairments.remove(impairment)
        self.retry_stalled_pipes()

    def is_cut(self, source: str, target: str) -> bool:
        """Return whether a partition drops all traffic from `source` to `target`."""
        partitions = [item for item in self._impairments if item.loss >= 1.0 and item.is_active]
        return any(
            item.carrier is None and item.matches_link(source, target) for item in partitions
        )

    def extend_impairments_to_address(self, old: str, new: str) -> None:
        """Extend the impairments that match address `old` to address `new`."""
        for impairment in self._impairments:
            if impairment.sources is not None and old in impairment.sources:
                impairment.sources |= {new}
            if impairment.targets is not None and old in impairment.targets:
                impairment.targets |= {new}

    def should_drop_syn(self, source: str, target: str) -> bool:
        """Return whether a full-backlog impairment drops a SYN from `source` to `target`."""
        full = [impairment for impairment in self._impairments if impairment.full_backlog]
        matching = [impairment for impairment in full if impairment.matches_link(source, target)]
        for impairment in matching:
            impairment.hits += 1
        return bool(matching)

    def should_reset(self, source: str, target: str) -> bool:
        """Return whether to reset the connection during the current send."""
        for impairment in self._impairments:
            if impairment.resets and impairment.matches_link(source, target):
                impairment.resets -= 1
                impairment.hits += 1
                return True
        return False

    def is_blocked(self, packet: Packet) -> bool:
        """Return whether an impairment currently blocks all packets like `packet`."""
        for impairment in self._impairments:
            if impairment.applies_to(packet) and impairment.blocks(packet):
                impairment.hits += 1
                return True
        return False

    def is_connected(self, one: str, other: str) -> bool:
        """Return whether full-size segments can currently pass in both directions."""
        segments = [Packet(*way, SEGMENT_BYTES, "stream") for way in ((one, other), (other, one))]
        return not any(
            impairment.applies_to(segment) and impairment.blocks(segment)
            for impairment in self._impairments
            for segment in segments
        )

    def should_drop(self, packet: Packet) -> bool:
        """Decide whether to drop `packet` at random. Call only once per packet."""
        for impairment in self._impairments:
            if impairment.applies_to(packet) and impairment.should_drop(
                packet, self._sampler(packet), self.clock.now
            ):
                impairment.hits += 1
                return True
        return False

    def sample_duplicate_delays(self, packet: Packet) -> list[float]:
        """Return the extra delay of each duplicate of a datagram."""
        found: list[float] = []
        for impairment in self._impairments:
            applies = impairment.duplication > 0.0 and impairment.applies_to(packet)
            if applies and self._sampler(packet)() < impairment.duplication:
                impairment.hits += 1
                found.append(impairment.duplicate_delay_s)
        return found

    def maybe_corrupt(self, packet: Packet, data: bytes) -> bytes:
        """Return `data`, with a bit flipped if a corruption impairment triggers."""
        for impairment in self._impairments:
            applies = impairment.corruption > 0.0 and impairment.applies_to(packet)
            if applies and data and self._sampler(packet)() < impairment.corruption:
                impairment.hits += 1
                at = int(self._sampler(packet)() * len(data))
                data = data[:at] + bytes((data[at] ^ 1,)) + data[at + 1 :]
        return data

    def reserve_transmission(self, source: Endpoint, packet: Packet) -> float:
        """Reserve uplink and downlink capacity for `packet` and return its arrival time."""
        draw = self._sampler(packet)
        source.sent_bytes[packet.carrier] += packet.size
        self.sent_bytes += packet.size
        self.sent_datagrams += packet.carrier == "datagram"
        lane = packet.size > _BULK_PACKET_BYTES
        sent_at = max(self.clock.now, source.uplink_free_at[lane])
        sent_at += packet.size / source.up_bytes_per_s
        source.uplink_free_at[lane] = sent_at
        delay_s = self.profile.latency_s
        for impairment in self._impairments:
            if impairment.applies_to(packet) and (
                late_s := impairment.sample_delay_s(packet, draw, self.clock.now)
            ):
                impairment.hits += 1
                delay_s += late_s
        delay_s += self.profile.jitter_s * draw()
        arrives = sent_at + delay_s
        target = self.hosts.get(packet.target)
        if target is not None:
            # Reserve the downlink from now rather than from the arrival time, so that a delayed
            # packet doesn't hold up others. Forwarding is cut-through, so the uplink and downlink
            # serialization delays overlap.
            busy_until = max(self.clock.now, target.downlink_free_at[lane])
            busy_until += packet.size / target.down_bytes_per_s
            target.downlink_free_at[lane] = busy_until
            arrives = max(arrives, busy_until + self.profile.latency_s)
        return arrives

    def send_control_packet(
        self,
        source: Endpoint,
        target_ip: str,
        work: Callable[[], None],
        carrier: Carrier = "stream",
    ) -> None:
        """Send a SYN, RST or ICMP packet and call `work` if it arrives."""
        packet = Packet(source.ip, target_ip, CONTROL_PACKET_BYTES, carrier)
        if not self.is_blocked(packet) and not self.should_drop(packet):
            self.clock.call_at(self.reserve_transmission(source, packet), work)

    def find_reachable_host(self, ip: str) -> Endpoint | None:
        """Return the host at `ip`, or None if there is none or it is powered off."""
        host = self.hosts.get(ip)
        if host is not None and host.is_powered_off:
            host.missed_packets += 1
            return None
        return host

    def mark_stalled(self, source: str, target: str, retransmit: Callable[[], None]) -> None:
        """Call `retransmit` once after connectivity changes, however often it is marked."""
        self._stalled[retransmit] = source, target

    def retry_stalled_pipes(self) -> None:
        """Schedule a retransmission on each stalled pipe after a randomized timeout."""
        stalled, self._stalled = self._stalled, {}
        for retransmit, (source, target) in stalled.items():
            delay_s = self.profile.retransmission_s
            delay_s *= 1 + 4 * self._link_rng(source, target).random()
            self.clock.call_later(delay_s, retransmit)

    def _sampler(self, packet: Packet) -> Sampler:
        return self._link_rng(packet.source, packet.target).random

    def _link_rng(self, source: str, target: str) -> random.Random:
        if self._rng_per_host:
            target = "all"
        found = self._link_rngs.get((source, target))
        if found is None:
            found = self._streams.get(f"link/{source}/{target}")
            self._link_rngs[source, target] = found
        return found
