"""Network faults."""

from sim.faults.base import Fault
from sim.network.impairment import Carrier


class Partition(Fault, frozen=True, kw_only=True, tag="partition"):
    """`island` is cut off from all other nodes. `one_way` drops only its outbound traffic."""

    island: tuple[str, ...]
    for_s: float
    one_way: bool = False


class PartialPartition(Fault, frozen=True, kw_only=True, tag="partial-partition"):
    """Two nodes cannot reach each other, but all other nodes can reach both."""

    one: str
    other: str
    for_s: float


class FlappingPartition(Fault, frozen=True, kw_only=True, tag="flapping-partition"):
    """A `Partition` that is active during the first half of every `every_s` seconds."""

    island: tuple[str, ...]
    every_s: float
    for_s: float
    one_way: bool = False


class Isolation(Fault, frozen=True, kw_only=True, tag="isolation"):
    """One node is cut off from all others."""

    node: str
    for_s: float


class DatagramsBlocked(Fault, frozen=True, kw_only=True, tag="datagrams-blocked"):
    """A firewall drops a node's UDP traffic in both directions."""

    node: str
    for_s: float


class StreamsBlocked(Fault, frozen=True, kw_only=True, tag="streams-blocked"):
    """A firewall drops a node's TCP traffic in both directions."""

    node: str
    for_s: float


class Loss(Fault, frozen=True, kw_only=True, tag="loss"):
    """Random packet loss, optionally restricted to some `nodes` or to one `carrier`."""

    probability: float
    for_s: float
    nodes: tuple[str, ...] = ()
    carrier: Carrier | None = None


class BurstyLoss(Fault, frozen=True, kw_only=True, tag="bursty-loss"):
    """Packet loss in bursts on every link. See `BurstLossModel` for the parameters."""

    enter: float
    exit: float
    loss: float
    for_s: float


class Duplication(Fault, frozen=True, kw_only=True, tag="duplication"):
    """Every link duplicates datagrams with the given probability."""

    probability: float
    for_s: float


class Reordering(Fault, frozen=True, kw_only=True, tag="reordering"):
    """Every link delays some datagrams by up to `seconds`, so that they arrive out of order."""

    probability: float
    seconds: float
    for_s: float


class Replay(Fault, frozen=True, kw_only=True, tag="replay"):
    """An on-path attacker captures datagrams from `node` and resends them after `after_s`."""

    node: str
    probability: float
    after_s: float
    for_s: float


class Corruption(Fault, frozen=True, kw_only=True, tag="corruption"):
    """Every link flips one bit of a datagram with the given probability."""

    probability: float
    for_s: float


class Delay(Fault, frozen=True, kw_only=True, tag="delay"):
    """A node's traffic is delayed by `seconds` in both directions."""

    node: str
    seconds: float
    for_s: float


class Jitter(Fault, frozen=True, kw_only=True, tag="jitter"):
    """A node's traffic is delayed by a random time of up to `seconds` in both directions."""

    node: str
    seconds: float
    for_s: float


class BandwidthCap(Fault, frozen=True, kw_only=True, tag="bandwidth-cap"):
    """A node's uplink is rate-limited with a short queue, which drops excess datagrams."""

    node: str
    bytes_per_s: float
    for_s: float


class Bufferbloat(Fault, frozen=True, kw_only=True, tag="bufferbloat"):
    """A node's uplink is rate-limited with an unbounded queue, so bulk data delays everything."""

    node: str
    bytes_per_s: float
    for_s: float


class MtuBlackHole(Fault, frozen=True, kw_only=True, tag="mtu-black-hole"):
    """A node's packets larger than `mtu_bytes` are silently dropped in both directions."""

    node: str
    mtu_bytes: int
    for_s: float


class HalfOpen(Fault, frozen=True, kw_only=True, tag="half-open"):
    """A firewall silently drops a node's established connections. New connections work."""

    node: str


class Reset(Fault, frozen=True, kw_only=True, tag="reset"):
    """The next `count` connections on which a node sends are reset mid-message."""

    node: str
    count: int = 1
    for_s: float = 30.0


class SlowLoris(Fault, frozen=True, kw_only=True, tag="slow-loris"):
    """An outsider opens `connections` to a node and sends one byte per second on each."""

    node: str
    connections: int
    for_s: float


class FullBacklog(Fault, frozen=True, kw_only=True, tag="full-backlog"):
    """A node's accept backlog is full, so connection attempts time out."""

    node: str
    for_s: float


class AddressChange(Fault, frozen=True, kw_only=True, tag="address-change"):
    """A node is killed and restarts with a new IP address."""

    node: str


NetworkFault = (
    Partition
    | PartialPartition
    | FlappingPartition
    | Isolation
    | DatagramsBlocked
    | StreamsBlocked
    | Loss
    | BurstyLoss
    | Duplication
    | Reordering
    | Replay
    | Corruption
    | Delay
    | Jitter
    | BandwidthCap
    | Bufferbloat
    | MtuBlackHole
    | HalfOpen
    | Reset
    | SlowLoris
    | FullBacklog
    | AddressChange
)
