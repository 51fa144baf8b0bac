"""Kill, stall and wipe holders and parents."""

import trio

from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.invariants import final_checks
from sim.faults import Kill, PartialPartition, Pause, Restart
from sim.faults.network import Isolation
from sim.harness.scenario import ScenarioContext, scenario
from sim.scenarios.helpers.export_faults import busiest_parent, export_with_fault

CID = "layers.oci"
FILE_BYTES = 40 * PIECE_BYTES + 7
LARGE_FILE_BYTES = 240 * PIECE_BYTES + 7
HEARTBEAT_TIMEOUT_S = 30.0
OUTAGE_S = 200.0


@scenario("wiped-holder")
async def wiped_holder(ctx: ScenarioContext) -> None:
    """Wipe a holder's disk; it must not be listed as a holder once its announcements expire."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    # The copy is announced to the schedulers only after it has been synced.
    await cluster.export("n1", CID, sync=True)
    await ctx.faults.inject(Kill(node="n1"))
    await ctx.faults.inject(Restart(node="n1", wiped=True))
    await cluster.wait_converged(ctx.nodes)
    await trio.sleep(HEARTBEAT_TIMEOUT_S + 5.0)
    found = await cluster.stat("n2", CID)
    holders = [cluster.name_of(holder.node) for holder in found.holders]
    if holders != ["n0"]:
        cluster.report_violation(f"expected holders ['n0'], got {holders}")
    final_checks.check_download_sources(cluster, await cluster.export("n1", CID), ("n0",))


@scenario("unreachable-holder")
async def unreachable_holder(ctx: ScenarioContext) -> None:
    """Cut the link to the only holder; exports must get its files through a third node."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    for cid in ("first", "second"):
        await cluster.import_content("n0", cid, FILE_BYTES)
    await ctx.faults.inject(PartialPartition(one="n0", other="n1", for_s=300.0))
    for cid, limit_s in (("first", 20.0), ("second", 10.0)):
        started_at = trio.current_time()
        await cluster.export("n1", cid)
        elapsed_s = cluster.metrics[f"{cid} export s"] = trio.current_time() - started_at
        if elapsed_s > limit_s:
            cluster.report_violation(f"the {cid} export took {elapsed_s:.1f} s")


@scenario("two-parents")
async def two_parents(ctx: ScenarioContext) -> None:
    """Export from two holders and check that each serves part of the file."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, LARGE_FILE_BYTES)
    await cluster.export("n1", CID)
    await trio.sleep(HEARTBEAT_TIMEOUT_S + 5.0)  # Let n1's download session expire.
    sent_before = _sent_bytes(cluster, "n0", "n1")
    result = await cluster.export("n2", CID)
    final_checks.check_no_duplicate_fetch(cluster, result, LARGE_FILE_BYTES)
    if len(result.sources) != 2:
        cluster.report_violation("one of the two holders served no data")
    sent = _sent_bytes(cluster, "n0", "n1") - sent_before
    cluster.metrics["sent to size ratio"] = round(sent / LARGE_FILE_BYTES, 3)
    if sent > 1.2 * LARGE_FILE_BYTES:
        cluster.report_violation(
            f"the parents sent {sent} bytes for a file of {LARGE_FILE_BYTES} bytes"
        )


@scenario("stalled-parent")
async def stalled_parent(ctx: ScenarioContext) -> None:
    """Pause one of two parents during an export; the other must take over within seconds."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, LARGE_FILE_BYTES)
    await cluster.export("n1", CID, sync=True)
    injected_at = 0.0

    async def inject_fault(sources: dict[str, int]) -> None:
        nonlocal injected_at
        injected_at = await ctx.faults.inject(
            Pause(node=busiest_parent(cluster, sources), for_s=28.0)
        )

    final_checks.check_no_duplicate_fetch(
        cluster, await export_with_fault(cluster, "n2", CID, inject_fault), LARGE_FILE_BYTES
    )
    elapsed_s = cluster.clock.now - injected_at
    cluster.metrics["export after the stall s"] = round(elapsed_s, 3)
    if elapsed_s > 4.0:
        cluster.report_violation(
            f"the export took {elapsed_s:.1f} s to finish after a parent stalled"
        )


@scenario("owner-then-parent-death", nodes=7)
async def owner_then_parent_death(ctx: ScenarioContext) -> None:
    """Kill the owner and the only parent during an export, then restart another holder."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, _, (parent, second, child, *_) = await cluster.find_record_replicas("n0", CID)
    await cluster.import_content(parent, CID, LARGE_FILE_BYTES)
    await cluster.export(second, CID, sync=True)  # Only a durable copy outlasts the kill.
    await ctx.faults.inject(Kill(node=second))
    await cluster.wait_converged(ctx.nodes - 1)

    async def inject_fault(_sources: dict[str, int]) -> None:
        await ctx.faults.inject(Kill(node=owner))
        await ctx.faults.inject(Kill(node=parent))
        await ctx.faults.inject(Restart(node=second))

    final_checks.check_no_duplicate_fetch(
        cluster, await export_with_fault(cluster, child, CID, inject_fault), LARGE_FILE_BYTES
    )


@scenario("holder-outage", nodes=2)
async def holder_outage(ctx: ScenarioContext) -> None:
    """Cut off the only holder for minutes during an export, which must continue soon after."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, LARGE_FILE_BYTES)
    returns_at = 0.0

    async def inject_fault(_sources: dict[str, int]) -> None:
        nonlocal returns_at
        returns_at = await ctx.faults.inject(Isolation(node="n0", for_s=OUTAGE_S)) + OUTAGE_S

    result = await export_with_fault(cluster, "n1", CID, inject_fault, timeout_s=2 * OUTAGE_S)
    final_checks.check_no_duplicate_fetch(cluster, result, LARGE_FILE_BYTES)
    elapsed_s = cluster.clock.now - returns_at
    cluster.metrics["export after the outage s"] = round(elapsed_s, 3)
    if not 0.0 < elapsed_s < 15.0:
        cluster.report_violation(f"the export ended {elapsed_s:.1f} s after the outage")


def _sent_bytes(cluster: SimCluster, *names: str) -> int:
    return sum(int(cluster.node(name).metrics.value("piece_sent_bytes")) for name in names)
