"""Race the writes of spread directories with deletions, sweeps, pauses and crashes.

A command may fail. But a name that exists must be whole, and nothing may stay once all are deleted.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import batched

import trio
from msgspec.structs import replace

from gossipcache.dht.records.wal import format_journal_name
from gossipcache.errors import EntryNotFound, GossipcacheError
from gossipcache.node.references.reconciler import PENDING_TTL_S
from gossipcache.node.spread.sweeper import RESUME_PERIOD_S
from gossipcache.requests import CopyRequest, DeleteRequest, TaskQuery
from gossipcache.system.concurrency import for_each_concurrent
from gossipcache.transfer.download.manager import DOWNLOAD_LINGER_S
from sim.cluster.client import SimNode
from sim.cluster.cluster import SimCluster
from sim.cluster.machine import NodeKilled
from sim.faults import Kill, Pause, Restart
from sim.harness.scenario import ScenarioContext, scenario
from sim.scenarios.helpers.breakpoints import Breakpoint
from sim.scenarios.helpers.datasets import (
    FREEING_TIME_S,
    Files,
    check_freed,
    check_whole,
    collect_garbage,
    count_hidden_entries,
    draw_files,
    has_files,
    read_files,
    spread,
)
from sim.scenarios.helpers.images import skip_grace_period

TRIALS_PER_COMMAND = 10
"""Each seed tries so many of the steps of a command, one from each tenth of them."""
ARRIVAL_S = 2.0
SHARD_WRITE_S = 0.01
PAUSE_S = PENDING_TTL_S + 30.0
RECOVERY_S = 20.0
SWEEP_TIMEOUT_S = 60.0
EPOCH_FILES = 240
LOADER_WORKERS = 8

type Work = Callable[[SimNode], Awaitable[object]]


@dataclass(frozen=True)
class _Race:
    """A write of `name` that shares the shards of `source`, which is deleted meanwhile."""

    work: Work
    source: TaskQuery
    name: TaskQuery
    old: Files
    new: Files


async def _spread_on(
    cluster: SimCluster, node: str, name: TaskQuery, files: Files, copies: int | None = None
) -> None:
    await cluster.run_on_node(node, partial(spread, name=name, files=files, copies=copies))


async def _delete(cluster: SimCluster, node: str, names: Iterable[TaskQuery]) -> None:
    for name in names:
        with suppress(EntryNotFound):
            await cluster.run_on_node(node, partial(SimNode.delete, request=DeleteRequest(name)))


async def _prepare_race(cluster: SimCluster, verb: str, cid: str) -> _Race:
    source, name = TaskQuery(cid, "source"), TaskQuery(cid, "target")
    old, shared = draw_files(cluster, 1), draw_files(cluster, 2)
    await _spread_on(cluster, "n1", name, old)
    await _spread_on(cluster, "n1", source, shared)
    if verb == "import":
        new = shared | draw_files(cluster, 2, "new")
        return _Race(partial(spread, name=name, files=new), source, name, old, new)
    request = CopyRequest(source, name.cid, name.tag, replace=True, move=verb == "mv")
    return _Race(lambda node: node.copy(request), source, name, old, shared)


async def _check_race(cluster: SimCluster, race: _Race, *, is_success: bool) -> None:
    allowed = [race.new] if is_success else [race.old, race.new]
    await check_whole(cluster, "n1", race.name, *allowed)
    if has_files(cluster, race.name, race.new):
        await check_whole(cluster, "n1", replace(race.name, version="previous"), race.old)


async def _count_steps(cluster: SimCluster, node: str, work: Work) -> int:
    counter = Breakpoint(-1, trio.Event())
    await cluster.run_on_node(node, lambda running: counter.run(work(running)))
    return counter.step_count


def _draw_steps(cluster: SimCluster, step_count: int) -> list[int]:
    rng = cluster.streams.get("scenario")
    fractions = ((turn + rng.random()) / TRIALS_PER_COMMAND for turn in range(TRIALS_PER_COMMAND))
    return [int(step_count * fraction) for fraction in fractions]


@scenario("spread-paused-writes", nodes=4, light=True, limit_s=3000.0)
async def spread_paused_writes(ctx: ScenarioContext) -> None:
    """Pause an import, a cp and a mv at any step, and delete the name whose shards they share."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    runner, release = cluster.running_names()[-1], trio.Event()
    trials, names, succeeded = list[tuple[_Race, int]](), list[TaskQuery](), list[_Race]()
    for verb in ("import", "cp", "mv"):
        rehearsal = await _prepare_race(cluster, verb, verb)
        names += rehearsal.source, rehearsal.name
        for step in _draw_steps(cluster, await _count_steps(cluster, runner, rehearsal.work)):
            trials.append((await _prepare_race(cluster, verb, f"{verb}-{len(trials)}"), step))

    async def run(race: _Race, step: int) -> None:
        with suppress(GossipcacheError):
            stopper = Breakpoint(step, release)
            await cluster.run_on_node(runner, lambda node: stopper.run(race.work(node)))
            succeeded.append(race)

    async with trio.open_nursery() as nursery:
        for race, step in trials:
            nursery.start_soon(run, race, step)
        await trio.sleep(ARRIVAL_S)
        if ctx.nodes > 2 and rng.random() < 0.5:  # Its node cannot answer a sweep either.
            await ctx.faults.inject(Pause(node=runner, for_s=PAUSE_S))
        resumes_at = trio.current_time() + PAUSE_S
        await trio.sleep(RECOVERY_S)
        await _delete(cluster, "n0", (race.source for race, _ in trials))
        await skip_grace_period(ctx)
        await collect_garbage(cluster, "n0")
        await trio.sleep_until(resumes_at)
        release.set()
    await trio.sleep(RECOVERY_S)
    await collect_garbage(cluster, "n0")
    for race, _ in trials:
        await _check_race(cluster, race, is_success=race in succeeded)
    cluster.metrics["commands"], cluster.metrics["successes"] = len(trials), len(succeeded)
    await _delete(cluster, "n0", [*names, *(race.name for race, _ in trials)])
    await check_freed(cluster)


@scenario("spread-paused-sweeps", nodes=2, light=True)
async def spread_paused_sweeps(ctx: ScenarioContext) -> None:
    """Pause a sweep at any step, while an import reuses the shards that it is about to delete."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)

    def sweep(node: SimNode) -> Awaitable[None]:
        return node.services.shard_sweeper.sweep(SWEEP_TIMEOUT_S)

    async def run_trial(cid: str, step: int) -> int:
        race, release = await _prepare_race(cluster, "import", cid), trio.Event()
        stopper, is_success = Breakpoint(step, release), False
        await trio.sleep(FREEING_TIME_S)  # The schedulers' own sweeps end.

        async def start_sweep() -> None:
            await _delete(cluster, "n0", [race.source])
            nursery.start_soon(cluster.run_on_node, "n0", lambda node: stopper.run(sweep(node)))
            await trio.sleep(0.1)

        async with trio.open_nursery() as nursery:
            with suppress(GossipcacheError):
                work = partial(spread, name=race.name, files=race.new, after_plan=start_sweep)
                await cluster.run_on_node("n1", work)
                is_success = True
            release.set()
        await _check_race(cluster, race, is_success=is_success)
        cluster.metrics["successes"] = cluster.metrics.get("successes", 0) + is_success
        await _delete(cluster, "n0", [race.name])
        await check_freed(cluster)
        return stopper.step_count

    for step in range(await run_trial("rehearsal", -1)):
        await run_trial(f"set-{step}", step)


@scenario("spread-import-killed", nodes=4, light=True, limit_s=3 * RESUME_PERIOD_S)
async def spread_import_killed(ctx: ScenarioContext) -> None:
    """Kill any machine during a replace; the old version stays, and the rest resumes or goes."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    importer, other = rng.sample(cluster.running_names(), 2)
    victim = rng.choice([importer, other])
    name, old = TaskQuery("set"), draw_files(cluster, 4)
    new = old | draw_files(cluster, 12, "new")
    await _spread_on(cluster, importer, name, old, copies=2)
    kill_count = count_hidden_entries(cluster) + rng.randrange(1, 2 * len(new) - 2 * len(old))

    async def kill() -> None:
        await cluster.wait_for(
            "some shards", lambda: count_hidden_entries(cluster) >= kill_count, 60.0, 0.001
        )
        await ctx.faults.inject(Kill(node=victim))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(kill)
        with suppress(GossipcacheError, NodeKilled):
            await _spread_on(cluster, importer, name, new)
    await trio.sleep(RECOVERY_S)
    reader = rng.choice(cluster.running_names())
    await collect_garbage(cluster, reader)
    await check_whole(cluster, reader, name, old, new)
    await ctx.faults.inject(Restart(node=victim))
    await cluster.wait_converged(ctx.nodes)
    await trio.sleep(PAUSE_S)
    if rng.random() < 0.5:
        await _spread_on(cluster, importer, name, new)
        await check_whole(cluster, reader, name, new)
    await _delete(cluster, reader, [name])
    await check_freed(cluster)


async def _cancel_import(
    cluster: SimCluster, node: SimNode, name: TaskQuery, delay_s: float = 0.0
) -> None:
    """Start an import, and cancel it `delay_s` after it has stored some of its shards."""
    files = draw_files(cluster, 16)
    stop_count = cluster.streams.get("scenario").randrange(4, len(files) - 4)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(spread, node, name, files)
        await cluster.wait_for(
            "some shards", lambda: count_hidden_entries(cluster) > stop_count, 60.0, 0.001
        )
        await trio.sleep(delay_s)
        nursery.cancel_scope.cancel()


@scenario("spread-import-collected", nodes=2, light=True)
async def spread_import_collected(ctx: ScenarioContext) -> None:
    """Cancel an import at any point of a shard's write; `gc` frees every shard within seconds."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    for trial in range(TRIALS_PER_COMMAND):
        name, delay_s = TaskQuery(f"set-{trial}"), SHARD_WRITE_S * trial / TRIALS_PER_COMMAND
        await cluster.run_on_node(
            "n0", partial(_cancel_import, cluster, name=name, delay_s=delay_s)
        )
        await trio.sleep(ARRIVAL_S)
        await collect_garbage(cluster, "n1")
        await check_freed(cluster)


@scenario("spread-import-abandoned", nodes=2, light=True, limit_s=3 * RESUME_PERIOD_S)
async def spread_import_abandoned(ctx: ScenarioContext) -> None:
    """Cancel an import; its shards stay for the next attempt, and go if there is none."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.run_on_node("n0", partial(_cancel_import, cluster, name=TaskQuery("set")))
    await trio.sleep(RESUME_PERIOD_S / 2)
    if count_hidden_entries(cluster) < 2:
        cluster.report_violation("the shards of an interrupted import have not stayed")
    await check_freed(cluster, RESUME_PERIOD_S / 2 + FREEING_TIME_S)


@scenario("spread-read-outlasts-replaces", nodes=3, light=True)
async def spread_read_outlasts_replaces(ctx: ScenarioContext) -> None:
    """Replace a directory three times during a slow read, which must get all of its version."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    name, first = TaskQuery("set"), draw_files(cluster, 6)
    await _spread_on(cluster, "n0", name, first)

    async def read(node: SimNode) -> None:
        async with node.open_reader(name, prefetch=False) as reader:
            for _ in range(3):
                await _spread_on(cluster, "n0", name, draw_files(cluster, 2))
                await trio.sleep(PAUSE_S)
            version = replace(name, blob_id=reader.signed.blob_id.hex())
            await check_whole(cluster, "n1", version, first)
            await _delete(cluster, "n0", [name])
            await check_freed(cluster)

    await cluster.run_on_node("n1", read)


@scenario("spread-records-lost", nodes=2, light=True)
async def spread_records_lost(ctx: ScenarioContext) -> None:
    """Lose all records while the only holder of a name is off; its shards must wait for it."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    schedulers = cluster.running_names()
    holder = cluster.add_machine(roles=frozenset(["peer"])).name
    await cluster.start_all([holder])
    await cluster.wait_converged(ctx.nodes + 1)
    name, files = TaskQuery("set"), draw_files(cluster, 6)
    await _spread_on(cluster, "n0", name, files, copies=2)
    await cluster.run_on_node(holder, partial(read_files, name=name))
    await trio.sleep(RECOVERY_S)
    for node in schedulers:
        await cluster.run_on_node(
            node, lambda running: running.services.deleter.drop_local_copies([name.task_id])
        )
    services = cluster.node("n0").services
    journal = services.config.home / format_journal_name(services.cluster.cluster_id)
    for node in (holder, *schedulers):
        await cluster.stop(node)
    for node in schedulers:
        cluster.machines[node].disk.remove(journal)
    await cluster.start_all(schedulers)
    await trio.sleep(PAUSE_S)
    await collect_garbage(cluster, "n0")
    await cluster.start_all([holder])
    await trio.sleep(PAUSE_S)
    await collect_garbage(cluster, "n0")
    await check_whole(cluster, "n0", name, files)
    await _delete(cluster, "n0", [name])
    await check_freed(cluster)


@scenario("spread-full-cache-epochs", nodes=3)
async def spread_full_cache_epochs(ctx: ScenarioContext) -> None:
    """Read shuffled epochs file by file, with room for half of what the other machines have.

    In the second epoch, the reader may download only the other half, and two shards. In the third,
    a small gap must not start downloads, which would evict the shards that it has.
    """
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    files = draw_files(cluster, EPOCH_FILES)
    await _spread_on(cluster, "n0", TaskQuery("set"), files)
    services = cluster.node("n1").services
    shard_bytes = sum(map(len, files.values())) // count_hidden_entries(cluster)
    room_bytes = (sum(map(len, files.values())) - services.catalog.used_bytes) // 2
    services.store.quota.limit_bytes = services.catalog.used_bytes + room_bytes

    def count_received_bytes() -> int:
        return sum(map(services.metrics.value, ("piece_received_bytes", "inline_received_bytes")))

    async def read(node: SimNode, path: str) -> None:
        async with node.open_reader(TaskQuery(f"set/{path}")) as reader:
            if await reader.read(0, reader.size) != files[path]:
                cluster.report_violation(f"{path} has wrong bytes")

    async def run_epoch(node: SimNode) -> None:
        for paths in batched(rng.sample(list(files), len(files)), LOADER_WORKERS, strict=True):
            await for_each_concurrent(paths, partial(read, node))
            await trio.sleep(DOWNLOAD_LINGER_S + 1)  # No download protects a shard any more.

    for epoch in range(2):
        before_bytes = count_received_bytes()
        await cluster.run_on_node("n1", run_epoch)
        moved_bytes = count_received_bytes() - before_bytes
        if epoch and moved_bytes > room_bytes + 2 * shard_bytes:
            cluster.report_violation(f"epoch {epoch} has moved {moved_bytes} bytes")
    services.store.quota.limit_bytes = services.catalog.used_bytes + shard_bytes // 2
    before_bytes = services.metrics.value("piece_received_bytes")
    await cluster.run_on_node("n1", run_epoch)
    if services.metrics.value("piece_received_bytes") != before_bytes:
        cluster.report_violation("an evicted shard has returned to a gap that is too small for it")
    await _delete(cluster, "n0", [TaskQuery("set")])
    await check_freed(cluster)
