"""Replace, copy, move and roll back names while they are being read."""

import math
import random
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial

import trio

from gossipcache.errors import EntryNotFound, GossipcacheError, NoSpace
from gossipcache.model.config import StoreConfig
from gossipcache.requests import ImportRequest
from sim.cluster.client import SimNode
from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.invariants import final_checks
from sim.cluster.machine import NodeKilled
from sim.faults import (
    AnyFault,
    BandwidthCap,
    Delay,
    DiskFull,
    Kill,
    Loss,
    PartialPartition,
    Partition,
    Pause,
    PowerLoss,
    Reset,
    Restart,
    SlowSync,
)
from sim.harness.chaos.nemesis import heal_cluster
from sim.harness.chaos.replace_workload import (
    COPIES,
    PERMANENT_NAMES,
    SIZES,
    FailedRead,
    ReplaceWorkload,
)
from sim.harness.scenario import ScenarioContext, scenario
from sim.network.fabric import LinkProfile

SLOW_LINKS = LinkProfile(host_bytes_per_s=4e6)
"""Transfers take long enough for a replace to arrive in the middle."""
SMALL_STORE = StoreConfig(quota_bytes=5 * PIECE_BYTES, gc_interval_s=5.0)
"""Too small for the current versions of all names, so spare copies are evicted too."""
CALM_DURATION_S = 1.0
STORM_DURATION_S = 3.5
FAULT_COUNT = 5
MAX_FAULT_DURATION_S = 2.0
"""Shorter than the timeout after which schedulers proceed without a majority."""
RECOVERY_TIME_S = 10.0
"""How long after a fault the other nodes may still consider its target dead."""


@dataclass
class _ReplaceStorm:
    """The faults of one run, and the reads that they excuse."""

    ctx: ScenarioContext
    rng: random.Random
    disturbed_until: dict[str, float] = field(default_factory=dict)
    """For each node, the time by which it has recovered from its faults."""

    async def inject_fault(self, delay_s: float) -> None:
        await trio.sleep(delay_s)
        rng, names = self.rng, self.ctx.cluster.serving_names()
        if len(names) < 2:
            return
        node, other = rng.sample(names, 2)
        for_s = round(rng.uniform(0.2, MAX_FAULT_DURATION_S), 2)
        faults: list[AnyFault] = [
            Kill(node=node),
            PowerLoss(node=node, lost="some"),
            PowerLoss(node=node, lost="all"),
            Partition(island=(node,), for_s=for_s, one_way=rng.random() < 0.3),
            PartialPartition(one=node, other=other, for_s=for_s),
            Pause(node=node, for_s=for_s),
            Delay(node=node, seconds=0.2, for_s=for_s),
            BandwidthCap(node=node, bytes_per_s=200_000.0, for_s=for_s),
            Reset(node=node, count=3),
            Loss(probability=0.1, nodes=(node,), for_s=for_s),
            SlowSync(node=node, seconds=0.3, for_s=for_s),
            DiskFull(node=node, for_s=for_s),
        ]
        fault = rng.choice(faults)
        recovered_at = self.ctx.cluster.clock.now + MAX_FAULT_DURATION_S + RECOVERY_TIME_S
        self.disturbed_until[node] = recovered_at
        await self.ctx.faults.inject(fault)
        if isinstance(fault, Kill | PowerLoss):
            await trio.sleep(for_s)
            await self.ctx.faults.inject(Restart(node=node))

    def check_failed_read(self, read: FailedRead) -> None:
        """Report a failed read, unless a fault, a deletion or a full store explains it."""
        cluster = self.ctx.cluster
        mutations = cluster.oracle.model.histories[read.cid, ""].mutations
        if isinstance(read.error, NoSpace):
            return
        if isinstance(read.error, EntryNotFound):
            if not any(mutation.is_delete for mutation in mutations):
                cluster.report_violation(f"a read of {read.cid!r} failed: {read.error.message}")
            return
        if read.cid not in PERMANENT_NAMES:
            return
        record = cluster.find_newest_record(read.cid)
        signed = read.signed or (record and record.manifest)
        is_calm = partial(self._is_calm, since=read.started_at)
        if signed and is_calm(read.node) and any(map(is_calm, cluster.list_holders(signed))):
            cluster.report_violation(
                f"a read of {read.cid!r} on {read.node} failed although a reachable node has"
                f" its blob: {read.error.message}"
            )

    def _is_calm(self, node: str, since: float) -> bool:
        return self.disturbed_until.get(node, -math.inf) < since


@scenario("replace-storm", nodes=4, light=True, profile=SLOW_LINKS)
async def replace_storm(ctx: ScenarioContext) -> None:
    """Replace and read a few names on every node, under overlapping faults and a small quota."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(
        ctx.nodes, store=rng.choice((SMALL_STORE, SMALL_STORE, StoreConfig()))
    )
    storm = _ReplaceStorm(ctx, rng)
    workload = ReplaceWorkload(
        cluster, cluster.streams.get("workload"), 0.6, storm.check_failed_read
    )
    await workload.import_initial_names()
    async with trio.open_nursery() as clients:
        clients.start_soon(workload.run)
        await trio.sleep(CALM_DURATION_S)
        async with trio.open_nursery() as faults:
            for _ in range(FAULT_COUNT):
                delay_s = rng.uniform(0.0, STORM_DURATION_S - 1.0)
                faults.start_soon(storm.inject_fault, delay_s)
            await trio.sleep(STORM_DURATION_S)
        workload.stop()
        await heal_cluster(ctx)
    cluster.metrics.update(workload.counts)
    await cluster.wait_converged(ctx.nodes)
    await final_checks.check_settled(cluster)


@scenario("replace-kill", nodes=4, light=True)
async def kill_during_replace(ctx: ScenarioContext) -> None:
    """Kill a node at a random point of a replace, a move and a rollback; no content may be lost."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    for command in rng.sample(("replace", "move", "rollback"), 3):
        writer, size = rng.choice(cluster.running_names()), rng.choice(SIZES)
        # A rehearsal under another name measures how many messages and disk writes there are.
        rehearse = await _prepare_command(cluster, rng, command, f"{command}-rehearsal", size)
        events_before = cluster.trace.events
        await rehearse(writer)
        event_count = cluster.trace.events - events_before
        run = await _prepare_command(cluster, rng, command, command, size)
        victim = rng.choice((writer, rng.choice(cluster.running_names())))
        is_due = trio.Event()
        cluster.trace.call_after(rng.randint(1, event_count), is_due.set)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_run_until_killed, partial(run, writer))
            await is_due.wait()
            await ctx.faults.inject(rng.choice((Kill(node=victim), PowerLoss(node=victim))))
        reader = rng.choice(cluster.running_names())
        try:
            await cluster.export(reader, command, timeout_s=30.0)
        except EntryNotFound:
            if command != "move":
                raise
            await cluster.export(reader, "move-target", timeout_s=30.0)
        await ctx.faults.inject(Restart(node=victim))
        await cluster.wait_converged(ctx.nodes)
        await cluster.expect_eventually("all schedulers on the ring", cluster.has_full_ring, 60.0)
    await final_checks.check_settled(cluster)


async def _prepare_command(
    cluster: SimCluster, rng: random.Random, command: str, cid: str, size: int
) -> Callable[[str], Awaitable[object]]:
    """Publish `cid`, and return a function that runs `command` for it on a given node."""

    async def replace(node: str, copies: int | None = None) -> None:
        content = rng.randbytes(size)
        await cluster.import_content(node, cid, 0, content=content, replace=True, copies=copies)

    await replace(rng.choice(cluster.running_names()), COPIES)
    if command == "move":
        return partial(cluster.copy, source=cid, cid=f"{cid}-target", move=True)
    if command == "rollback":
        await replace(rng.choice(cluster.running_names()))
        return partial(cluster.rollback, cid=cid)
    return replace


async def _run_until_killed(run: Callable[[], Awaitable[object]]) -> None:
    with suppress(GossipcacheError, NodeKilled):
        await run()


@scenario("shared-blob", nodes=3, light=True)
async def shared_blob(ctx: ScenarioContext) -> None:
    """Edit, replace and delete a linked import; other names of the same bytes must be unharmed."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    machine = cluster.machines["n0"]
    for number, second_name in enumerate(rng.sample(("cp", "import", "linked import"), 3)):
        linked, other, content = f"linked-{number}", f"other-{number}", rng.randbytes(SIZES[-1])
        path = machine.write_user_file(linked, content)
        request = ImportRequest(path, linked, link=True)
        # The user is about to damage this name, so the oracle gets no acknowledgement.
        with cluster.oracle.track_mutation(cluster.oracle.begin_import((linked, ""), content)):
            await cluster.run_on_node("n0", partial(SimNode.import_file, request=request))
        if second_name == "cp":
            await cluster.copy(rng.choice(cluster.running_names()), linked, other)
        else:
            await cluster.import_content(
                "n0", other, 0, content=content, link=second_name != "import"
            )
        for action in rng.sample(("edit", "replace", "delete"), 3):
            if action == "edit":
                with closing(machine.disk.open(path, "write")) as file:
                    file.write_at(rng.randrange(len(content)), b"edited")
            elif action == "replace":
                await cluster.import_content("n0", linked, SIZES[-1], replace=True)
            else:
                await cluster.delete("n1", linked)
            await cluster.export("n0", other)
        await cluster.export("n2", other)
    await final_checks.check_settled(cluster)
