"""Fail each call of a cell in turn, and compare the result with that of a healthy disk.

Whichever call fails:

- Each file and each entry is as it was before, or as the healthy run leaves it.
- After exit 0, all of them are as the healthy run leaves them.
- The command ends, without a traceback, and its error names the cause.
- On a healthy disk, the same command then finishes the job, and a crash of the node keeps that.

Threads may swap their calls from one run to the next, so a position need not always name the same
call. The rules hold for every order.
"""

import itertools
import re
import shutil
import time
from dataclasses import dataclass
from pathlib import Path

from tests.failing_calls.processes import Outcome, SupervisedNode
from tests.failing_calls.rows import Row
from tests.failing_calls.trial import RECOVERY_LIMIT_S, RETRY_INTERVAL_S, Cell, State, Trial


@dataclass(frozen=True)
class HealthyRun:
    """What a row does without a fault."""

    before: State
    after: State
    outcome: Outcome
    repeated_exit_code: int
    """What the command returns once its job is done. `delete`, for one, then fails."""


def sweep_cell(cell: Cell, directory: Path, shared_node: SupervisedNode) -> int:
    """Fail each call in turn until the command ends before it, and return the number of faults.

    Raises `AssertionError` at the first broken rule, and keeps that trial's directory. Errors that
    only hide their cause are reported at the end, so that they cannot mask a loss.
    """
    trial = Trial(cell, None, directory / "healthy", shared_node)
    with trial.set_up():
        healthy = _run_healthy(cell.row, trial)
    hidden_causes = []
    for position in itertools.count(1):
        trial = Trial(cell, position, directory / str(position), shared_node)
        try:
            with trial.set_up():
                outcome = _run_faulty(cell.row, trial, healthy)
        except AssertionError as error:
            error.add_note(f"call {position} had failed: {trial.disk.first_failure}")
            raise
        shutil.rmtree(directory / str(position))
        if trial.disk.first_failure is None:
            break
        if _is_cause_hidden(cell, outcome, healthy):
            hidden_causes.append(f"call {position}, {trial.disk.first_failure}: {outcome.output}")
    assert not hidden_causes, "the error hides the cause:\n" + "".join(hidden_causes)
    return position - 1


def _run_healthy(row: Row, trial: Trial) -> HealthyRun:
    before = trial.read_state()
    outcome = trial.run_with_fault()
    assert trial.disk.is_used, "no call reaches the disk, so the cell tests nothing"
    assert (outcome.exit_code != 0) == row.is_refused, outcome.output
    trial.ensure_node_running()
    after = trial.read_state()
    if row.is_refused:
        _check_equal(after, before, "a refused command has changed")
    return HealthyRun(before, after, outcome, trial.run(row.command).exit_code)


def _run_faulty(row: Row, trial: Trial, healthy: HealthyRun) -> Outcome:
    outcome = trial.run_with_fault()
    try:
        _check_aftermath(row, trial, healthy, outcome)
    except AssertionError as error:
        error.add_note(f"the command had exited with {outcome.exit_code}: {outcome.output}")
        raise
    return outcome


def _check_aftermath(row: Row, trial: Trial, healthy: HealthyRun, outcome: Outcome) -> None:
    trial.ensure_node_running()
    state = trial.read_state()
    _check_nothing_lost(state, healthy)
    if outcome.exit_code == 0:
        assert not row.is_refused, "false success: the command must be refused"
        _check_equal(state, healthy.after, "false success: it is wrong about")
    _check_no_bug(outcome)

    if row.follow_up is not None:
        _check_no_bug(trial.run(row.follow_up))
        _check_nothing_lost(trial.read_state(), healthy)

    _repeat_command(row, trial, healthy)
    if trial.is_node_faulty:
        trial.restart_node()
    _check_equal(trial.read_state(), healthy.after, "the second run has left wrong")


def _repeat_command(row: Row, trial: Trial, healthy: HealthyRun) -> None:
    """Run the command on a healthy disk. Only a node whose disk has failed gets time to recover."""
    deadline = time.monotonic() + (RECOVERY_LIMIT_S if trial.is_node_faulty else 0.0)
    while True:
        outcome = trial.run(row.command)
        _check_no_bug(outcome)
        if outcome.exit_code in (healthy.outcome.exit_code, healthy.repeated_exit_code):
            return
        assert time.monotonic() < deadline, (
            f"the second run exits with {outcome.exit_code}: {outcome.output}"
        )
        time.sleep(RETRY_INTERVAL_S)


def _check_nothing_lost(state: State, healthy: HealthyRun) -> None:
    lost = _list_differences(state, healthy.before) & _list_differences(state, healthy.after)
    assert not lost, f"lost or damaged: {', '.join(sorted(lost))}"


def _check_equal(state: State, expected: State, complaint: str) -> None:
    differences = _list_differences(state, expected)
    assert not differences, f"{complaint} {', '.join(sorted(differences))}"


def _check_no_bug(outcome: Outcome) -> None:
    assert not re.search("Traceback|this is a bug", outcome.output), f"a bug: {outcome.output}"


def _list_differences(one: State, other: State) -> set[str]:
    return {name for name in one.keys() | other.keys() if one.get(name) != other.get(name)}


def _is_cause_hidden(cell: Cell, outcome: Outcome, healthy: HealthyRun) -> bool:
    """Return whether the command has failed with neither the fault nor its usual refusal."""
    if outcome.exit_code == 0 or re.search(cell.fault.cause_pattern, outcome.output):
        return False
    if not cell.row.is_refused:
        return True
    return _identify_error(outcome) != _identify_error(healthy.outcome)


def _identify_error(outcome: Outcome) -> tuple[int, list[str]]:
    """Return the exit code and the hints. The message itself may list other files each time."""
    return outcome.exit_code, re.findall("^hint: .*", outcome.output, re.MULTILINE)
