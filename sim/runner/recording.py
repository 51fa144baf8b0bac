"""Save runs as JSON files that can be replayed or edited.

Example:

    {"version": 1, "scenario": "owner-death", "seed": 7, "nodes": 5, "digest": "…",
     "violations": ["…"], "faults": [{"kind": "kill", "at_s": 0.54, "node": "n1"}]}

Faults are listed in the order in which the scenario injects them. Each one can be modified,
rescheduled or skipped. A fault fires at `at_s` or when the scenario injects it, whichever is later.
`null` entries and injections past the end of the list are skipped. If `faults` is absent, the
scenario uses its own.
"""

from pathlib import Path
from typing import Annotated, Literal

import msgspec

from gossipcache.errors import UsageError
from sim.cluster.event_log import EventLog
from sim.faults import AnyFault
from sim.harness.registry import RunReport, run_scenario
from sim.runner.discovery import find_scenario

DEFAULT_FAILURES_DIR = "sim-failures"


class Recording(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The inputs needed to reproduce a run, along with its outcome."""

    version: Literal[1] = 1
    scenario: str
    seed: int
    nodes: Annotated[int, msgspec.Meta(ge=3, le=10_000)]
    digest: str = ""
    violations: list[str] = []
    faults: list[AnyFault | None] | None = None


def save_recording(report: RunReport, directory: Path) -> Path:
    """Save a run in `directory` and return the path of the recording."""
    recording = Recording(
        scenario=report.scenario,
        seed=report.seed,
        nodes=report.nodes,
        digest=report.digest,
        violations=report.violations,
        faults=msgspec.convert(report.schedule, list[AnyFault | None]),
    )
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{report.scenario}-{report.nodes}-nodes-seed-{report.seed}.json"
    write_recording(recording, path)
    return path


def write_recording(recording: Recording, path: Path) -> None:
    """Write a recording to `path` as indented JSON."""
    path.write_bytes(msgspec.json.format(msgspec.json.encode(recording), indent=2) + b"\n")


def read_recording(path: Path) -> Recording:
    """Load a recording. Raises `UsageError` if the file is unreadable or invalid."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=Recording)
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}", "check the path") from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise UsageError(
            f"invalid recording {path}: {error}", "see docs/how-to/simulator.md for the format"
        ) from error


def replay(recording: Recording, event_log: EventLog | None = None) -> RunReport:
    """Rerun a scenario with the recorded seed and faults."""
    return run_scenario(
        find_scenario(recording.scenario),
        recording.seed,
        recording.nodes,
        plan=recording.faults,
        event_log=event_log,
    )


def format_replay_command(path: Path) -> str:
    """Return the shell command that replays a recording."""
    return f"python -m sim replay {path}"


def format_shrink_command(path: Path) -> str:
    """Return the shell command that minimizes a recording."""
    return f"python -m sim shrink {path}"


def format_report_command(path: Path) -> str:
    """Return the shell command that renders a recording as HTML."""
    return f"python -m sim report {path}"
