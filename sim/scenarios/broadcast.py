"""One file for everybody: a seed, and all others that fetch it at once.

A piece is small, and each of its bytes takes as long as many. So a gigabyte takes the time that it
takes, but not the memory.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from unittest import mock

import trio

from gossipcache.model.config import TransferConfig
from gossipcache.model.results import ExportResult
from gossipcache.transfer.download import runner
from sim.cluster.cluster import SimCluster
from sim.cluster.machine import NodeKilled
from sim.faults import Kill
from sim.harness.scenario import ScenarioContext, scenario
from sim.network.fabric import LinkProfile

CID = "broadcast"
SCHEDULERS = 9
PIECE_BYTES = 1024
WEIGHT = 4096
"""A piece takes as long as 4 MiB."""
PIECES = 256
PIECES_AT_ONCE = 16
"""For how many pieces of 4 MiB a node has buffers."""
RATE_BYTES_S = 125e6
"""Of every link, up and down: a gigabit a second."""
GIGABIT = LinkProfile(host_bytes_per_s=RATE_BYTES_S, piece_weight=WEIGHT)
SLOW_BYTES_S = RATE_BYTES_S / 10
SLOW_SHARE = 0.1
CRASH_SHARE = 0.2
GATEWAY_CRASH_SHARE = 0.1
ZONES = ("a", "b", "c", "d", "e")
MAX_COPIES_INTO_ZONE = 1.2
CROWD_RATE_BYTES_S = 1e9
"""What one of several processes on a machine takes in; the seed, which only sends, gives more."""
CROWD_PIECES = 128
CROWD_STAGGER_S = 0.06
MAX_COPIES_OF_CROWD = 1.5
MAX_REPEATED_PERCENT = 1.0
SETTLE_S = 3.0
LIMIT_S = 300.0
SEED = "n0"


def bound_s(pieces: int, nodes: int, rate_bytes_s: float = RATE_BYTES_S) -> float:
    """The shortest time in which one seed reaches `nodes` others over equal links, each sending
    one piece while it receives another (Mundinger, Weber and Weiss, 2008)."""
    turns = pieces + math.ceil(math.log2(nodes)) - 1
    return turns * PIECE_BYTES * WEIGHT / rate_bytes_s


@scenario("broadcast", nodes=1000, light=True, profile=GIGABIT)
async def broadcast(stage: ScenarioContext) -> None:
    """One seed brings 1 GiB to all others over equal links of a gigabit a second."""
    await _Broadcast(stage).play()


@scenario("broadcast-slow", nodes=1000, light=True, profile=GIGABIT)
async def broadcast_slow(stage: ScenarioContext) -> None:
    """The same while every tenth node has a tenth of the rate, up and down.

    A slow node needs at least ten times as long as the others. It must not delay them, and should
    need little more time than its own link does.
    """
    names = [f"n{number}" for number in range(1, stage.nodes)]
    chosen = stage.cluster.streams.get("scenario").sample(names, round(SLOW_SHARE * stage.nodes))
    played = _Broadcast(stage, rates=dict.fromkeys(chosen, SLOW_BYTES_S))
    await played.play()
    played.measure_apart(chosen)


@scenario("broadcast-crashes", nodes=1000, light=True, profile=GIGABIT)
async def broadcast_crashes(stage: ScenarioContext) -> None:
    """The same while every fifth node, but not the seed, is killed at some time during it."""
    played = _Broadcast(stage)
    await played.play(during=played.deaths(CRASH_SHARE))


@scenario("broadcast-zones", nodes=60, light=True, profile=GIGABIT)
async def broadcast_zones(stage: ScenarioContext) -> None:
    """The same to five zones: what crosses into each of the four that the seed is not in."""
    played = _Broadcast(stage, zones=ZONES)
    await played.play()
    played.measure_borders()


@scenario("broadcast-zones-crashes", nodes=60, light=True, profile=GIGABIT)
async def broadcast_zones_crashes(stage: ScenarioContext) -> None:
    """The same while every tenth node is killed at some time during it: each fetches a share from
    other zones, which others then take over."""
    played = _Broadcast(stage, zones=ZONES)
    await played.play(during=played.deaths(GATEWAY_CRASH_SHARE))
    played.measure_borders()


@scenario("broadcast-zone-dies", nodes=60, light=True, profile=GIGABIT)
async def broadcast_zone_dies(stage: ScenarioContext) -> None:
    """The same while all nodes of a zone without the seed are killed when half of the time is
    over."""
    played = _Broadcast(stage, zones=ZONES)
    await played.play(during=played.lose_zone)
    played.measure_borders()


@scenario("broadcast-crowd", nodes=9, light=True, profile=GIGABIT)
async def broadcast_crowd(stage: ScenarioContext) -> None:
    """A few nodes begin one after the other, as programs start, and the seed's link is the widest:
    it is the fastest parent, and yet sends little more than one copy."""
    rates = {f"n{number}": CROWD_RATE_BYTES_S for number in range(stage.nodes)}
    rates[SEED] *= 8
    played = _Broadcast(stage, rates=rates, pieces=CROWD_PIECES)
    await played.play(stagger_s=CROWD_STAGGER_S)
    copies = played.copies_of(SEED)
    if copies > MAX_COPIES_OF_CROWD:
        stage.cluster.report_violation(f"the seed sent {copies:.2f} copies")


@scenario("broadcast-owner-dies", nodes=100, light=True, profile=GIGABIT)
async def broadcast_owner_dies(stage: ScenarioContext) -> None:
    """The owner of the task dies amid it: the next replica goes on, and nobody begins anew or
    fetches a piece twice."""
    played = _Broadcast(stage)
    await played.play(during=played.lose_owner)
    repeated = stage.cluster.metrics["wasted %"]
    if repeated > MAX_REPEATED_PERCENT:
        stage.cluster.report_violation(f"{repeated:.2f} % of all was fetched twice")


class _Broadcast:
    def __init__(
        self,
        stage: ScenarioContext,
        *,
        rates: Mapping[str, float] | None = None,
        zones: Sequence[str] = ("",),
        pieces: int = PIECES,
    ) -> None:
        """`rates`: of the links that have others than `RATE_BYTES_S`."""
        self._stage = stage
        self._world = stage.cluster
        self._rates = rates or {}
        self._zones = zones
        self._size = pieces * PIECE_BYTES
        self._children = [f"n{number}" for number in range(1, stage.nodes)]
        fastest = max(self._rates.get(name, RATE_BYTES_S) for name in self._children)
        self._bound_s = bound_s(pieces, len(self._children), fastest)
        self._began = 0.0
        self._took: dict[str, float] = {}
        self._results: dict[str, ExportResult] = {}

    async def play(
        self,
        stagger_s: float = 0.0,
        during: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    ) -> None:
        """All fetch at once, or one after the other. `during`: what else happens then."""
        world = self._world
        await world.add_converged_nodes(
            self._stage.nodes,
            schedulers=min(SCHEDULERS, self._stage.nodes),
            zones=self._zones,
            transfer=TransferConfig(piece_size_bytes=PIECE_BYTES),
        )
        set_rates(world, self._rates)
        await trio.sleep(SETTLE_S)
        await world.import_content(SEED, CID, self._size)
        await trio.sleep(SETTLE_S)
        self._began = world.clock.now
        with mock.patch.object(runner, "MAX_BUFFERS_PER_DOWNLOAD", PIECES_AT_ONCE):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(during)
                for name in self._children:
                    nursery.start_soon(self._fetch, name)
                    await trio.sleep(stagger_s)
        self._measure()

    async def _fetch(self, name: str) -> None:
        try:
            result = await self._world.export(name, CID, timeout_s=LIMIT_S)
        except NodeKilled:
            return
        self._results[name] = result
        self._took[name] = self._world.clock.now - self._began

    def deaths(self, share: float) -> Callable[[], Awaitable[None]]:
        """Kills so many of the nodes, each at any time of the bound."""

        async def strike() -> None:
            rng = self._world.streams.get("scenario")
            victims = rng.sample(self._children, round(share * self._stage.nodes))
            for after_s, name in sorted((rng.uniform(0, self._bound_s), name) for name in victims):
                await trio.sleep_until(self._began + after_s)
                await self._stage.faults.inject(Kill(node=name))

        return strike

    async def lose_owner(self) -> None:
        """Kills the owner when half of the bound is over."""
        await trio.sleep(self._bound_s / 2)
        owner, *_ = await self._world.locate_record(SEED, CID)
        if owner != SEED:  # without the seed nothing is left to show
            await self._stage.faults.inject(Kill(node=owner))

    async def lose_zone(self) -> None:
        """Kills the last zone when half of the bound is over."""
        await trio.sleep(self._bound_s / 2)
        for name in self._children:
            if self._world.machines[name].config.zone == self._zones[-1]:
                await self._stage.faults.inject(Kill(node=name))

    def measure_apart(self, slow: Sequence[str]) -> None:
        """What the slow ones took, by their own rate, and the last of the others."""
        alone_s = self._size * WEIGHT / SLOW_BYTES_S
        quick_s = max(took for name, took in self._took.items() if name not in slow)
        slow_s = max(self._took[name] for name in slow)
        self._world.metrics |= {
            "ratio of the quick": round(quick_s / self._bound_s, 3),
            "ratio of the slow to their link": round(slow_s / alone_s, 3),
        }

    def measure_borders(self) -> None:
        """How many copies came into each zone from other zones."""
        zone_of = {name: each.config.zone for name, each in self._world.machines.items()}
        came: Counter[str] = Counter()
        for name, result in self._results.items():
            for source, size in result.bytes_by_source.items():
                if zone_of[self._world.name_of(source)] != zone_of[name]:
                    came[zone_of[name]] += size
        copies = {zone: came[zone] / self._size for zone in ZONES}
        for zone, count in copies.items():
            if count > MAX_COPIES_INTO_ZONE:
                self._world.report_violation(
                    f"{count:.2f} copies came into zone {zone} from others"
                )
        self._world.metrics |= {
            "copies into a zone at most": round(max(copies.values()), 3),
            "copies over borders": round(sum(copies.values()), 3),
        }

    def copies_of(self, name: str) -> float:
        """How many copies a node has sent."""
        return self._world.node(name).metrics.value("piece_sent_bytes") / self._size

    def _measure(self) -> None:
        world, took = self._world, sorted(self._took.values())
        arrived = sum(
            world.node(name).metrics.value("piece_arrived_bytes") for name in self._results
        )
        world.metrics |= {
            "bound s": round(self._bound_s, 3),
            "first s": round(took[0], 3),
            "p50 s": round(took[len(took) // 2], 3),
            "last s": round(took[-1], 3),
            "ratio": round(took[-1] / self._bound_s, 3),
            "copies sent by the seed": round(self.copies_of(SEED), 3),
            "copies sent at most": round(max(map(self.copies_of, self._results)), 3),
            "wasted %": round(100 * (arrived / (len(took) * self._size) - 1), 3),
        }


def set_rates(world: SimCluster, rates: Mapping[str, float]) -> None:
    """Gives the links of machines other rates, up and down, in bytes a second."""
    for name, rate in rates.items():
        host = world.fabric.hosts[world.machines[name].ip]
        host.up_bytes_per_s = host.down_bytes_per_s = rate
