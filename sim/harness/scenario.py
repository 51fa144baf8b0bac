"""Scenarios of whole nodes: the production code on Trio and virtual time."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import msgspec
import trio

from gossipcache.errors import GossipcacheError
from sim.cluster.cluster import World
from sim.cluster.error_log import errors_reported, told
from sim.cluster.invariants import final_checks
from sim.cluster.invariants.monitor import watch
from sim.cluster.machine import NodeKilled
from sim.cluster.security import signatures_checked_once
from sim.faults import AnyFault
from sim.faults.injection.injector import Injector
from sim.harness.registry import DEFAULT_LIMIT_S, Cut, Drive, Report, register
from sim.kernel import engine
from sim.kernel.clock import SimClock
from sim.kernel.entropy import Streams
from sim.kernel.leak_guard import LeakGuard
from sim.kernel.trace import Trace
from sim.network.fabric import LinkProfile


@dataclass(frozen=True, slots=True)
class Stage:
    """What a scenario plays on: the world, its faults, and the number of nodes asked for."""

    world: World
    faults: Injector
    nodes: int


Body = Callable[[Stage], Awaitable[None]]


def scenario(
    name: str,
    *,
    nodes: int = 5,
    limit_s: float = DEFAULT_LIMIT_S,
    light: bool = False,
    members_only: bool = False,
    profile: LinkProfile | None = None,
) -> Callable[[Body], Body]:
    """Registers the function below it; its docstring's first line is the summary. A run is cut
    off after `limit_s` virtual seconds. `light` and `members_only`: see `Machines`. `profile`:
    what links are like."""

    def drive(asked: Drive, body: Body) -> None:
        play(body, asked, limit_s, light=light, members_only=members_only, profile=profile)

    def wrapped(body: Body) -> Body:
        register(name, nodes, body.__doc__, partial(drive, body=body))
        return body

    return wrapped


def play(
    body: Body,
    drive: Drive,
    limit_s: float = DEFAULT_LIMIT_S,
    *,
    light: bool = False,
    members_only: bool = False,
    profile: LinkProfile | None = None,
) -> None:
    """Plays `body` in a world of its own and fills in the report."""
    report, guard = drive.report, LeakGuard()

    async def main(clock: SimClock, streams: Streams) -> None:
        trace = Trace(clock, drive.log)
        async with trio.open_nursery() as nursery:
            world = World(
                clock,
                streams,
                trace,
                nursery,
                profile,
                drive.chronicle,
                light=light,
                members_only=members_only,
            )
            injector = Injector(world, drive.plan)
            guard.on_leak = world.report
            try:
                with errors_reported(world.report):
                    await _play(body, Stage(world, injector, report.nodes), drive.cut)
            finally:
                _fill(report, world, injector, trace)

    limit_s = min(limit_s, drive.cut.after_s)
    try:
        # Only so many rings need it. Else each node makes its own, so that they are compared.
        with signatures_checked_once():
            engine.run(main, seed=report.seed, limit_s=limit_s, guard=guard)
    except engine.WorldStopped as stopped:
        report.violations.append(str(stopped))


async def _play(body: Body, stage: Stage, cut: Cut) -> None:
    try:
        async with trio.open_nursery() as nursery:

            def look(violation: str) -> None:
                if cut.at(violation):
                    nursery.cancel_scope.cancel()

            stage.world.on_wrong = look
            nursery.start_soon(watch, stage.world)
            await body(stage)
            await final_checks.at_the_end(stage.world)
            nursery.cancel_scope.cancel()
    except* (AssertionError, GossipcacheError, NodeKilled) as stopped:
        stage.world.report(f"the scenario stopped: {told(stopped)}")


def _fill(report: Report, world: World, injector: Injector, trace: Trace) -> None:
    counts = injector.counts()
    report.virtual_s = round(world.clock.now, 6)
    report.events = trace.events
    report.digest = world.end()
    report.violations += [str(each) for each in world.wrong]
    report.faults = {kind: asdict(count) for kind, count in counts.items()}
    report.vacuous = any(count.bit < count.armed for count in counts.values())
    report.metrics = dict(sorted(world.metrics.items()))
    report.schedule = _plain(injector.schedule())


def _plain(schedule: list[AnyFault | None]) -> list[Any]:
    plain: list[Any] = msgspec.to_builtins(schedule)
    return plain
