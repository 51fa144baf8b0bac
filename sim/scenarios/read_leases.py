"""Read names and paths under leases while they are replaced; the history must be linearizable."""

import random
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import trio

from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import derive_task_id
from gossipcache.node.warnings import collect_warnings
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.read_leases import READ_LEASE_S
from gossipcache.requests import TaskQuery
from sim.cluster.client import SimNode
from sim.cluster.machine import NodeKilled
from sim.cluster.oracle import Tree
from sim.faults import ClockStepBack, ClockStepForward, Loss, Partition, Pause
from sim.harness.linearizability import HistoryEntry, find_linearizability_violation
from sim.harness.scenario import ScenarioContext, scenario

FILES = tuple(f"set/{number}" for number in range(6))
DIRECTORY = "tree"
NAMES = (*FILES, DIRECTORY)
READ_INTERVAL_S = 0.04
MAX_WRITE_DELAY_S = 2.0
"""How much a reader that has died may delay all writes together."""
MAX_CLOCK_RATE_ERROR = 0.08
OUTAGE_S = 3 * READ_LEASE_S


@dataclass
class _Workload:
    """Readers that never pause, and the history of what they and the writers have seen."""

    ctx: ScenarioContext
    rng: random.Random
    schedulers: list[str] = field(default_factory=list)
    reader: str = ""
    """A peer, which the faults isolate. One scheduler reads too."""
    history: dict[str, list[HistoryEntry]] = field(default_factory=lambda: defaultdict(list))

    async def start(self, nursery: trio.Nursery) -> None:
        cluster = self.ctx.cluster
        await cluster.start_cluster(self.ctx.nodes)
        self.schedulers = cluster.running_names()
        peer = cluster.add_machine(roles=frozenset(("peer",)))
        peer.boot_clock_rate += self.rng.choice((-1, 1)) * MAX_CLOCK_RATE_ERROR
        self.reader = peer.name
        await cluster.start(self.reader)
        await cluster.wait_converged(self.ctx.nodes + 1)
        await self.replace(NAMES)
        for name in (self.reader, self.rng.choice(self.schedulers)):
            nursery.start_soon(self._read_loop, name, cluster.streams.get(f"reader/{name}"))

    async def _read_loop(self, machine: str, rng: random.Random) -> None:
        cluster = self.ctx.cluster
        async with trio.open_nursery() as nursery:  # A read that waits must not stop the others.
            while True:
                await trio.sleep(rng.uniform(0.0, 2 * READ_INTERVAL_S))
                if machine in cluster.serving_names():
                    path = rng.choice((rng.choice(FILES), f"{DIRECTORY}/{rng.randrange(2)}"))
                    nursery.start_soon(self._read, machine, path)

    async def _read(self, machine: str, path: str) -> None:
        begin = self.ctx.cluster.clock.now
        with suppress(GossipcacheError, NodeKilled):
            signed = await self.ctx.cluster.run_on_node(machine, partial(_read_confirmed, path))
            if signed is not None:
                manifest = signed.manifest
                self._record(machine, manifest.cid, begin, manifest.generation, is_write=False)

    def _record(
        self, machine: str, cid: str, begin: float, version: int, *, is_write: bool
    ) -> None:
        end, key = self.ctx.cluster.clock.now, derive_task_id(cid, "")
        write = version.to_bytes(8)
        entry = HistoryEntry(begin, end, is_write, machine, key, version, write, b"")
        self.history[cid].append(entry)

    async def replace(self, names: Sequence[str], machine: str | None = None) -> float:
        """Replace `names` concurrently, and return how long that has taken."""
        cluster = self.ctx.cluster
        begin, writer = cluster.clock.now, machine or self.rng.choice(self.schedulers)

        async def replace_one(cid: str, content: bytes) -> None:
            if cid == DIRECTORY:
                tree: Tree = {"0": content, "1": content[::-1]}
                result = await cluster.import_tree(writer, cid, tree, replace=True)
            else:
                result = await cluster.import_content(writer, cid, 0, content=content, replace=True)
            if result.record_copies:
                self._record(writer, cid, begin, result.version, is_write=True)

        async with trio.open_nursery() as nursery:
            for cid in names:
                nursery.start_soon(replace_one, cid, self.rng.randbytes(100))
        return cluster.clock.now - begin

    async def wait_for_leases(self) -> None:
        """Wait until the peer answers nearly every read from a lease, and then a random while."""
        cluster = self.ctx.cluster
        deadline = cluster.clock.now + 120.0
        while cluster.clock.now < deadline:
            before = self._count_leased_lookups()
            await trio.sleep(1.0)
            if self._count_leased_lookups() - before >= 0.8 / READ_INTERVAL_S:
                await trio.sleep(self.rng.uniform(0.0, READ_LEASE_S))
                return
        cluster.report_violation(f"{self.reader} gets no leases")

    def _count_leased_lookups(self) -> int:
        return self.ctx.cluster.node(self.reader).metrics.value("leased_lookups")

    async def isolate_reader(self) -> None:
        await self.ctx.faults.inject(Partition(island=(self.reader,), for_s=OUTAGE_S))

    def check_history(self) -> None:
        cluster = self.ctx.cluster
        cluster.metrics["operations"] = sum(map(len, self.history.values()))
        cluster.metrics["leased lookups"] = self._count_leased_lookups()
        for cid, history in self.history.items():
            if failure := find_linearizability_violation(history):
                cluster.report_violation(f"{cid!r}: {failure}")


async def _read_confirmed(path: str, node: SimNode) -> SignedManifest | None:
    """Read a file, and return its manifest unless the read has warned that it may be stale."""
    with collect_warnings() as warnings:
        async with node.open_reader(TaskQuery(path), timeout_s=2.0) as reader:
            await reader.read(0, reader.size)
    return None if warnings else reader.signed


async def _replace_under_loss(workload: _Workload) -> None:
    await workload.ctx.faults.inject(Loss(probability=0.1, for_s=READ_LEASE_S))
    await workload.replace(NAMES)


async def _replace_behind_isolated_reader(workload: _Workload) -> None:
    """Check that a reader which cannot hear recalls delays writes once, whatever it has leased."""
    await workload.isolate_reader()
    names = workload.rng.sample(NAMES, len(NAMES)) * 2
    total_s = sum([await workload.replace([name]) for name in names])
    if total_s > MAX_WRITE_DELAY_S:
        workload.ctx.cluster.report_violation(f"a silent reader delayed writes by {total_s} s")


async def _replace_behind_suspended_reader(workload: _Workload) -> None:
    """Resume the reader before it can hear the recall, with its wall clock set back."""
    faults, for_s = workload.ctx.faults, workload.rng.uniform(0.1, OUTAGE_S)
    await workload.isolate_reader()
    await faults.inject(Pause(node=workload.reader, for_s=for_s))
    await faults.inject(ClockStepBack(node=workload.reader, by_s=for_s, for_s=2 * OUTAGE_S))
    await workload.replace(NAMES)


async def _replace_with_skewed_scheduler(workload: _Workload) -> None:
    await workload.isolate_reader()
    node = workload.rng.choice(workload.schedulers)
    await workload.ctx.faults.inject(ClockStepForward(node=node, by_s=3.0, for_s=OUTAGE_S))
    await workload.replace(NAMES)


async def _replace_after_restarts(workload: _Workload) -> None:
    """Every scheduler forgets its grants."""
    cluster = workload.ctx.cluster
    await workload.isolate_reader()
    for name in workload.schedulers:
        await cluster.kill(name, power_loss=workload.rng.random() < 0.5)
    await cluster.start_all(workload.schedulers)

    def have_met() -> bool:
        expected = set(workload.schedulers)
        return all(expected <= cluster.alive_members(name) for name in workload.schedulers)

    await cluster.wait_for("the schedulers have met", have_met, 60.0, 0.01)
    await workload.replace(NAMES)


async def _replace_on_larger_ring(workload: _Workload) -> None:
    """Move some names to schedulers that have granted nothing."""
    cluster = workload.ctx.cluster
    added = [cluster.add_machine().name for _ in range(5)]
    await cluster.start_all(added)
    workload.schedulers += added
    server = cluster.node(added[0]).services.record_server

    def has_full_ring() -> bool:
        return server.is_stable and len(server.ring.members) == len(workload.schedulers)

    await cluster.wait_for("all schedulers on the ring", has_full_ring, 60.0, 0.01)
    await workload.replace(NAMES, added[0])


async def _replace_without_one_scheduler(workload: _Workload) -> None:
    """Check that the other schedulers are enough for a lease."""
    cluster = workload.ctx.cluster
    victim = workload.schedulers.pop(workload.rng.randrange(len(workload.schedulers)))
    await cluster.kill(victim)
    await trio.sleep(OUTAGE_S)
    await workload.wait_for_leases()
    await workload.isolate_reader()
    await workload.replace(NAMES)
    await cluster.start(victim)
    workload.schedulers.append(victim)


async def _replace_after_reader_stops(workload: _Workload) -> None:
    """Check that a reader which goes on reading while it stops delays no write."""
    cluster = workload.ctx.cluster

    def count_waits() -> int:
        nodes = map(cluster.node, workload.schedulers)
        return sum(node.metrics.value("read_leases_waited_out") for node in nodes)

    before = count_waits()
    await cluster.stop(workload.reader)
    await workload.replace(NAMES)
    if count_waits() > before:
        cluster.report_violation("a write waited for the lease of a node that had stopped")
    await cluster.start(workload.reader)


async def _replace_beside_silent_scheduler(workload: _Workload) -> None:
    """Replace names whose leases were granted while a scheduler, which then wakes, was silent."""
    node = workload.rng.choice(workload.schedulers)
    await workload.ctx.faults.inject(Pause(node=node, for_s=OUTAGE_S))
    await trio.sleep(workload.rng.uniform(READ_LEASE_S, OUTAGE_S))
    await workload.replace(NAMES, next(name for name in workload.schedulers if name != node))


async def _run_rounds(
    ctx: ScenarioContext, rounds: Sequence[Callable[[_Workload], Awaitable[None]]]
) -> None:
    cluster = ctx.cluster
    workload = _Workload(ctx, cluster.streams.get("scenario"))
    async with trio.open_nursery() as nursery:
        await workload.start(nursery)
        for run_round in workload.rng.sample(rounds, len(rounds)):
            await workload.wait_for_leases()
            await run_round(workload)
            await trio.sleep(OUTAGE_S)
            await cluster.wait_converged(len(cluster.machines))
        nursery.cancel_scope.cancel()
    workload.check_history()


@scenario("read-leases", nodes=3, light=True)
async def read_leases(ctx: ScenarioContext) -> None:
    """Replace leased names under loss, skewed clocks, and a reader that is cut off or suspended."""
    rounds = (
        _replace_under_loss,
        _replace_behind_isolated_reader,
        _replace_behind_suspended_reader,
        _replace_with_skewed_scheduler,
    )
    await _run_rounds(ctx, rounds)


@scenario("read-leases-schedulers", nodes=3, light=True)
async def read_leases_schedulers(ctx: ScenarioContext) -> None:
    """Replace leased names just after schedulers have restarted, died or joined."""
    rounds = (_replace_after_restarts, _replace_without_one_scheduler, _replace_on_larger_ring)
    await _run_rounds(ctx, rounds)


@scenario("read-leases-returned", nodes=3, light=True)
async def read_leases_returned(ctx: ScenarioContext) -> None:
    """Replace leased names after the reader has stopped, and while a scheduler is silent."""
    await _run_rounds(ctx, (_replace_after_reader_stops, _replace_beside_silent_scheduler))


@scenario("read-leases-in-a-pair", nodes=2, light=True)
async def read_leases_in_a_pair(ctx: ScenarioContext) -> None:
    """Replace leased names on two schedulers, while the reader is cut off or they restart."""
    rounds = (_replace_behind_isolated_reader, _replace_after_restarts, _replace_on_larger_ring)
    await _run_rounds(ctx, rounds)
