"""Slow a healthy cluster down; no call may fail, and no machine may be blamed."""

from collections.abc import Awaitable, Callable
from functools import partial

import trio

from gossipcache.node.warnings import collect_warnings
from gossipcache.requests import TaskQuery
from sim.cluster.client import SimNode
from sim.cluster.cluster import SimCluster
from sim.harness.scenario import ScenarioContext, scenario
from sim.network.impairment import Impairment

LAPTOP, SERVER = "n1", "n0"
SMALL_BYTES, FILE_BYTES = 4000, 70_000
"""Content of the first size is fetched inline, and of the second by a download."""
ROUND_TRIP_S = 2.0
ONSET_S = 20.0
"""Long enough for each member to have probed the laptop once."""
BURST_CALLS = 150
MAX_RUNNING_DOWNLOADS = 64
"""The window of requests, and as many again that have lost their places."""
UPLINK_BYTES_PER_S = 500_000


@scenario("request-burst", nodes=3)
async def request_burst(ctx: ScenarioContext) -> None:
    """Start hundreds of exports at once, and then of imports with two copies, on a slow uplink."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    cids = [f"sample-{number}" for number in range(BURST_CALLS)]
    for cid in cids:
        await cluster.import_content(LAPTOP, cid, FILE_BYTES)
    cluster.fabric.hosts[cluster.machines[LAPTOP].ip].up_bytes_per_s = UPLINK_BYTES_PER_S

    async def import_twice(cid: str) -> None:
        result = await cluster.import_content(LAPTOP, f"new-{cid}", FILE_BYTES, copies=2)
        assert not result.warnings, result.warnings

    async def run_burst(call: Callable[[str], Awaitable[object]]) -> None:
        async with trio.open_nursery() as nursery:
            for cid in cids:
                nursery.start_soon(call, cid)

    async def export(cid: str) -> None:
        await cluster.export(SERVER, cid)
        running_count = cluster.node(SERVER).services.downloads.running_count
        assert running_count <= MAX_RUNNING_DOWNLOADS, f"{running_count} downloads ran at once"

    await expect_no_blame(cluster, "exports", partial(run_burst, export))
    await expect_no_blame(cluster, "imports", partial(run_burst, import_twice))
    dropped_count = cluster.sum_metric("parents_dropped")
    if dropped_count:
        cluster.report_violation(f"{dropped_count} parents were dropped")


@scenario("slow-round-trip", nodes=2)
async def slow_round_trip(ctx: ScenarioContext) -> None:
    """Delay all that a laptop sends by two seconds, and run each command in both directions."""
    await ctx.cluster.start_cluster(ctx.nodes)
    await delay_uplink(ctx.cluster, LAPTOP)
    await run_each_command(ctx.cluster, writer=LAPTOP, reader=SERVER)
    await run_each_command(ctx.cluster, writer=SERVER, reader=LAPTOP)


async def delay_uplink(cluster: SimCluster, name: str) -> None:
    """Delay the packets of a machine like a full modem. It may be suspected, but not given up."""
    sources = frozenset([cluster.machines[name].ip])
    cluster.fabric.add_impairment(Impairment(sources=sources, delay_s=ROUND_TRIP_S))
    with trio.move_on_after(ONSET_S):
        while not cluster.nodes_considering_down(name):  # noqa: ASYNC110
            await trio.sleep(0.1)
        cluster.report_violation(f"{name} was declared dead when it became slow")


async def run_each_command(cluster: SimCluster, *, writer: str, reader: str) -> None:
    """Write files on one machine, and use them on another. Two machines must be trusted."""
    small, file = f"small-{writer}", f"file-{writer}"

    async def import_twice() -> None:
        result = await cluster.import_content(writer, f"twice-{writer}", FILE_BYTES, copies=2)
        assert not result.warnings, result.warnings

    async def export_cached() -> None:
        result = await cluster.export(reader, file)
        assert not result.warnings, result.warnings

    async def list_and_watch(node: SimNode) -> None:
        with collect_warnings() as warnings:
            listing = await node.list_cluster_tasks()
            change = await node.services.version_watcher.wait_for_version(
                TaskQuery(f"twice-{writer}")
            )
        assert not warnings, warnings
        assert not listing.silent, listing.silent
        assert change.version is not None

    async def delete() -> None:
        result = await cluster.delete(reader, file)
        assert all(copy.dropped for copy in result.copies), result.copies

    commands: dict[str, Callable[[], Awaitable[object]]] = {
        "small import": partial(cluster.import_content, writer, small, SMALL_BYTES),
        "import": partial(cluster.import_content, writer, file, FILE_BYTES),
        "stat": partial(cluster.stat, reader, file),
        "small export": partial(cluster.export, reader, small),
        "export": partial(cluster.export, reader, file),
        "cached export": export_cached,
        "import with two copies": import_twice,
        "ls and watch": partial(cluster.run_on_node, reader, list_and_watch),
        "cp": partial(cluster.copy, reader, f"twice-{writer}", f"copy-{writer}"),
        "local delete": partial(cluster.delete, reader, small, local=True),
        "delete": delete,
    }
    for description, command in commands.items():
        await expect_no_blame(cluster, f"{description} from {writer}", command)


async def expect_no_blame(
    cluster: SimCluster, description: str, work: Callable[[], Awaitable[object]]
) -> None:
    """Run `work`, and report a violation if a member is declared dead meanwhile.

    In a cluster of two, each knows by now that the other is slow, so none may even be suspected.
    """

    def is_blamed(name: str) -> bool:
        if len(cluster.machines) == 2:
            return len(cluster.alive_members(name)) < 2
        return bool(cluster.nodes_considering_down(name))

    async def watch_members() -> None:
        while not any(map(is_blamed, cluster.machines)):  # noqa: ASYNC110
            await trio.sleep(0.1)
        cluster.report_violation(f"a member was blamed during the {description}")

    started_at = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch_members)
        await work()
        nursery.cancel_scope.cancel()
    cluster.metrics[f"{description} s"] = round(trio.current_time() - started_at, 1)
