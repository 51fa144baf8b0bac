"""Pause a command or a node between any two steps, for longer than every timer.

Many commands run at once, and each stops at another of its steps, so one pause tries them all.
Meanwhile, the running nodes evict and sweep whatever they may. A command may fail, but its content
must survive.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio

from gossipcache.errors import GossipcacheError
from gossipcache.node.references.reconciler import PENDING_TTL_S
from gossipcache.requests import CopyRequest, ImportRequest, TaskQuery
from gossipcache.system.filesystem import BytesFile
from sim.cluster.client import SimNode
from sim.cluster.cluster import SimCluster
from sim.faults import Pause
from sim.harness.scenario import ScenarioContext, scenario
from sim.scenarios.helpers.breakpoints import Breakpoint
from sim.scenarios.helpers.images import check_members_exist, push_image, skip_grace_period

FILE_BYTES = 100
ARRIVAL_S = 1.0
"""By then, every command has reached its breakpoint."""
MAX_HEAD_START_S = 0.02
"""How long the commands may run again before a node is paused, to catch it inside a request."""
EXPIRY_S = PENDING_TTL_S + 5.0
PAUSE_S = EXPIRY_S + 25.0
RECOVERY_S = 20.0

Work = Callable[[SimNode], Awaitable[object]]


@dataclass(frozen=True)
class _Command:
    """A command that is ready to run."""

    node: str
    work: Work
    name: str
    """What it writes or drains."""


@dataclass(frozen=True)
class _Trial(_Command):
    """A write, and what must be stored after it."""

    content: bytes
    """What `name` must have after a success."""
    fallbacks: Sequence[str]
    """The names of which one must be readable after a failure."""


@dataclass(frozen=True)
class _Writes:
    """Prepares the writes, which `runner` runs on content that it does not have."""

    cluster: SimCluster
    runner: str
    holder: str
    """Has the content that a command publishes."""
    rival: str
    """Has the content that a command replaces."""

    async def _import(self, node: str, cid: str, copies: int = 1) -> bytes:
        content = self._draw_content()
        await self.cluster.import_content(
            node, cid, 0, content=content, replace=True, copies=copies
        )
        return content

    def _draw_content(self) -> bytes:
        return self.cluster.streams.get("scenario").randbytes(FILE_BYTES)

    def _build_copy(self, source: str, cid: str, *, move: bool) -> Work:
        self.cluster.oracle.begin_write((cid, ""), (source, ""))
        if move:
            self.cluster.oracle.begin_delete((source, ""))
        request = CopyRequest(TaskQuery(source), cid, replace=True, move=move)
        return lambda node: node.copy(request)

    async def prepare_import(self, cid: str) -> _Trial:
        await self._import(self.rival, cid, copies=2)
        content = self._draw_content()
        self.cluster.oracle.begin_import((cid, ""), content)
        request = ImportRequest(None, cid, replace=True)
        file = BytesFile(content)
        return _Trial(
            self.runner, lambda node: node.import_file(request, file), cid, content, [cid]
        )

    async def prepare_copy(self, cid: str) -> _Trial:
        source = f"{cid}-source"
        content = await self._import(self.holder, source)
        work = self._build_copy(source, cid, move=False)
        return _Trial(self.runner, work, cid, content, [source])

    async def prepare_move(self, cid: str) -> _Trial:
        source = f"{cid}-source"
        content = await self._import(self.holder, source)
        work = self._build_copy(source, cid, move=True)
        return _Trial(self.runner, work, cid, content, [source, cid])

    async def prepare_rollback(self, cid: str) -> _Trial:
        content = await self._import(self.holder, cid)
        await self._import(self.rival, cid)
        self.cluster.oracle.begin_write((cid, ""))
        return _Trial(self.runner, lambda node: node.rollback(TaskQuery(cid)), cid, content, [cid])


@scenario("paused-writes", nodes=3, light=True, limit_s=3000.0)
async def paused_writes(ctx: ScenarioContext) -> None:
    """Pause each participant of import, cp, mv and rollback at each step; nothing may be lost."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    names = cluster.running_names()
    writes = _Writes(cluster, runner=names[0], holder=names[1], rival=names[2 % len(names)])
    preparations = {
        "import": writes.prepare_import,
        "cp": writes.prepare_copy,
        "mv": writes.prepare_move,
        "rollback": writes.prepare_rollback,
    }
    step_counts = {
        verb: await _count_steps(cluster, await prepare(verb))
        for verb, prepare in preparations.items()
    }
    for turn, paused in enumerate([[], *([name] for name in names[:3])]):
        trials = [
            (await prepare(f"{verb}-{turn}-{step}"), step)
            for verb, prepare in preparations.items()
            for step in range(step_counts[verb])
        ]
        succeeded = await _run_with_pause(ctx, trials, paused)
        for trial, _ in trials:
            await _check_survival(cluster, trial, is_success=trial in succeeded)


@scenario("paused-pushes", nodes=2, light=True)
async def paused_pushes(ctx: ScenarioContext) -> None:
    """Pause the push of an image at each step; one that succeeds must have all its layers."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)

    def prepare(cid: str) -> _Command:
        layers = [rng.randbytes(FILE_BYTES)]
        return _Command("n0", partial(push_image, cluster, cid=cid, members=layers), cid)

    step_count = await _count_steps(cluster, prepare("image"))
    pushes = [(prepare(f"image-{step}"), step) for step in range(step_count)]
    for push in await _run_with_pause(ctx, pushes, []):
        check_members_exist(cluster, push.name)


@scenario("paused-drains", nodes=2, light=True)
async def paused_drains(ctx: ScenarioContext) -> None:
    """Pause a drain at each step, or the node that takes its files; none may leave with it."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    imported: list[str] = []

    async def import_on(name: str, cid: str) -> None:
        with suppress(GossipcacheError):
            await cluster.import_content(name, cid, FILE_BYTES)
            imported.append(cid)

    async def prepare(count: int) -> list[_Command]:
        names = [cluster.add_machine(roles=frozenset(["peer"])).name for _ in range(count)]
        await cluster.start_all(names)
        await cluster.wait_converged(len(cluster.running_names()))
        for name in names:
            await import_on(name, f"early-{name}")
        return [_Command(name, lambda node: node.drain(), name) for name in names]

    async def import_late(name: str) -> None:
        await trio.sleep(ARRIVAL_S)
        await import_on(name, f"late-{name}")

    [rehearsal] = await prepare(1)
    step_count = await _count_steps(cluster, rehearsal)
    await cluster.stop(rehearsal.node)
    for participant in ("command", "drained node", "receiver"):
        drains = await prepare(step_count)
        leaving = [drain.node for drain in drains]
        paused = {"command": [], "drained node": leaving, "receiver": ["n0"]}[participant]
        async with trio.open_nursery() as nursery:
            for name in leaving:
                nursery.start_soon(import_late, name)
            stops = [(drain, step) for step, drain in enumerate(drains)]
            drained = await _run_with_pause(ctx, stops, paused)
        for drain in drained:
            await cluster.stop(drain.node)
        for cid in imported:
            if _find_stored(cluster, cid) is None:
                cluster.report_violation(f"{cid!r} has left with a drained node")


async def _count_steps(cluster: SimCluster, command: _Command) -> int:
    counter = Breakpoint(-1, trio.Event())
    await cluster.run_on_node(command.node, lambda node: counter.run(command.work(node)))
    cluster.metrics["steps"] = cluster.metrics.get("steps", 0) + counter.step_count
    return counter.step_count


async def _run_with_pause(
    ctx: ScenarioContext, trials: Sequence[tuple[_Command, int]], paused: Sequence[str]
) -> list[_Command]:
    """Stop each command at its step, and pause the nodes `paused`, or else only the commands.

    Returns the commands that have succeeded.
    """
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    release = trio.Event()
    succeeded = []

    async def run(trial: _Command, step: int) -> None:
        with suppress(GossipcacheError):
            stopper = Breakpoint(step, release)
            await cluster.run_on_node(trial.node, lambda node: stopper.run(trial.work(node)))
            succeeded.append(trial)

    async with trio.open_nursery() as nursery:
        for trial, step in trials:
            nursery.start_soon(run, trial, step)
        await trio.sleep(ARRIVAL_S)
        has_head_start = rng.random() < 0.5
        for name in paused:
            if has_head_start:
                release.set()
                await trio.sleep(rng.uniform(0.0, MAX_HEAD_START_S / len(paused)))
            await ctx.faults.inject(Pause(node=name, for_s=PAUSE_S))
        if paused:
            release.set()
        resumes_at = trio.current_time() + PAUSE_S
        await trio.sleep(EXPIRY_S)
        await skip_grace_period(ctx)
        await _collect_garbage(cluster, paused)
        release.set()
    await trio.sleep_until(max(resumes_at, trio.current_time()) + RECOVERY_S)
    await _collect_garbage(cluster, [])
    cluster.metrics["commands"] = cluster.metrics.get("commands", 0) + len(trials)
    cluster.metrics["successes"] = cluster.metrics.get("successes", 0) + len(succeeded)
    return succeeded


async def _collect_garbage(cluster: SimCluster, paused: Sequence[str]) -> None:
    """Run `gc --all` on the nodes that are not paused."""

    async def collect(node: SimNode) -> None:
        with suppress(GossipcacheError):
            await node.services.sweeper.sweep_and_collect_garbage(evict_all=True)

    async with trio.open_nursery() as nursery:
        for name in cluster.running_names():
            if name not in paused:
                nursery.start_soon(cluster.run_on_node, name, collect)


async def _check_survival(cluster: SimCluster, trial: _Trial, *, is_success: bool) -> None:
    if is_success:
        if _find_stored(cluster, trial.name) != trial.content:
            cluster.report_violation(f"{trial.name!r} was written, but has no copy")
    elif not any(_find_stored(cluster, cid) for cid in trial.fallbacks):
        cluster.report_violation(f"a failed write has left {trial.name!r} without a copy")


def _find_stored(cluster: SimCluster, cid: str) -> bytes | None:
    """Return the current content of a name, if a running node has a copy of it under that name."""
    record = cluster.find_newest_record(cid)
    if record is None or record.manifest is None or not cluster.list_holders(record.manifest):
        return None
    contents = cluster.oracle.model.histories[cid, ""].collect_contents()
    return contents[record.manifest.manifest.digest]
