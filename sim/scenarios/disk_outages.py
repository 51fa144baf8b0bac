"""Make a disk fail for seconds or minutes, and then return."""

import random
from contextlib import suppress
from pathlib import PurePath

import trio

from gossipcache.errors import GossipcacheError
from gossipcache.node.commands.scrub import SCRUB_AGE_S
from sim.cluster.cluster import HOME, PIECE_BYTES, SimCluster
from sim.cluster.error_log import error_message
from sim.cluster.oracle import Tree
from sim.faults import DiskOutage, Kill, Restart
from sim.harness.scenario import ScenarioContext, scenario

HOLDER, READER = "n0", "n1"
SMALL_FILES = ("small-1", "small-2", "small-3")
CIDS = ("large", "linked", "directory", *SMALL_FILES)
OUTAGE_DURATIONS_S = (8.0, 40.0, 200.0)
READS_PER_START = 8
"""An outage begins at any of these. A scrub and a `verify` make more."""
RECOVERY_LIMIT_S = 120.0
"""How soon after the disk's return everything has to be readable."""
READ_TIMEOUT_S = 5.0


@scenario("disk-outage", nodes=2, limit_s=1500.0)
async def disk_outage(ctx: ScenarioContext) -> None:
    """Fail the disk of the only holder during a start, a scrub and a `verify`; all must return.

    No file may be deleted or called corrupt. Two minutes after the disk's return, and without a
    command, every import must be readable on the holder and from another machine.
    """
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    await _import_sole_copies(cluster)
    occasions = [_start_in_outage, _scrub_in_outage, _verify_in_outage]
    rng.shuffle(occasions)
    for run_occasion in occasions:
        outage = _choose_outage(rng)
        stored = _list_content_files(cluster)
        started_at = await run_occasion(ctx, outage)
        await trio.sleep_until(started_at + outage.for_s + RECOVERY_LIMIT_S)
        for path in sorted(stored - _list_content_files(cluster)):
            cluster.report_violation(f"the holder deleted {path}")
        await _check_readable(cluster)
        if cluster.violations:
            return


def _choose_outage(rng: random.Random) -> DiskOutage:
    """Favor reads that fail with EIO: they look like a bad sector, and deleting still works."""
    return DiskOutage(
        node=HOLDER,
        failing=rng.choice(("reads", "reads", "everything")),
        error=rng.choice(("EIO", "EIO", "EIO", "ESTALE", "EACCES")),
        after_reads=rng.randrange(READS_PER_START),
        for_s=rng.choice(OUTAGE_DURATIONS_S),
    )


async def _import_sole_copies(cluster: SimCluster) -> None:
    """Import one entry of each kind that the store lays out differently."""
    rng = cluster.streams.get("scenario")
    tree: Tree = {"config": b"{}", "weights": rng.randbytes(3 * PIECE_BYTES)}
    # A scrub starts with the oldest import, and may finish that before the outage begins.
    await cluster.import_content(HOLDER, "oldest", 1)
    await trio.sleep(1.0)
    await cluster.import_content(HOLDER, "large", 20 * PIECE_BYTES + 3)
    await cluster.import_content(HOLDER, "linked", 20 * PIECE_BYTES + 5, link=True)
    linked = cluster.find_blob(HOLDER, "linked")
    assert linked is not None
    assert linked.link is not None, "the import was copied instead of linked"
    await cluster.import_tree(HOLDER, "directory", tree)
    await cluster.import_many(HOLDER, SMALL_FILES, 100)


async def _start_in_outage(ctx: ScenarioContext, outage: DiskOutage) -> float:
    """Start the holder during `outage`, and afterwards if that fails. Return when it began."""
    await ctx.faults.inject(Kill(node=HOLDER))
    started_at = await ctx.faults.inject(outage)
    await ctx.faults.inject(Restart(node=HOLDER))
    await trio.sleep_until(started_at + outage.for_s + 1.0)
    await ctx.cluster.start(HOLDER)
    assert ctx.cluster.machines[HOLDER].has_started, "the holder cannot start after the outage"
    return started_at


async def _scrub_in_outage(ctx: ScenarioContext, outage: DiskOutage) -> float:
    """Switch the cluster off until a scrub is due. Return when `outage` began in that scrub."""
    cluster = ctx.cluster
    for name in cluster.machines:
        await cluster.kill(name)
    for machine in cluster.machines.values():
        machine.wall_clock.ahead_s += 2 * SCRUB_AGE_S
    await cluster.start_all(name for name in cluster.machines if name != HOLDER)
    await cluster.start(HOLDER)
    return await ctx.faults.inject(outage)


async def _verify_in_outage(ctx: ScenarioContext, outage: DiskOutage) -> float:
    """Run `verify` on the holder during `outage`. Return when the outage began."""
    started_at = await ctx.faults.inject(outage)
    with suppress(GossipcacheError, OSError):  # It may fail, but it may not condemn.
        result = await ctx.cluster.run_on_node(
            HOLDER, lambda node: node.services.verifier.verify(None)
        )
        for entry in result.rotten:
            ctx.cluster.report_violation(f"`verify` calls the intact {entry.name!r} corrupt")
    return started_at


def _list_content_files(cluster: SimCluster) -> set[PurePath]:
    disk, directory = cluster.machines[HOLDER].disk, HOME / "store" / "content"
    return {directory / name for name in disk.list_dir(directory)}


async def _check_readable(cluster: SimCluster) -> None:
    """Check that both machines can export every import, and leave the holder's copy the only one.

    The reader goes first, because an export on the holder might be what revives a copy. It drops
    its own copy at once, so that the holder cannot repair from it.
    """
    for cid in CIDS:
        if await _check_export(cluster, READER, cid):
            await cluster.delete(READER, cid, local=True, force=True)
        await _check_export(cluster, HOLDER, cid)


async def _check_export(cluster: SimCluster, name: str, cid: str) -> bool:
    """Export `cid` on the named node, and return whether that worked. Report it if not."""
    try:
        await cluster.export(name, cid, timeout_s=READ_TIMEOUT_S)
    except GossipcacheError as error:
        cluster.report_violation(
            f"{name} cannot read {cid!r} after the disk's return: {error_message(error)}"
        )
        return False
    return True
