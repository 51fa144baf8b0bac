"""Link impairments modeled on Linux netem: loss, delay, rate limits and duplication."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

Carrier = Literal["datagram", "stream"]
Sampler = Callable[[], float]
"""Returns a random number in [0, 1) from the link's random stream."""


class Packet(NamedTuple):
    """The metadata of a datagram or stream segment."""

    source: str
    target: str
    size: int
    carrier: Carrier

    @property
    def link(self) -> tuple[str, str]:
        """The (source, target) pair."""
        return self.source, self.target


@dataclass(frozen=True, slots=True)
class BurstLossModel:
    """The Gilbert-Elliott model of bursty loss (Gilbert 1960, Elliott 1963).

    On each packet, the link enters the bad state with probability `enter` or leaves it with
    probability `exit`. In the bad state, packets are dropped with probability `loss`.
    """

    enter: float
    exit: float
    loss: float


@dataclass(slots=True, eq=False)
class Impairment:
    """A degradation applied to a set of links.

    None in `sources`, `targets` or `carrier` matches everything. A `loss` of 1.0 is a partition.
    """

    sources: frozenset[str] | None = None
    targets: frozenset[str] | None = None
    loss: float = 0.0
    delay_s: float = 0.0
    duplication: float = 0.0
    carrier: Carrier | None = None
    burst: BurstLossModel | None = None
    jitter_s: float = 0.0
    """Maximum random delay added to a packet."""
    duplicate_delay_s: float = 0.0
    """Delay between a datagram and its duplicate."""
    corruption: float = 0.0
    """Fraction of datagrams delivered with a flipped bit."""
    reordering: float = 1.0
    """Fraction of packets to which `jitter_s` applies."""
    bytes_per_s: float = 0.0
    """Rate limit shared by all matching links, or 0 for none."""
    queue_s: float | None = None
    """Maximum queueing delay before a datagram is dropped.

    If set, datagrams and streams have separate queues. Otherwise they share one unbounded queue.
    """
    mtu_bytes: int = 0
    """Larger packets are silently dropped. 0 means no limit."""
    full_backlog: bool = False
    """Whether to drop SYNs, as if the listen backlog were full."""
    resets: int = 0
    """Number of connections to reset partway through their next send."""
    is_active: bool = True
    """Whether the partition is in effect. Flapping partitions toggle this."""
    hits: int = 0
    """Number of packets affected so far."""
    _in_bad_state: dict[tuple[str, str], bool] = field(default_factory=dict)
    _free_at: dict[Carrier, float] = field(default_factory=dict)

    def matches_link(self, source: str, target: str) -> bool:
        """Return whether the impairment matches traffic from `source` to `target`."""
        return (self.sources is None or source in self.sources) and (
            self.targets is None or target in self.targets
        )

    def applies_to(self, packet: Packet) -> bool:
        """Return whether the impairment matches the packet's link and carrier."""
        return self.carrier in (None, packet.carrier) and self.matches_link(
            packet.source, packet.target
        )

    def blocks(self, packet: Packet) -> bool:
        """Return whether the packet is always dropped, so that retransmitting cannot help."""
        if self.loss >= 1.0:
            return self.is_active
        return 0 < self.mtu_bytes < packet.size

    def should_drop(self, packet: Packet, draw: Sampler, now: float) -> bool:
        """Decide whether to drop the packet because of random loss or queue overflow."""
        if 0.0 < self.loss < 1.0 and draw() < self.loss:
            return True
        if self.queue_s is not None and packet.carrier == "datagram":
            return self._free_at.get("datagram", 0.0) - now > self.queue_s
        return self.burst is not None and self._should_drop_in_burst(self.burst, packet, draw)

    def sample_delay_s(self, packet: Packet, draw: Sampler, now: float) -> float:
        """Return the packet's extra delay, and reserve its slot in the rate limiter's queue."""
        delay_s = self.delay_s
        if self.jitter_s and (self.reordering >= 1.0 or draw() < self.reordering):
            delay_s += self.jitter_s * draw()
        if self.bytes_per_s:
            lane: Carrier = "stream" if self.queue_s is None else packet.carrier
            starts = max(now, self._free_at.get(lane, 0.0))
            self._free_at[lane] = starts + packet.size / self.bytes_per_s
            delay_s += self._free_at[lane] - now
        return delay_s

    def _should_drop_in_burst(self, burst: BurstLossModel, packet: Packet, draw: Sampler) -> bool:
        bad = self._in_bad_state.get(packet.link, False)
        bad = draw() >= burst.exit if bad else draw() < burst.enter
        self._in_bad_state[packet.link] = bad
        return bad and draw() < burst.loss
