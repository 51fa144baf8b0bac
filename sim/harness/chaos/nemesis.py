"""The nemesis: inject random faults under load, heal the cluster and verify recovery."""

from collections.abc import Sequence

import trio

from gossipcache.model.config import StoreConfig
from gossipcache.model.ids import derive_task_id
from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.invariants import final_checks
from sim.faults import Fault
from sim.harness.chaos.generators import generate_fault
from sim.harness.chaos.picker import FaultPicker
from sim.harness.chaos.replace_workload import ReplaceWorkload
from sim.harness.chaos.workload import Workload
from sim.harness.scenario import ScenarioContext

CONVERGENCE_TIMEOUT_S = 60.0
REPLICATION_TIMEOUT_S = 60.0
SMALL_STORE = StoreConfig(quota_bytes=48 * PIECE_BYTES, gc_interval_s=10.0)
"""Half of the runs use this, so that nodes have to evict."""


async def run_chaos(
    ctx: ScenarioContext,
    kinds: Sequence[type[Fault]],
    *,
    mean_interval_s: float,
    cooldown_s: float,
    repeat_probability: float = 0.5,
) -> None:
    """Inject one fault of each of `kinds` while clients run on every node.

    Faults arrive `mean_interval_s` apart on average and are followed by a burst of client
    operations. After another `cooldown_s`, the cluster is healed and checked for liveness. See
    `FaultPicker` for `repeat_probability`.
    """
    cluster = ctx.cluster
    rng = cluster.streams.get("chaos")
    picker = FaultPicker(cluster, rng, repeat_probability)
    cluster.oracle.is_linearizable = False
    has_quota = cluster.streams.get("chaos/quota").random() < 0.5
    await cluster.start_cluster(ctx.nodes, store=SMALL_STORE if has_quota else StoreConfig())
    replaces = ReplaceWorkload(cluster, cluster.streams.get("workload/replaces"), 6.0)
    await replaces.import_initial_names()
    workload = Workload(cluster, cluster.streams.get("workload"))
    await workload.import_initial_tasks(cluster.running_names()[:3])
    async with trio.open_nursery() as work:
        work.start_soon(workload.run)
        work.start_soon(replaces.run)
        async with trio.open_nursery() as injections:
            for kind in kinds:
                await trio.sleep(max(0.1, rng.expovariate(1 / mean_interval_s)))
                # Always inject exactly one fault per iteration, because a replayed plan substitutes
                # faults by position.
                injections.start_soon(ctx.faults.inject, generate_fault(kind, kinds, picker))
            await workload.run_burst()
        await trio.sleep(cooldown_s)
        workload.stop()
        replaces.stop()
        await heal_cluster(ctx)
    cluster.metrics.update(replaces.counts)
    cluster.metrics["operations succeeded"] = workload.succeeded
    cluster.metrics["operations failed"] = workload.failed
    cluster.metrics["max concurrent faults per node"] = _max_concurrent_faults(
        ctx.faults.recorded_schedule()
    )
    await check_liveness(cluster)
    await final_checks.check_settled(cluster)


def _max_concurrent_faults(schedule: Sequence[Fault | None]) -> int:
    """Return the largest number of timed faults that overlapped on one machine."""
    spans = [
        (getattr(fault, "node", ""), fault.at_s, fault.at_s + getattr(fault, "for_s", 0.0))
        for fault in schedule
        if fault is not None
    ]
    overlaps = [
        sum(node == other and begins <= at < ends for other, begins, ends in spans)
        for node, at, _ in spans
    ]
    return max(overlaps, default=0)


async def heal_cluster(ctx: ScenarioContext) -> None:
    """Clear all faults, kill the temporary nodes and restart the permanent ones."""
    cluster = ctx.cluster
    ctx.faults.heal()
    for name, machine in cluster.machines.items():
        if machine.is_temporary:
            await cluster.kill(name)
    async with trio.open_nursery() as nursery:
        for name, machine in cluster.machines.items():
            if not machine.is_temporary:
                nursery.start_soon(cluster.start, name)


async def check_liveness(cluster: SimCluster) -> None:
    """Check that membership converges, records are fully replicated and deletions propagate."""
    permanent = [name for name, machine in cluster.machines.items() if not machine.is_temporary]
    if cluster.running_names() != permanent:
        cluster.report_violation(
            f"{sorted(set(permanent) - set(cluster.running_names()))} still down after healing"
        )
        return
    await cluster.wait_converged(len(permanent), CONVERGENCE_TIMEOUT_S)
    if len(permanent) < len(cluster.machines):
        await cluster.forget_stopped_machines()
    await cluster.expect_eventually(
        "records fully replicated",
        lambda: all(
            _is_fully_replicated(cluster, cid) for cid, _ in cluster.oracle.model.acknowledged
        ),
        REPLICATION_TIMEOUT_S,
    )
    await cluster.expect_eventually(
        "deletions propagated",
        lambda: (
            not any(_is_stored_anywhere(cluster, cid) for cid, _ in cluster.oracle.model.deleted)
        ),
        REPLICATION_TIMEOUT_S,
    )


def _is_fully_replicated(cluster: SimCluster, cid: str) -> bool:
    """Return whether every replica in every node's ring holds the task's record."""
    task_id = derive_task_id(cid, "")
    for name in cluster.running_names():
        node = cluster.node(name)
        for replica in node.services.members.get_record_replicas(task_id):
            held = cluster.node(cluster.name_of(replica.hex())).services.record_server.get_record(
                task_id
            )
            if held is None or held.manifest is None:
                return False
    return True


def _is_stored_anywhere(cluster: SimCluster, cid: str) -> bool:
    return any(
        (task.name, task.tag) == (cid, "")
        for name in cluster.running_names()
        for task in cluster.node(name).services.store_lister.list_tasks()
    )
