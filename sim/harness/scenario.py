"""Define the `scenario` decorator, which sets up a cluster and checks each run."""

from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import msgspec
import trio

from gossipcache.errors import GossipcacheError
from sim.cluster.cluster import SimCluster
from sim.cluster.error_log import format_error, report_logged_errors
from sim.cluster.invariants import final_checks
from sim.cluster.invariants.monitor import monitor_invariants
from sim.cluster.invariants.swarms import monitor_swarms
from sim.cluster.machine import NodeKilled
from sim.cluster.security import cache_signature_checks
from sim.faults import AnyFault
from sim.faults.injection.injector import FaultInjector
from sim.harness.registry import (
    DEFAULT_TIME_LIMIT_S,
    RunContext,
    RunReport,
    StopCondition,
    register_scenario,
)
from sim.kernel import engine
from sim.kernel.clock import SimClock
from sim.kernel.entropy import RandomStreams
from sim.kernel.leak_guard import LeakGuard
from sim.kernel.trace import Trace
from sim.network.fabric import LinkProfile


@dataclass(frozen=True, slots=True)
class ScenarioContext:
    """The cluster, fault injector and requested node count passed to a scenario."""

    cluster: SimCluster
    faults: FaultInjector
    nodes: int


ScenarioBody = Callable[[ScenarioContext], Awaitable[None]]


def scenario(
    name: str,
    *,
    nodes: int = 5,
    limit_s: float = DEFAULT_TIME_LIMIT_S,
    light: bool = False,
    members_only: bool = False,
    profile: LinkProfile | None = None,
) -> Callable[[ScenarioBody], ScenarioBody]:
    """Register the decorated function as a scenario.

    Args:
        name: The name used on the command line.
        nodes: The default cluster size.
        limit_s: Virtual seconds after which the run is aborted.
        light: Use the light transport; see `Fleet`.
        members_only: Run only the membership protocol; see `Fleet`.
        profile: Baseline latency and bandwidth of all links.
    """

    def execute(run: RunContext, body: ScenarioBody) -> None:
        run_scenario_body(
            body, run, limit_s, light=light, members_only=members_only, profile=profile
        )

    def decorate(body: ScenarioBody) -> ScenarioBody:
        register_scenario(name, nodes, body.__doc__, partial(execute, body=body))
        return body

    return decorate


def run_scenario_body(
    body: ScenarioBody,
    run: RunContext,
    limit_s: float = DEFAULT_TIME_LIMIT_S,
    *,
    light: bool = False,
    members_only: bool = False,
    profile: LinkProfile | None = None,
) -> None:
    """Run `body` in a fresh simulation and fill in `run.report`."""
    report, guard = run.report, LeakGuard()

    async def main(clock: SimClock, streams: RandomStreams) -> None:
        trace = Trace(clock, run.log)
        async with trio.open_nursery() as nursery:
            cluster = SimCluster(
                clock,
                streams,
                trace,
                nursery,
                profile,
                run.event_log,
                light=light,
                members_only=members_only,
            )
            injector = FaultInjector(cluster, run.plan)
            guard.on_leak = cluster.report_violation
            try:
                with report_logged_errors(cluster.report_violation):
                    await _run_and_check(
                        body, ScenarioContext(cluster, injector, report.nodes), run.stop
                    )
            finally:
                _fill_report(report, cluster, injector, trace)

    limit_s = min(limit_s, run.stop.after_s)
    try:
        with cache_signature_checks():
            engine.run(main, seed=report.seed, limit_s=limit_s, guard=guard)
    except engine.SimulationAborted as stopped:
        report.violations.append(str(stopped))


async def _run_and_check(body: ScenarioBody, ctx: ScenarioContext, stop: StopCondition) -> None:
    try:
        async with trio.open_nursery() as nursery:

            def on_violation(violation: str) -> None:
                if stop.on_violation(violation):
                    nursery.cancel_scope.cancel()

            ctx.cluster.on_violation = on_violation
            nursery.start_soon(monitor_invariants, ctx.cluster)
            if not ctx.cluster.members_only:
                nursery.start_soon(monitor_swarms, ctx.cluster, ctx.faults.has_active_fault)
            await body(ctx)
            await final_checks.check_final_state(ctx.cluster)
            nursery.cancel_scope.cancel()
    except* (AssertionError, GossipcacheError, NodeKilled) as stopped:
        ctx.cluster.report_violation(f"scenario aborted: {format_error(stopped)}")


def _fill_report(
    report: RunReport, cluster: SimCluster, injector: FaultInjector, trace: Trace
) -> None:
    counts = injector.count_by_kind()
    report.virtual_s = round(cluster.clock.now, 6)
    report.events = trace.events
    report.digest = cluster.shutdown()
    report.violations += [str(violation) for violation in cluster.violations]
    report.faults = {kind: asdict(count) for kind, count in counts.items()}
    report.vacuous = any(count.bit < count.armed for count in counts.values())
    report.metrics = dict(sorted(cluster.metrics.items()))
    report.schedule = _serialize_schedule(injector.recorded_schedule())


def _serialize_schedule(schedule: list[AnyFault | None]) -> list[Any]:
    plain: list[Any] = msgspec.to_builtins(schedule)
    return plain
