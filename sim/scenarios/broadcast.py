"""Broadcast one file from a seed to all other nodes.

Pieces are small but weighted: each byte takes `PIECE_WEIGHT` times as long to send. This simulates
the timing of a 1 GiB transfer without using that much memory.

A real file of that size has 1,024 pieces of 1 MiB, but a run costs CPU time in proportion to its
pieces. Large clusters and most scenarios with faults therefore send 256 pieces of 4 MiB.
"""

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import trio

from gossipcache.model.config import TransferConfig
from gossipcache.model.results import ExportResult
from gossipcache.protocol.blob import LEAF_BYTES, USUAL_PIECE_BYTES, choose_piece_size
from sim.cluster.cluster import SimCluster
from sim.cluster.machine import NodeKilled
from sim.faults import Kill, PartialPartition, Pause
from sim.harness.scenario import ScenarioContext, scenario
from sim.network.fabric import LinkProfile

CID = "broadcast"
SCHEDULER_COUNT = 9
PIECE_BYTES = 1024
FILE_BYTES = 2**30
PIECE_COUNT = FILE_BYTES // USUAL_PIECE_BYTES
PIECE_WEIGHT = FILE_BYTES // (PIECE_COUNT * PIECE_BYTES)
"""Scale factor that makes a piece take as long to send as a real one."""
LINK_BYTES_PER_S = 125e6
"""The default upload and download rate of each link: 1 Gbit/s."""
GIGABIT_LINK = LinkProfile(host_bytes_per_s=LINK_BYTES_PER_S, piece_weight=PIECE_WEIGHT)
SLOW_BYTES_PER_S = LINK_BYTES_PER_S / 10
REAL_PIECE_COUNT = FILE_BYTES // choose_piece_size(FILE_BYTES, LEAF_BYTES)
REAL_PIECE_WEIGHT = FILE_BYTES // (REAL_PIECE_COUNT * PIECE_BYTES)
FAST_ETHERNET_LINK = LinkProfile(host_bytes_per_s=SLOW_BYTES_PER_S, piece_weight=REAL_PIECE_WEIGHT)
SLOW_NODE_FRACTION = 0.1
CRASH_FRACTION = 0.2
FETCHER_CRASH_FRACTION = 0.1
ZONES = ("a", "b", "c", "d", "e")
MAX_COPIES_INTO_ZONE = 1.2
SHARED_HOST_BYTES_PER_S = 1e9
"""The receive rate of one process on a shared host. The seed is faster because it only sends."""
STAGGER_INTERVAL_S = 0.12
MAX_STAGGERED_SEED_COPIES = 1.5
MAX_WASTED_PERCENT = 1.0
SHARD_COUNT, SHARD_PIECES, CONCURRENT_SHARDS = 8, 16, 3
SHARD_PIECE_BYTES = 32 * 1024
"""Large enough that a shard is not sent inline."""
SHARD_LINK = replace(FAST_ETHERNET_LINK, piece_weight=LEAF_BYTES // SHARD_PIECE_BYTES)
MAX_SHARD_COPIES = 1.1
FLEET_PIECES, FLEET_PIECE_BYTES = 64, 16 * 1024
FLEET_SCHEDULER_COUNT = 5
FLEET_LINK = LinkProfile(
    host_bytes_per_s=25e6 * 1448 / 1514, piece_weight=LEAF_BYTES // FLEET_PIECE_BYTES
)
"""What the Ethernet, IP and TCP headers leave of 200 Mbit/s."""
JOIN_INTERVAL_S = 0.02
OWNER_STALL_S = 0.7
"""Long enough for the first children to fail over, and too short for a suspicion."""
OWNER_CUT_OFF_S = 3.0
"""Long enough for a report to time out."""
WARMUP_S = 3.0
EXPORT_TIMEOUT_S = 300.0
SEED_NODE = "n0"


@dataclass(frozen=True, slots=True)
class _Goal:
    """Limits on the last child's time, relative to the lower bound, and on the seed's upload."""

    ratio: float
    copies: float


SMALL_CLUSTER_NODES = 17
SMALL_CLUSTER_GOAL = _Goal(ratio=1.10, copies=1.03)
LARGE_CLUSTER_GOAL = _Goal(ratio=1.2, copies=1.1)
FAULT_GOAL = _Goal(ratio=1.5, copies=1.25)


def min_broadcast_time_s(pieces: int, nodes: int, bytes_per_s: float) -> float:
    """Return the minimum time for one seed to send `FILE_BYTES` to `nodes` others.

    Assumes that the links are identical, and that each node sends one piece while receiving another
    (Mundinger, Weber and Weiss, 2008).
    """
    rounds = pieces + math.ceil(math.log2(nodes)) - 1
    return rounds * FILE_BYTES / pieces / bytes_per_s


@scenario("broadcast", nodes=30, light=True, profile=GIGABIT_LINK)
async def broadcast(ctx: ScenarioContext) -> None:
    """Broadcast 1 GiB from one seed to all other nodes over 1 Gbit/s links."""
    goal = LARGE_CLUSTER_GOAL
    if ctx.nodes <= SMALL_CLUSTER_NODES:
        goal = SMALL_CLUSTER_GOAL
        ctx.cluster.fabric.profile = replace(GIGABIT_LINK, piece_weight=REAL_PIECE_WEIGHT)
    trial = _BroadcastTrial(ctx)
    await trial.run()
    trial.check_goal(goal)


@scenario("broadcast-100mbit", nodes=9, light=True, profile=FAST_ETHERNET_LINK)
async def broadcast_over_slow_links(ctx: ScenarioContext) -> None:
    """Broadcast 1 GiB over 100 Mbit/s links, as `python -m bench one-to-eight` does."""
    trial = _BroadcastTrial(ctx)
    await trial.run()
    trial.check_goal(SMALL_CLUSTER_GOAL)


@scenario("broadcast-slow", nodes=30, light=True, profile=GIGABIT_LINK)
async def broadcast_with_slow_nodes(ctx: ScenarioContext) -> None:
    """Broadcast 1 GiB while 10% of the nodes have a tenth of the bandwidth.

    A slow node needs at least ten times as long as the others. It must not delay them, and should
    finish close to the limit set by its own link.
    """
    names = [f"n{number}" for number in range(1, ctx.nodes)]
    chosen = ctx.cluster.streams.get("scenario").sample(
        names, round(SLOW_NODE_FRACTION * ctx.nodes)
    )
    trial = _BroadcastTrial(ctx, rates=dict.fromkeys(chosen, SLOW_BYTES_PER_S))
    await trial.run()
    trial.record_slow_node_metrics(chosen)


@scenario("broadcast-crashes", nodes=30, light=True, profile=GIGABIT_LINK)
async def broadcast_crashes(ctx: ScenarioContext) -> None:
    """Broadcast 1 GiB while killing 20% of the nodes at random times, sparing the seed."""
    trial = _BroadcastTrial(ctx)
    await trial.run(during=trial.make_crash_injector(CRASH_FRACTION))
    trial.check_goal(FAULT_GOAL)


@scenario("broadcast-zones", nodes=30, light=True, profile=GIGABIT_LINK)
async def broadcast_zones(ctx: ScenarioContext) -> None:
    """Broadcast 1 GiB to five zones and measure the cross-zone traffic."""
    trial = _BroadcastTrial(ctx, zones=ZONES)
    await trial.run()
    trial.check_cross_zone_traffic()


@scenario("broadcast-zones-crashes", nodes=30, light=True, profile=GIGABIT_LINK)
async def broadcast_zones_crashes(ctx: ScenarioContext) -> None:
    """Broadcast 1 GiB to five zones while killing 10% of the nodes at random times.

    Other nodes must take over the stripes that the killed stripe fetchers were fetching.
    """
    trial = _BroadcastTrial(ctx, zones=ZONES)
    await trial.run(during=trial.make_crash_injector(FETCHER_CRASH_FRACTION))
    trial.check_cross_zone_traffic()


@scenario("broadcast-zone-dies", nodes=30, light=True, profile=GIGABIT_LINK)
async def broadcast_zone_dies(ctx: ScenarioContext) -> None:
    """Broadcast 1 GiB to five zones and kill one entire zone halfway through."""
    trial = _BroadcastTrial(ctx, zones=ZONES)
    await trial.run(during=trial.kill_zone)
    trial.check_cross_zone_traffic()


@scenario("broadcast-crowd", nodes=9, light=True, profile=GIGABIT_LINK)
async def broadcast_with_staggered_starts(ctx: ScenarioContext) -> None:
    """Stagger the downloads and check that even a fast seed uploads only about one copy."""
    rates = {f"n{number}": SHARED_HOST_BYTES_PER_S for number in range(ctx.nodes)}
    rates[SEED_NODE] *= 8
    trial = _BroadcastTrial(ctx, rates=rates)
    await trial.run(stagger_s=STAGGER_INTERVAL_S)
    copies = trial.count_copies_sent(SEED_NODE)
    if copies > MAX_STAGGERED_SEED_COPIES:
        ctx.cluster.report_violation(f"the seed uploaded {copies:.2f} copies")


@scenario("broadcast-owner-dies", nodes=30, light=True, profile=GIGABIT_LINK)
async def broadcast_owner_dies(ctx: ScenarioContext) -> None:
    """Kill the owner mid-broadcast and check that no download restarts or refetches pieces."""
    trial = _BroadcastTrial(ctx)
    await trial.run(during=trial.kill_owner)
    wasted = ctx.cluster.metrics["wasted %"]
    if wasted > MAX_WASTED_PERCENT:
        ctx.cluster.report_violation(f"{wasted:.2f}% of the data was fetched twice")


@scenario("broadcast-owner-stalls", nodes=5, light=True, profile=GIGABIT_LINK)
async def broadcast_owner_stalls(ctx: ScenarioContext) -> None:
    """Pause the owner while the first children register; all must end up in one swarm."""
    trial = _BroadcastTrial(ctx)

    async def pause_owner() -> None:
        await ctx.faults.inject(Pause(node=await trial.find_owner(), for_s=OWNER_STALL_S))

    await trial.run(stagger_s=STAGGER_INTERVAL_S, during=pause_owner)
    trial.check_goal(FAULT_GOAL)


@scenario("broadcast-owner-cut-off", nodes=6, light=True, profile=GIGABIT_LINK)
async def broadcast_owner_cut_off(ctx: ScenarioContext) -> None:
    """Cut the owner off from half of the children for a while; they must return to its swarm."""
    names = [f"n{number}" for number in range(ctx.nodes)]
    # The broadcast has to outlast the longest backoff.
    trial = _BroadcastTrial(ctx, rates=dict.fromkeys(names, LINK_BYTES_PER_S / 5))

    async def cut_off_children() -> None:
        owner, rng = await trial.find_owner(), ctx.cluster.streams.get("scenario")
        others = [name for name in names if name not in (owner, SEED_NODE)]
        await trio.sleep(rng.uniform(0.0, WARMUP_S))
        for_s = rng.uniform(1.0, 5.0) * OWNER_CUT_OFF_S
        for name in rng.sample(others, len(others) // 2):
            await ctx.faults.inject(PartialPartition(one=owner, other=name, for_s=for_s))

    await trial.run(during=cut_off_children)
    trial.check_goal(FAULT_GOAL)


@scenario("broadcast-shards", nodes=4, light=True, profile=SHARD_LINK)
async def broadcast_small_shards(ctx: ScenarioContext) -> None:
    """Have all nodes fetch eight files of 16 MiB, three at a time, as the hosts of `send` do.

    The last pieces of each file must not be fetched from the seed again.
    """
    cluster, size = ctx.cluster, SHARD_PIECES * SHARD_PIECE_BYTES
    transfer = TransferConfig(leaf_size_bytes=SHARD_PIECE_BYTES)
    await cluster.add_converged_nodes(ctx.nodes, schedulers=1, transfer=transfer)
    shards = [f"shard-{number}" for number in range(SHARD_COUNT)]
    for shard in shards:
        await cluster.import_content(SEED_NODE, shard, size)
    await trio.sleep(WARMUP_S)
    started_at, seed_metrics = cluster.clock.now, cluster.node(SEED_NODE).metrics
    sent_before = seed_metrics.value("piece_sent_bytes")

    async def export_shards(name: str, pending: Iterator[str]) -> None:
        for shard in pending:
            await cluster.export(name, shard, timeout_s=EXPORT_TIMEOUT_S)

    async with trio.open_nursery() as nursery:
        for number in range(1, ctx.nodes):
            pending = iter(shards)
            for _ in range(CONCURRENT_SHARDS):
                nursery.start_soon(export_shards, f"n{number}", pending)
    copies = (seed_metrics.value("piece_sent_bytes") - sent_before) / (SHARD_COUNT * size)
    bound_s = SHARD_COUNT * size * SHARD_LINK.piece_weight / SLOW_BYTES_PER_S
    ratio = (cluster.clock.now - started_at) / bound_s
    cluster.metrics |= {"seed copies": round(copies, 3), "ratio": round(ratio, 3)}
    if copies > MAX_SHARD_COPIES:
        cluster.report_violation(f"the seed uploaded {copies:.3f} copies")


@scenario("broadcast-fleet", nodes=50, light=True, profile=FLEET_LINK)
async def broadcast_to_fleet(ctx: ScenarioContext) -> None:
    """Broadcast 64 MiB over 200 Mbit/s links, as `python -m bench fleet` does with real nodes."""
    cluster, size = ctx.cluster, FLEET_PIECES * FLEET_PIECE_BYTES
    await cluster.add_converged_nodes(
        ctx.nodes,
        schedulers=min(FLEET_SCHEDULER_COUNT, ctx.nodes),
        transfer=TransferConfig(leaf_size_bytes=FLEET_PIECE_BYTES),
    )
    await trio.sleep(WARMUP_S)
    await cluster.import_content(SEED_NODE, CID, size)
    await trio.sleep(WARMUP_S)
    started_at = cluster.clock.now

    async def export(name: str) -> None:
        await cluster.export(name, CID, timeout_s=EXPORT_TIMEOUT_S, link=True)

    async with trio.open_nursery() as nursery:
        for number in range(1, ctx.nodes):
            nursery.start_soon(export, f"n{number}")
    rounds = FLEET_PIECES + math.ceil(math.log2(ctx.nodes)) - 1
    bound_s = rounds * LEAF_BYTES / FLEET_LINK.host_bytes_per_s
    ratio = (cluster.clock.now - started_at) / bound_s
    copies = cluster.node(SEED_NODE).metrics.value("piece_sent_bytes") / size
    cluster.metrics |= {"seed copies": round(copies, 3), "ratio": round(ratio, 3)}
    if copies > LARGE_CLUSTER_GOAL.copies:
        cluster.report_violation(f"the seed uploaded {copies:.3f} copies")


@scenario("broadcast-while-joining", nodes=3, light=True, profile=SHARD_LINK)
async def broadcast_to_joining_peers(ctx: ScenarioContext) -> None:
    """Have each peer fetch a file of 32 MiB as soon as it has joined, as the hosts of `send` do.

    The scheduler then assigns parents that their children have not yet heard of.
    """
    cluster, size = ctx.cluster, 2 * SHARD_PIECES * SHARD_PIECE_BYTES
    transfer = TransferConfig(leaf_size_bytes=SHARD_PIECE_BYTES)
    await cluster.start_cluster(1, transfer=transfer)
    await cluster.import_content(SEED_NODE, CID, size)
    await trio.sleep(WARMUP_S)
    # By default, a peer would also join through the earlier ones, and so introduce itself.
    join = (cluster.machines[SEED_NODE].config.listen,)

    async def join_and_export() -> None:
        name = cluster.add_machine(roles=frozenset(("peer",)), transfer=transfer, join=join).name
        await cluster.start(name)
        await cluster.export(name, CID, timeout_s=EXPORT_TIMEOUT_S)

    async with trio.open_nursery() as nursery:
        for _ in range(1, ctx.nodes):
            nursery.start_soon(join_and_export)
            await trio.sleep(JOIN_INTERVAL_S)
    copies = cluster.node(SEED_NODE).metrics.value("piece_sent_bytes") / size
    cluster.metrics["seed copies"] = round(copies, 3)
    if copies > MAX_SHARD_COPIES:
        cluster.report_violation(f"the seed uploaded {copies:.3f} copies")


class _BroadcastTrial:
    def __init__(
        self,
        ctx: ScenarioContext,
        *,
        rates: Mapping[str, float] | None = None,
        zones: Sequence[str] = ("",),
    ) -> None:
        """Configure a broadcast. `rates` overrides the rate of the links for individual nodes."""
        self._ctx = ctx
        self._cluster = ctx.cluster
        self._rates = rates or {}
        self._zones = zones
        link = ctx.cluster.fabric.profile
        self._size = FILE_BYTES // link.piece_weight
        self._children = [f"n{number}" for number in range(1, ctx.nodes)]
        fastest = max(self._rates.get(name, link.host_bytes_per_s) for name in self._children)
        piece_count = self._size // PIECE_BYTES
        self._bound_s = min_broadcast_time_s(piece_count, len(self._children), fastest)
        self._started_at = 0.0
        self._durations_s: dict[str, float] = {}
        self._results: dict[str, ExportResult] = {}

    async def run(
        self,
        stagger_s: float = 0.0,
        during: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    ) -> None:
        """Run `during` alongside the downloads, which start `stagger_s` seconds apart."""
        cluster = self._cluster
        await cluster.add_converged_nodes(
            self._ctx.nodes,
            schedulers=min(SCHEDULER_COUNT, self._ctx.nodes),
            zones=self._zones,
            transfer=TransferConfig(leaf_size_bytes=PIECE_BYTES),
        )
        set_link_rates(cluster, self._rates)
        await trio.sleep(WARMUP_S)
        await cluster.import_content(SEED_NODE, CID, self._size)
        await trio.sleep(WARMUP_S)
        self._started_at = cluster.clock.now
        async with trio.open_nursery() as nursery:
            nursery.start_soon(during)
            for name in self._children:
                nursery.start_soon(self._run_timed_export, name)
                await trio.sleep(stagger_s)
        self._record_metrics()

    async def _run_timed_export(self, name: str) -> None:
        try:
            result = await self._cluster.export(name, CID, timeout_s=EXPORT_TIMEOUT_S)
        except NodeKilled:
            return
        self._results[name] = result
        self._durations_s[name] = self._cluster.clock.now - self._started_at

    def make_crash_injector(self, fraction: float) -> Callable[[], Awaitable[None]]:
        """Return a coroutine function that kills a fraction of the nodes at random times."""

        async def inject_fault() -> None:
            rng = self._cluster.streams.get("scenario")
            victims = rng.sample(self._children, round(fraction * self._ctx.nodes))
            for after_s, name in sorted((rng.uniform(0, self._bound_s), name) for name in victims):
                await trio.sleep_until(self._started_at + after_s)
                await self._ctx.faults.inject(Kill(node=name))

        return inject_fault

    async def find_owner(self) -> str:
        owner, *_ = await self._cluster.find_record_replicas(SEED_NODE, CID)
        return owner

    async def kill_owner(self) -> None:
        """Kill the owner after half of the minimum broadcast time."""
        await trio.sleep(self._bound_s / 2)
        owner = await self.find_owner()
        if owner != SEED_NODE:  # The broadcast cannot finish without the seed.
            await self._ctx.faults.inject(Kill(node=owner))

    async def kill_zone(self) -> None:
        """Kill every node in the last zone after half of the minimum broadcast time."""
        await trio.sleep(self._bound_s / 2)
        for name in self._children:
            if self._cluster.machines[name].config.zone == self._zones[-1]:
                await self._ctx.faults.inject(Kill(node=name))

    def record_slow_node_metrics(self, slow: Sequence[str]) -> None:
        """Record separate completion time ratios for the fast and the slow nodes."""
        slow_bound_s = FILE_BYTES / SLOW_BYTES_PER_S
        fast_s = max(elapsed_s for name, elapsed_s in self._durations_s.items() if name not in slow)
        slow_s = max(self._durations_s[name] for name in slow)
        self._cluster.metrics |= {
            "ratio of fast nodes": round(fast_s / self._bound_s, 3),
            "ratio of slow nodes to their link": round(slow_s / slow_bound_s, 3),
        }

    def check_goal(self, goal: _Goal) -> None:
        """Report a broadcast that took too long, or that cost the seed too much."""
        ratio, copies = self._cluster.metrics["ratio"], self.count_copies_sent(SEED_NODE)
        if ratio > goal.ratio:
            self._cluster.report_violation(f"the broadcast took {ratio:.3f} times the bound")
        if copies > goal.copies:
            self._cluster.report_violation(f"the seed uploaded {copies:.3f} copies")

    def check_cross_zone_traffic(self) -> None:
        """Record and check how many copies each zone received from other zones."""
        zone_of = {name: machine.config.zone for name, machine in self._cluster.machines.items()}
        received_bytes: Counter[str] = Counter()
        for name, result in self._results.items():
            for source in result.sources:
                if zone_of[self._cluster.name_of(source.node)] != zone_of[name]:
                    received_bytes[zone_of[name]] += source.size_bytes
        copies = {zone: received_bytes[zone] / self._size for zone in ZONES}
        for zone, count in copies.items():
            if count > MAX_COPIES_INTO_ZONE:
                self._cluster.report_violation(
                    f"zone {zone} received {count:.2f} copies from other zones"
                )
        self._cluster.metrics |= {
            "copies into a zone at most": round(max(copies.values()), 3),
            "cross-zone copies": round(sum(copies.values()), 3),
        }

    def count_copies_sent(self, name: str) -> float:
        """Return the bytes that a node has uploaded, as a multiple of the file size."""
        return self._cluster.node(name).metrics.value("piece_sent_bytes") / self._size

    def _record_metrics(self) -> None:
        cluster, durations_s = self._cluster, sorted(self._durations_s.values())
        arrived = cluster.count_arrived_piece_bytes(self._results)
        cluster.metrics |= {
            "bound s": round(self._bound_s, 3),
            "first s": round(durations_s[0], 3),
            "p50 s": round(durations_s[len(durations_s) // 2], 3),
            "last s": round(durations_s[-1], 3),
            "ratio": round(durations_s[-1] / self._bound_s, 3),
            "copies sent by the seed": round(self.count_copies_sent(SEED_NODE), 3),
            "max copies sent by a child": round(max(map(self.count_copies_sent, self._results)), 3),
            "wasted %": round(100 * (arrived / (len(durations_s) * self._size) - 1), 3),
        }


def set_link_rates(cluster: SimCluster, rates: Mapping[str, float]) -> None:
    """Set the upload and download rates of the given machines, in bytes per second."""
    for name, rate in rates.items():
        host = cluster.fabric.hosts[cluster.machines[name].ip]
        host.up_bytes_per_s = host.down_bytes_per_s = rate
