"""Fail record replicas and check that clients are unaffected and records are repaired."""

import statistics
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import count

import trio

from gossipcache.errors import EntryNotFound, GossipcacheError, NodeUnreachable, TimedOut
from gossipcache.model.ids import derive_task_id
from sim.cluster.cluster import SimCluster
from sim.faults import AnyFault, Kill, Pause
from sim.harness.scenario import ScenarioContext, scenario

FILE_BYTES = 2000
RECORD_REPLICAS = 3
LOAD_DURATION_S = 6.0
KILL_AFTER_S = 2.5
MEAN_REQUEST_INTERVAL_S = 0.4
MAX_ADDED_LATENCY_S = 0.25
MAX_HUNG_OWNER_LATENCY_S = 1.0
REPAIR_TIMEOUT_S = 10.0
RESTORE_TIMEOUT_S = 20.0
TASK_COUNT = 24


@dataclass
class _Workload:
    """A client workload that records the latency of each call."""

    cluster: SimCluster
    names: list[str]
    unused_cids: list[str]
    """The cids that have not been imported yet. The victim owns all of them."""
    imported: dict[str, list[str]] = field(default_factory=dict)
    """The nodes that hold each imported cid."""
    timings: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    """The start time and duration of each call, by operation."""
    failed: int = 0

    async def run_client(self, name: str) -> None:
        """Cycle through import, stat and export on one node for `LOAD_DURATION_S` seconds."""
        rng = self.cluster.streams.get(f"user/{name}")
        ends_at = self.cluster.clock.now + LOAD_DURATION_S
        for turn in count():
            await trio.sleep(rng.uniform(0.5, 1.5) * MEAN_REQUEST_INTERVAL_S)
            if self.cluster.clock.now >= ends_at:
                return
            kind = ("import", "stat", "export")[turn % 3]
            elsewhere = sorted(cid for cid, held in self.imported.items() if name not in held)
            if kind == "import":
                await self.time_call(kind, name, self.unused_cids.pop())
            elif elsewhere:
                await self.time_call(kind, name, rng.choice(elsewhere))

    async def time_call(self, kind: str, name: str, cid: str) -> None:
        """Make one call and record its latency or failure."""
        call: dict[str, Callable[[], Awaitable[object]]] = {
            "import": lambda: self.cluster.import_content(name, cid, FILE_BYTES),
            "stat": lambda: self.cluster.stat(name, cid),
            "export": lambda: self.cluster.export(name, cid),
        }
        started = self.cluster.clock.now
        try:
            await call[kind]()
        except GossipcacheError as error:
            self.failed += 1
            self.cluster.report_violation(f"{kind} of {cid} on {name} failed: {error.message}")
            return
        self.timings.setdefault(kind, []).append((started, self.cluster.clock.now - started))
        if kind != "stat":
            self.imported.setdefault(cid, []).append(name)

    def check_added_latency(self, injected_at: float, bound_s: float) -> None:
        """Check the latency that the fault added, relative to the median before it."""
        cluster = self.cluster
        added: list[float] = []
        for kind, calls in sorted(self.timings.items()):
            before = [duration for started, duration in calls if started + duration < injected_at]
            after = [duration for started, duration in calls if started + duration >= injected_at]
            baseline = statistics.median(before)
            added += [duration - baseline for duration in after]
            cluster.metrics[f"{kind} baseline s"] = round(baseline, 4)
            cluster.metrics[f"{kind} slowest s"] = round(max(after), 4)
        cluster.metrics["calls"] = sum(len(calls) for calls in self.timings.values())
        cluster.metrics["failed"] = self.failed
        ranked = sorted(added)
        for name, quantile in (("p50", 0.5), ("p95", 0.95), ("max", 1.0)):
            value = ranked[min(len(ranked) - 1, int(quantile * len(ranked)))]
            cluster.metrics[f"{name} added s"] = round(value, 4)
        if cluster.metrics["p95 added s"] > bound_s:
            cluster.report_violation(f"p95 added latency is {cluster.metrics['p95 added s']} s")


@scenario("owner-killed-under-load", nodes=6)
async def owner_killed_under_load(ctx: ScenarioContext) -> None:
    """Kill the owner of all active tasks; stats, imports and exports must not fail or stall."""
    await _fail_owner_under_load(ctx, lambda victim: Kill(node=victim), MAX_ADDED_LATENCY_S)


@scenario("owner-hangs-under-load", nodes=6)
async def owner_hangs_under_load(ctx: ScenarioContext) -> None:
    """Pause the owner of all active tasks; other replicas must take over within a second."""
    await _fail_owner_under_load(
        ctx, lambda victim: Pause(node=victim, for_s=LOAD_DURATION_S), MAX_HUNG_OWNER_LATENCY_S
    )


async def _fail_owner_under_load(
    ctx: ScenarioContext, make_fault: Callable[[str], AnyFault], bound_s: float
) -> None:
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    names = sorted(cluster.machines)
    victim = cluster.streams.get("scenario").choice(names)
    load = _Workload(cluster, names, await _find_cids_owned_by(cluster, victim, 20 * ctx.nodes))
    names.remove(victim)
    for name in names:
        await load.time_call("import", name, load.unused_cids.pop())
    load.timings.clear()
    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(load.run_client, name)
        await trio.sleep(KILL_AFTER_S)
        injected_at = await ctx.faults.inject(make_fault(victim))
    load.check_added_latency(injected_at, bound_s)


@scenario("two-replicas-killed", nodes=6)
async def two_replicas_killed(ctx: ScenarioContext) -> None:
    """Kill and forget two random nodes; every record must get three replicas again."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    names = sorted(cluster.machines)
    cluster.streams.get("scenario").shuffle(names)
    killed, others = names[:2], names[2:]
    cids = [f"task-{number}" for number in range(TASK_COUNT)]
    for number, cid in enumerate(cids):
        await cluster.import_content(others[number % len(others)], cid, FILE_BYTES)
    await _kill_and_expect_repair(ctx, killed, cids, REPAIR_TIMEOUT_S, forget=True)
    await cluster.export(others[0], cids[-1])


@scenario("all-replicas-killed", nodes=7)
async def all_replicas_killed(ctx: ScenarioContext) -> None:
    """Kill all replicas of a task; stat must never report it missing during recovery.

    The holder restores the record on the new replicas.
    """
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, replicas, others = await cluster.find_record_replicas("n0", "report")
    await cluster.import_content(others[0], "report", FILE_BYTES)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_monitor_task_never_missing, cluster, others[1])
        await _kill_and_expect_repair(ctx, [owner, *replicas], ["report"], RESTORE_TIMEOUT_S)
        await cluster.export(others[2], "report")
        nursery.cancel_scope.cancel()


async def _monitor_task_never_missing(cluster: SimCluster, name: str) -> None:
    while True:
        try:
            await cluster.stat(name, "report", timeout_s=2.0)
        except TimedOut:
            cluster.metrics["stat timeouts"] = cluster.metrics.get("stat timeouts", 0) + 1
        except (EntryNotFound, NodeUnreachable) as error:
            cluster.report_violation(
                f"stat on {name} reported the task as missing: {error.message}"
            )
        await trio.sleep(0.2)


async def _kill_and_expect_repair(
    ctx: ScenarioContext,
    killed: list[str],
    cids: list[str],
    within_s: float,
    *,
    forget: bool = False,
) -> None:
    cluster = ctx.cluster
    for name in killed:
        await ctx.faults.inject(Kill(node=name))
    if forget:
        await cluster.forget_stopped_machines()

    def count_replicas(cid: str) -> int:
        records = [
            cluster.node(name).services.record_server.get_record(derive_task_id(cid, ""))
            for name in cluster.running_names()
        ]
        return sum(record is not None and record.manifest is not None for record in records)

    fewest = min(count_replicas(cid) for cid in cids)
    cluster.metrics["fewest copies after the kill"] = fewest
    await cluster.expect_eventually(
        "all records have three replicas",
        lambda: all(count_replicas(cid) >= RECORD_REPLICAS for cid in cids),
        within_s,
    )


async def _find_cids_owned_by(cluster: SimCluster, victim: str, wanted: int) -> list[str]:
    """Return `wanted` cids that `victim` owns."""
    found: list[str] = []
    for number in count():
        cid = f"task-{number}"
        if (await cluster.find_record_replicas(victim, cid))[0] == victim:
            found.append(cid)
        if len(found) == wanted:
            return found
    raise AssertionError("unreachable")
