"""Ask a machine without a quorum about the names that were written while it was off."""

from contextlib import suppress

import trio

from gossipcache.errors import Conflict, EntryNotFound, QuorumLost
from sim.cluster.cluster import SimCluster
from sim.faults import Pause
from sim.harness.scenario import ScenarioContext, scenario

DETECTION_S = 40.0
"""Long enough for the running machines to notice which others are online."""


@scenario("missed-writes", nodes=3)
async def missed_writes(ctx: ScenarioContext) -> None:
    """Start a machine alone after it has missed an import; it must not call the name absent."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    cluster.oracle.is_linearizable = False
    absent, *others = rng.sample(cluster.running_names(), ctx.nodes)
    await _miss_import(cluster, absent, others)

    # Neither side can see the other's name, so both are accepted, and the file hides a path.
    await cluster.import_content(absent, "missed/config", 100)
    await cluster.start_all(others)
    await trio.sleep(DETECTION_S)
    with suppress(Conflict):
        await cluster.import_tree(others[0], "missed", {"config": b"second"}, replace=True)
        cluster.report_violation("a new version was published, although a name hides its file")


@scenario("missed-writes-in-a-pair", nodes=2)
async def missed_writes_in_a_pair(ctx: ScenarioContext) -> None:
    """Turn off or pause one of two machines; only the one that went on may call a name absent."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(2)
    cluster.oracle.is_linearizable = False
    absent, survivor = rng.sample(cluster.running_names(), 2)
    await _miss_import(cluster, absent, [survivor])

    await cluster.kill(absent)
    await cluster.start(survivor)
    await trio.sleep(DETECTION_S)
    if await _list_if_complete(cluster, survivor) != ["missed"]:
        cluster.report_violation(f"{survivor} went on alone, but cannot list after its restart")
    await cluster.start(absent)
    await trio.sleep(DETECTION_S)  # The import had no quorum, so it has yet to be replayed.

    sleeper, other = rng.sample(cluster.running_names(), 2)
    paused_at = await ctx.faults.inject(Pause(node=sleeper, for_s=2 * DETECTION_S))
    await trio.sleep(DETECTION_S)
    await cluster.import_content(other, "slept-through", 100)
    await cluster.kill(other)
    for delay_s in (0.0, DETECTION_S):
        await trio.sleep_until(paused_at + 2 * DETECTION_S + delay_s)
        if await _list_if_complete(cluster, sleeper) is not None:
            cluster.report_violation(f"{sleeper} calls its listing complete after a pause")
    await cluster.start(other)
    await trio.sleep(DETECTION_S)

    await cluster.kill(other)
    await trio.sleep(DETECTION_S)
    await ctx.faults.inject(Pause(node=sleeper, for_s=DETECTION_S))
    await trio.sleep(2 * DETECTION_S)
    if await _list_if_complete(cluster, sleeper) != ["missed", "slept-through"]:
        cluster.report_violation(f"{sleeper} went on alone, but cannot list after its pause")
    await cluster.start(other)
    await trio.sleep(DETECTION_S)


async def _miss_import(cluster: SimCluster, absent: str, others: list[str]) -> None:
    """Import a directory while `absent` is off, and leave only that machine running."""
    rng = cluster.streams.get("scenario")
    await rng.choice((cluster.stop, cluster.kill))(absent)
    await trio.sleep(DETECTION_S)
    await cluster.import_tree(others[0], "missed", {"config": b"first"})
    for name in others:
        await cluster.kill(name)
    await cluster.start(absent)
    await trio.sleep(DETECTION_S)
    try:
        await cluster.stat(absent, "missed")
    except EntryNotFound:
        cluster.report_violation(f"{absent} calls a name absent that it has missed")
    except QuorumLost:
        pass
    if await _list_if_complete(cluster, absent) is not None:
        cluster.report_violation(f"{absent} calls its listing complete")


async def _list_if_complete(cluster: SimCluster, name: str) -> list[str] | None:
    try:
        page = await cluster.run_on_node(name, lambda node: node.list_cluster_tasks())
    except QuorumLost:
        return None
    return None if page.silent else [entry.name for entry in page.entries]
