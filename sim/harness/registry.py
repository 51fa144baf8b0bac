"""Register scenarios, run them and collect their results.

See `sim.harness.scenario` for how the cluster of a run is built.
"""

import gc
import logging
import math
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, TextIO

from gossipcache.errors import UsageError
from sim.cluster.error_log import format_error
from sim.cluster.event_log import EventLog
from sim.faults import AnyFault

DEFAULT_TIME_LIMIT_S = 900.0


@dataclass(slots=True)
class RunReport:
    """The result of a run, as printed by `--json`. Existing fields must stay compatible."""

    scenario: str
    seed: int
    nodes: int
    digest: str = ""
    events: int = 0
    virtual_s: float = 0.0
    wall_s: float = 0.0
    violations: list[str] = field(default_factory=list)
    faults: dict[str, dict[str, int]] = field(default_factory=dict)
    vacuous: bool = False
    metrics: dict[str, float] = field(default_factory=dict)
    schedule: list[Any] = field(default_factory=list)


FaultPlan = Sequence[AnyFault | None]
"""Faults to substitute, by position, for those that the scenario injects.

Injections that map to None or lie past the end of the plan are skipped.
"""


@dataclass(frozen=True, slots=True)
class StopCondition:
    """Criteria for ending a run early, used when reproducing a specific violation."""

    on_violation: Callable[[str], bool] = lambda violation: False
    """Called with each violation message, without its timestamp. Return True to end the run."""
    after_s: float = math.inf
    """A virtual time limit that applies in addition to the scenario's own."""


RUN_TO_COMPLETION = StopCondition()


@dataclass(slots=True)
class RunContext:
    """The inputs and the report of a single simulation run.

    `plan`, if given, replaces the scenario's own faults. `log` receives the trace.
    """

    report: RunReport
    log: TextIO | None = None
    plan: FaultPlan | None = None
    stop: StopCondition = RUN_TO_COMPLETION
    event_log: EventLog | None = None
    """Collects events for the HTML report, if one was requested."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """A named simulation test."""

    name: str
    summary: str
    nodes: int
    execute: Callable[[RunContext], None]
    """Runs the scenario and fills in the report."""
    topic: str = ""
    """The first sentence of the defining module's docstring."""


_log = logging.getLogger(__name__)
SCENARIOS: dict[str, Scenario] = {}


def register_scenario(
    name: str, nodes: int, docstring: str | None, execute: Callable[[RunContext], None]
) -> Scenario:
    """Register a scenario, using the first line of `docstring` as its summary.

    Must be called directly from the decorator, because the topic is read from the caller's stack
    frame. Raises `ValueError` if the name is already registered.
    """
    if name in SCENARIOS:
        raise ValueError(f"duplicate scenario name: {name!r}")
    summary = (docstring or "").strip().splitlines()[0]
    module = sys._getframe(2).f_globals  # The module that applies the decorator.
    topic = " ".join((module["__doc__"] or "").split()).partition(". ")[0].removesuffix(".")
    SCENARIOS[name] = Scenario(name, summary, nodes, execute, topic)
    return SCENARIOS[name]


def run_scenario(
    scenario: Scenario,
    seed: int,
    nodes: int | None = None,
    log: TextIO | None = None,
    plan: FaultPlan | None = None,
    stop: StopCondition = RUN_TO_COMPLETION,
    event_log: EventLog | None = None,
) -> RunReport:
    """Run a scenario with the given seed, substituting the faults in `plan` if given.

    An unexpected exception is logged and reported as a violation. Raises `UsageError` if the plan
    contains an unsupported fault.
    """
    report = RunReport(scenario.name, seed, nodes or scenario.nodes)
    started = time.perf_counter()
    try:
        scenario.execute(RunContext(report, log, plan, stop, event_log))
    except UsageError:
        raise
    except Exception as error:
        _log.exception("scenario %s crashed with seed %d", scenario.name, seed)
        report.violations.append(f"run crashed: {format_error(error)}")
    finally:
        gc.collect()  # Leftover reference cycles would slow down later runs.
    report.wall_s = round(time.perf_counter() - started, 3)
    return report
