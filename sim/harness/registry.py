"""The scenarios by name, what a run of one reports, and how one is run.

`sim.harness.scenario` builds the world in which a scenario plays.
"""

from __future__ import annotations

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

DEFAULT_LIMIT_S = 900.0


@dataclass(slots=True)
class RunReport:
    """A run: the last line of `--json`. Fields are only ever added."""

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
"""The faults of a run in the order in which the scenario asks for them. One that is None, and
all that the scenario asks for beyond the last, are left out."""


@dataclass(frozen=True, slots=True)
class StopCondition:
    """Where a run that is only played for one violation may end."""

    on_violation: Callable[[str], bool] = lambda violation: False
    """Told each violation, without its instant; the run ends when this is true."""
    after_s: float = math.inf
    """Virtual seconds after which it ends in any case, as at the scenario's own limit."""


RUN_TO_COMPLETION = StopCondition()
"""Not cut short."""


@dataclass(slots=True)
class RunContext:
    """One run to be driven: its report to fill, where to log events, the faults to play instead
    of the scenario's own (None: as the scenario says), and where to stop."""

    report: RunReport
    log: TextIO | None = None
    plan: FaultPlan | None = None
    stop: StopCondition = RUN_TO_COMPLETION
    event_log: EventLog | None = None
    """Told what happens, if a report is made of the run."""


@dataclass(frozen=True, slots=True)
class Scenario:
    """A story with a name."""

    name: str
    summary: str
    nodes: int
    execute: Callable[[RunContext], None]
    """Plays the story and fills the report in."""
    topic: str = ""
    """What the scenarios of its module have in common."""


_log = logging.getLogger(__name__)
SCENARIOS: dict[str, Scenario] = {}


def register(
    name: str, nodes: int, docstring: str | None, execute: Callable[[RunContext], None]
) -> Scenario:
    """Adds a scenario. The first line of its `story` is the summary. Call this from the decorator
    of its function. Raises `ValueError` if there is one of that name."""
    if name in SCENARIOS:
        raise ValueError(f"two scenarios are called {name!r}")
    summary = (docstring or "").strip().splitlines()[0]
    module = sys._getframe(2).f_globals  # where the decorator is used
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
    """Runs a scenario from a seed; with a `plan` on its faults instead of the scenario's own.

    An exception that ends the run is one more violation; its traceback is logged. Raises
    `UsageError` if the plan has faults that the driver does not know.
    """
    report = RunReport(scenario.name, seed, nodes or scenario.nodes)
    started = time.perf_counter()
    try:
        scenario.execute(RunContext(report, log, plan, stop, event_log))
    except UsageError:
        raise
    except Exception as error:
        _log.exception("the run of %s from seed %d broke off", scenario.name, seed)
        report.violations.append(f"the run broke off: {format_error(error)}")
    finally:
        gc.collect()  # a dead cluster is full of cycles, and slows down all that runs after it
    report.wall_s = round(time.perf_counter() - started, 3)
    return report
