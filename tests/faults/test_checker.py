"""Tests for the history checker, using hand-written valid and invalid histories."""

from pathlib import Path
from typing import Any, get_args

import pytest

from gossipcache.model.warnings import NO_QUORUM_WARNING
from tests.faults.checker import MAX_LOG_BYTES, MIN_SUCCESSES, check_coverage, check_history
from tests.faults.content import identify_path, write_content
from tests.faults.history import CORRUPT, Fault, History, Operation, OperationKind, ResourceSample
from tests.faults.summary import format_summary


def op(
    kind: OperationKind,
    start_s: float,
    end_s: float | None,
    value: str | None = None,
    outcome: str = "ok",
    **fields: Any,
) -> Operation:
    name, node = fields.pop("name", "name"), fields.pop("node", "n0")
    return Operation(kind, name, node, start_s, end_s, outcome, value, **fields)


def find_violations(history: History) -> list[str]:
    return [v.kind for v in check_history(history) if v.kind != "too-few-successes"]


WRITE_A = op("replace", 0, 1, "a", copies=2, digest="digest-a")
WRITE_B = op("replace", 2, 3, "b", copies=2)
FAILED_B = op("replace", 2, 3, "b", "timeout")
PROVISIONAL_B = op("replace", 2, 3, "b", digest="digest-b", warnings=(NO_QUORUM_WARNING,))
DELETE = op("delete", 2, 3)

# Each of these histories follows WRITE_A.
INVALID_HISTORIES = {
    "corrupt": ("wrong-bytes", [op("get", 2, 3, CORRUPT)]),
    "never-written": ("wrong-bytes", [op("export-local", 2, 3, "z")]),
    "written-later": ("wrong-bytes", [op("export", 1.1, 1.2, "b"), WRITE_B]),
    "not-requested-digest": (
        "wrong-bytes",
        [WRITE_B, op("export-digest", 2, 4, "b", expected="a")],
    ),
    "not-reported-digest": ("wrong-bytes", [op("export", 2, 3, "a", digest="digest-b")]),
    "after-replace": ("rewound", [WRITE_B, op("get", 4, 5, "a"), op("get", 6, 7, "b")]),
    "after-delete": ("undeleted", [DELETE, op("read", 4, 5, "a")]),
    "after-newer-read": ("rewound", [FAILED_B, op("get", 4, 5, "b"), op("get", 6, 7, "a")]),
    "unrelated-warning": (
        "rewound",
        [WRITE_B, op("export", 4, 5, "a", warnings=("n1 is offline",))],
    ),
    "provisional-write-vanishes": (
        "lost-write",
        [PROVISIONAL_B, op("get", 4, 5, "a", is_final=True)],
    ),
    "replay-displaces-later-write": (
        "rewound",
        [PROVISIONAL_B, op("replace", 4, 5, "c"), op("get", 6, 7, "b")],
    ),
    "missing": ("false-not-found", [op("export", 2, 3, None, "not_found")]),
    "missing-for-delete": ("false-not-found", [op("delete", 2, 3, None, "not_found")]),
    "missing-after-recreation": (
        "false-not-found",
        [DELETE, op("create", 4, 5, "b"), op("get", 6, 7, None, "not_found")],
    ),
    "finally-missing": ("lost-write", [op("export", 2, 3, None, "not_found", is_final=True)]),
    "finally-degraded": (
        "unavailable",
        [op("export", 2, 3, "a", warnings=(NO_QUORUM_WARNING,), is_final=True)],
    ),
    "other-name": ("wrong-bytes", [op("export", 2, 3, "a", name="other")]),
    "swap-of-old-value": ("condition-ignored", [WRITE_B, op("swap", 4, 5, "c", expected="a")]),
    "concurrent-swaps": (
        "condition-not-exclusive",
        [op("swap", 2, 4, "b", expected="a"), op("swap", 3, 5, "c", expected="a")],
    ),
    "failed-swap-also-applied": (
        "condition-not-exclusive",
        [
            op("swap", 2, 4, "b", expected="a"),
            op("swap", 3, 5, "c", "timeout", expected="a"),
            op("get", 6, 7, "c"),
        ],
    ),
    "create-over-content": ("displaced", [op("create", 2, 3, "b")]),
    "concurrent-creates": (
        "condition-not-exclusive",
        [DELETE, op("create", 4, 6, "b"), op("create", 5, 7, "c")],
    ),
    "refused-swap": (
        "refused-write-visible",
        [op("swap", 2, 3, "b", "conflict", expected="a"), op("get", 4, 5, "b")],
    ),
    "nodes-disagree": (
        "diverged",
        [FAILED_B, op("export", 4, 5, "a", is_final=True), op("export", 4, 5, "b", is_final=True)],
    ),
    "follower-behind": (
        "diverged",
        [
            WRITE_B,
            op("export-local", 4, 5, "a", is_final=True),
            op("export", 4, 5, "b", is_final=True),
        ],
    ),
    "finally-unreachable": (
        "unavailable",
        [
            op("delete", 2, 3, None, "timeout"),
            op("export", 4, 5, None, "unreachable", is_final=True),
        ],
    ),
    "never-returned": ("hang", [op("export", 2, None, None, "pending")]),
    "exception": ("traceback", [op("export", 2, 3, None, "traceback")]),
    "read-fails-during-replace": ("unexpected-error", [WRITE_B, op("get", 2, 3, None, "conflict")]),
    "integrity-error": ("unexpected-error", [op("export", 2, 3, None, "integrity")]),
    "error-with-exit-0": ("wrong-exit-code", [op("export", 2, 3, None, "timeout", exit_code=0)]),
}
VALID_HISTORIES = {
    "reads-overlap-replace": [WRITE_B, op("get", 2, 4, "b"), op("get", 2.5, 5, "a")],
    "concurrent-replaces": [WRITE_B, op("replace", 1.5, 2.5, "c"), op("get", 4, 5, "c")],
    "failed-write-applies-late": [FAILED_B, op("replace", 4, 5, "c"), op("get", 6, 7, "b")],
    "failed-write-never-applies": [FAILED_B, op("get", 4, 5, "a")],
    "failed-delete-applies": [
        op("delete", 2, 3, None, "timeout"),
        op("get", 4, 5, None, "not_found"),
    ],
    "deleted": [DELETE, op("export", 4, 5, None, "not_found", is_final=True)],
    "old-version-by-digest": [WRITE_B, op("export-digest", 4, 5, "a", expected="a")],
    "stale-read-with-warning": [WRITE_B, op("export", 4, 5, "a", warnings=(NO_QUORUM_WARNING,))],
    "provisional-write-applies-late": [
        PROVISIONAL_B,
        op("get", 4, 5, "a"),
        op("get", 6, 7, "b", is_final=True),
    ],
    "one-swap-wins": [
        op("swap", 2, 4, "b", expected="a"),
        op("swap", 3, 5, "c", "conflict", expected="a"),
    ],
    "creates-between-deletes": [
        DELETE,
        op("create", 4, 5, "b"),
        op("delete", 6, 7),
        op("create", 8, 9, "c"),
    ],
    "node-down": [op("export", 2, 3, None, "unreachable", exit_code=4)],
}


@pytest.mark.parametrize(("kind", "operations"), INVALID_HISTORIES.values(), ids=INVALID_HISTORIES)
def test_checker_reports_violation(kind: str, operations: list[Operation]) -> None:
    assert set(find_violations(History(operations=[WRITE_A, *operations]))) == {kind}


@pytest.mark.parametrize("operations", VALID_HISTORIES.values(), ids=VALID_HISTORIES)
def test_checker_accepts_valid_history(operations: list[Operation]) -> None:
    assert find_violations(History(operations=[WRITE_A, *operations])) == []


@pytest.mark.parametrize(
    ("copies", "fault", "is_excused"),
    [
        (1, Fault("wipe-data", ("n0",), 2, 3, effect="wipe"), True),
        (2, Fault("wipe-data", ("n0",), 2, 3, effect="wipe"), False),
        (1, Fault("wipe-data", ("n1",), 2, 3, effect="wipe"), False),
        (1, Fault("wipe-data", ("n0",), -2, -1, effect="wipe"), False),
        (1, Fault("kill", ("n0",), 2, 3), False),
    ],
)
def test_checker_excuses_loss_only_when_single_copy_was_erased(
    copies: int, fault: Fault, is_excused: bool
) -> None:
    write = op("create", 0, 1, "a", copies=copies)
    read = op("export", 4, 5, None, "unreachable", is_final=True)
    violations = find_violations(History(operations=[write, read], faults=[fault]))
    assert violations == ([] if is_excused else ["lost-write", "unavailable"])


REBOOT = Fault("reboot", ("n1",), 2, 40, injected_s=2, noticed_s=10, healed_s=30)
FULL_DISK = Fault("full-disk", ("n1",), 2, 40, "full-disk")
WRONG_CLOCK = Fault("clock-ahead", ("n1",), 2, 40, "wrong-clock")


@pytest.mark.parametrize(
    ("fault", "failure", "expected"),
    [
        (REBOOT, op("delete", 11, 12, None, "no_quorum"), ["needs-quorum"]),
        (REBOOT, op("replace", 11, 12, "b", "timeout"), ["needs-quorum"]),
        (REBOOT, op("rollback", 11, 12, None, "no_quorum"), ["needs-quorum"]),
        (REBOOT, op("swap", 11, 12, "b", "no_quorum", expected="a"), []),
        (REBOOT, op("replace", 9, 12, "b", "timeout"), []),
        (REBOOT, op("replace", 29, 31, "b", "timeout"), []),
        (REBOOT, op("replace", 11, 12, "b", "timeout", node="n1"), []),
        (FULL_DISK, op("replace", 11, 12, "b", "no_space", node="n1"), []),
        (FULL_DISK, op("replace", 11, 12, "b", "no_space"), ["unexpected-error"]),
        (FULL_DISK, op("delete", 11, 12, None, "no_space", node="n1"), ["unexpected-error"]),
        (WRONG_CLOCK, op("replace", 11, 12, "b", "clocks_differ"), []),
        (WRONG_CLOCK, op("replace", 41, 42, "b", "clocks_differ"), ["unexpected-error"]),
    ],
)
def test_checker_allows_error_only_when_fault_explains_it(
    fault: Fault, failure: Operation, expected: list[str]
) -> None:
    assert find_violations(History(operations=[WRITE_A, failure], faults=[fault])) == expected


def test_checker_reports_incident() -> None:
    assert find_violations(History(incidents=["n0 exited unexpectedly"])) == ["incident"]


def test_checker_reports_leak_when_usage_grows_after_warmup() -> None:
    low, level = ResourceSample(50, 10, 0), ResourceSample(100, 20, 0)
    assert find_violations(History(samples=[low, level, level, level])) == []
    for last in (
        ResourceSample(120, 20, 0),
        ResourceSample(100, 24, 0),
        ResourceSample(100, 20, MAX_LOG_BYTES + 1),
    ):
        assert find_violations(History(samples=[low, level, level, last])) == ["leak"]


def test_coverage_requires_enough_successes_of_every_kind() -> None:
    one_of_each = [op(kind, 0, 1) for kind in get_args(OperationKind)]
    failures = [op("get", 0, 1, None, "timeout")] * MIN_SUCCESSES
    assert not check_coverage(one_of_each * MIN_SUCCESSES)
    assert check_coverage(one_of_each[1:] * MIN_SUCCESSES)
    assert check_coverage(one_of_each + failures)
    assert {violation.kind for violation in check_history(History())} == {"too-few-successes"}


def test_summary_names_seed_and_violation_when_history_is_reloaded(tmp_path: Path) -> None:
    operations = [WRITE_A, WRITE_B, op("get", 4, 5, "a"), op("get", 6, None, None, "pending")]
    History(42, operations, [Fault("kill", ("n1",), 3)]).save(tmp_path / "history.json")
    history = History.load(tmp_path / "history.json")
    summary = format_summary(history, check_history(history))
    for text in ("seed 42", "4 (3 ok, 1 pending)", "1 kill", "1 rewound", "1 hang"):
        assert text in summary


@pytest.mark.parametrize("is_directory", [False, True])
def test_content_is_corrupt_when_last_byte_changes(tmp_path: Path, is_directory: bool) -> None:
    path = tmp_path / "content"
    write_content(path, "v1:1000", is_directory=is_directory)
    assert identify_path(path) == "v1:1000"
    file = path / "unchanged" if is_directory else path
    data = file.read_bytes()
    file.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    assert identify_path(path) == CORRUPT
