"""Find consistency violations in a history, without reading a clock or contacting a node.

Each name must behave like one atomic register. Because every write has a unique value, we know
which write a read saw, and can check the order of operations without searching for one. A write
that failed without a definite refusal may take effect at any later time, or never. A provisional
write may take effect later too, but not after a newer write, and it must not vanish.
"""

from __future__ import annotations

import math
import statistics
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import combinations
from typing import get_args

from tests.faults.history import History, Operation, OperationKind, ResourceSample

TRANSIENT_ERRORS = {
    "busy": 1,
    "not_ready": 1,
    "unreachable": 4,
    "timeout": 5,
    "no_quorum": 5,
    "interrupted": 130,
}
"""The error codes that a fault may cause in any operation, with their exit codes."""
DEFINITE_ERRORS: dict[OperationKind, dict[str, int]] = {
    "create": {"conflict": 8},
    "replace": {},
    "swap": {"conflict": 8, "condition": 8},
    "delete": {"not_found": 3, "conflict": 8},
    "export": {"not_found": 3},
    "get": {"not_found": 3},
    "read": {"not_found": 3},
    "export-digest": {"not_found": 3},
    "export-local": {"not_found": 3},
}
"""The error codes that guarantee that an operation had no effect, with their exit codes."""
CURRENT_READS = ("export", "get", "read")
"""Reads that must return the current version. `--digest` and `--local` may return an older one."""

MIN_SUCCESSES = 100
MAX_RESOURCE_GROWTH_FACTOR = 1.15
MAX_LOG_BYTES = 88 * 2**20
"""Five rotated files of 16 MiB, and a margin."""


@dataclass(frozen=True)
class Violation:
    """A violated guarantee and the operations that prove it."""

    kind: str
    operations: tuple[Operation, ...] = ()
    detail: str = ""


def check_history(history: History) -> list[Violation]:
    """Return all violations in a history."""
    violations = [Violation("incident", detail=text) for text in history.incidents]
    by_name: dict[str, list[Operation]] = defaultdict(list)
    for operation in sorted(history.operations, key=lambda operation: operation.start_s):
        violations += _check_outcome(operation)
        by_name[operation.name].append(operation)
    for operations in by_name.values():
        violations += _Register(operations, history).check()
    violations += _check_resources(history.samples)
    violations += check_coverage(history.operations)
    return violations


def check_coverage(operations: list[Operation]) -> list[Violation]:
    """Return violations if too few operations succeeded for the run to be conclusive."""
    succeeded = [operation.kind for operation in operations if operation.is_acknowledged]
    gaps = [f"no {kind} succeeded" for kind in get_args(OperationKind) if kind not in succeeded]
    if len(succeeded) < MIN_SUCCESSES:
        gaps.append(f"{len(succeeded)} operations succeeded, and {MIN_SUCCESSES} are required")
    return [Violation("too-few-successes", detail=gap) for gap in gaps]


def _check_outcome(operation: Operation) -> Iterator[Violation]:
    exit_codes = {"ok": 0} | TRANSIENT_ERRORS | DEFINITE_ERRORS[operation.kind]
    if operation.kind == "delete":
        exit_codes["partial"] = 7
    if operation.end_s is None:
        yield Violation("hang", (operation,))
    elif operation.outcome == "traceback":
        yield Violation("traceback", (operation,))
    elif operation.outcome not in exit_codes:
        yield Violation("unexpected-error", (operation,))
    elif operation.exit_code not in (None, exit_codes[operation.outcome]):
        yield Violation("wrong-exit-code", (operation,))


def _check_resources(samples: list[ResourceSample]) -> Iterator[Violation]:
    if any(sample.log_bytes > MAX_LOG_BYTES for sample in samples):
        yield Violation("leak", detail="a log grew past its rotation limit")
    quarter = len(samples) // 4
    if not quarter:
        return
    for resource in ("memory_bytes", "open_files"):
        levels = [getattr(sample, resource) for sample in samples]
        # The baseline is the second quarter, because the nodes warm up during the first.
        baseline = statistics.median(levels[quarter : 2 * quarter])
        growth = statistics.median(levels[-quarter:]) / baseline
        if growth > MAX_RESOURCE_GROWTH_FACTOR:
            yield Violation("leak", detail=f"{resource} grew by a factor of {growth:.2f}")


def _is_refused(operation: Operation) -> bool:
    return operation.outcome in DEFINITE_ERRORS[operation.kind]


class _Register:
    """The operations on one name, sorted by start time."""

    def __init__(self, operations: list[Operation], history: History) -> None:
        self._operations = operations
        self._faults, self._conflict_copies = history.faults, history.conflict_copies
        self._imports: dict[str | None, Operation] = {
            op.value: op for op in operations if op.is_write and op.value
        }
        self._deletes = [op for op in operations if op.kind == "delete" and not _is_refused(op)]
        self._first_seen_s: dict[str | None, float] = {}
        for op in operations:
            value = op.expected if op.is_write else op.value
            if value and op.is_confirmed and op.kind in (*CURRENT_READS, "swap"):
                earlier_s = self._first_seen_s.get(value, math.inf)
                self._first_seen_s[value] = min(earlier_s, op.returned_s)
        # Operations that prove the state of the name, each with the earliest time it can apply to.
        self._evidence = [(op.start_s, op) for op in operations if op.is_write and op.is_confirmed]

    def check(self) -> Iterator[Violation]:
        for op in self._operations:
            if not op.is_write and op.is_acknowledged:
                yield from self._check_content(op)
            if op.kind in CURRENT_READS and op.is_confirmed:
                yield from self._check_current(op, op.value, "stale-read")
            elif op.kind == "swap" and op.is_acknowledged:
                yield from self._check_current(op, op.expected, "condition-ignored")
            elif op.is_write and op.is_acknowledged and op.is_degraded:
                yield from self._check_survival(op)
            elif op.kind == "create" and op.is_acknowledged:
                yield from self._check_absent(op, "condition-ignored")
            elif op.kind in CURRENT_READS and op.is_final and not op.is_acknowledged:
                yield from self._check_absent(op, "lost-write")
            elif (
                op.kind in (*CURRENT_READS, "delete")
                and op.outcome == "not_found"
                and not op.is_degraded
            ):
                yield from self._check_absent(op, "false-not-found")
        yield from self._check_exclusive()
        yield from self._check_convergence()

    def _check_content(self, read: Operation) -> Iterator[Violation]:
        write = self._imports.get(read.value)
        if write is None or write.start_s > read.returned_s:
            yield Violation("wrong-bytes", (read,))
        elif read.expected not in (None, read.value):
            yield Violation("wrong-bytes", (write, read), "not the content of the requested digest")
        elif write.digest and read.digest and write.digest != read.digest:
            yield Violation("wrong-bytes", (write, read), "not the content of the reported digest")
        elif _is_refused(write):
            yield Violation("refused-write-visible", (write, read))

    def _check_current(self, op: Operation, value: str | None, kind: str) -> Iterator[Violation]:
        """Check that `value` could have been current at some point during `op`."""
        write = self._imports.get(value)
        if write is None:
            return
        if later := self._find_superseding(write, op):
            yield Violation(kind, (write, later, op))
        elif not op.is_write:
            self._evidence.append((max(op.start_s, write.start_s), op))

    def _check_absent(self, op: Operation, kind: str) -> Iterator[Violation]:
        """Check that the name could have been absent at some point during `op`."""
        causes = [*self._deletes, *(w for w in self._imports.values() if self._may_be_lost(w, op))]
        causes = [cause for cause in causes if cause.start_s < op.returned_s]
        if any(self._find_superseding(cause, op) is None for cause in reversed(causes)):
            return
        earlier = [e for _, e in self._evidence if e.value and e.returned_s < op.start_s]
        if earlier:
            yield Violation(kind, (max(earlier, key=lambda e: e.start_s), op))

    def _check_survival(self, write: Operation) -> Iterator[Violation]:
        """Check that a provisional write is current, a conflict copy, or knowingly replaced."""
        if write.kind not in ("create", "replace"):
            yield Violation("condition-ignored", (write,), "it succeeded without a quorum")
        is_kept = write.digest in self._conflict_copies or any(
            (op.is_final and (op.value == write.value or self._may_be_lost(write, op)))
            or (
                op.kind in ("replace", "swap", "delete")
                and op is not write
                and not _is_refused(op)
                and op.returned_s > write.start_s
            )
            for op in self._operations
        )
        if not is_kept:
            yield Violation("lost-write", (write,), "neither current nor a conflict copy")

    def _check_exclusive(self) -> Iterator[Violation]:
        """Check that of several writes with the same condition, at most one took effect."""
        by_condition: dict[str | None, list[Operation]] = defaultdict(list)
        for write in self._imports.values():
            if write.kind in ("create", "swap") and self._applied_by_s(write) < math.inf:
                by_condition[write.expected].append(write)
        for expected, writes in by_condition.items():
            for first, second in combinations(writes, 2):
                if expected or not self._has_delete_between(first, second):
                    yield Violation("condition-not-exclusive", (first, second))

    def _check_convergence(self) -> Iterator[Violation]:
        finals = [op for op in self._operations if op.is_final]
        by_value = {op.value: op for op in finals}
        failed = next((op for op in finals if op.outcome in TRANSIENT_ERRORS), None)
        if len(by_value) > 1:
            yield Violation("diverged", tuple(by_value.values()))
        elif failed and not any(self._may_be_lost(w, failed) for w in self._imports.values()):
            yield Violation("unavailable", (failed,))

    def _applied_by_s(self, write: Operation) -> float:
        """Return the time by which a write had certainly taken effect, or infinity."""
        acknowledged_s = write.returned_s if write.is_confirmed else math.inf
        return min(acknowledged_s, self._first_seen_s.get(write.value, math.inf))

    def _find_superseding(self, write: Operation, op: Operation) -> Operation | None:
        """Return an operation that proves that `write` was overwritten before `op` started."""
        applied_by_s = self._applied_by_s(write)
        for earliest_s, other in self._evidence:
            # A replay displaces only its base, so it cannot follow a write that started later.
            is_later = other.is_write and write.is_acknowledged and write.returned_s < earliest_s
            is_between = (is_later or applied_by_s < earliest_s) and other.returned_s < op.start_s
            if is_between and other.value != write.value:
                return other
        return None

    def _has_delete_between(self, first: Operation, second: Operation) -> bool:
        end_s = max(self._applied_by_s(first), self._applied_by_s(second))
        return any(
            delete.start_s < end_s and self._applied_by_s(delete) > first.start_s
            for delete in self._deletes
        )

    def _may_be_lost(self, write: Operation, op: Operation) -> bool:
        """Return whether a fault may have erased the only copy of `write` before `op` ended."""
        if write.copies >= 2 or _is_refused(write):
            return False
        return any(
            fault.erases_data
            and write.node in fault.nodes
            and fault.start_s < op.returned_s
            and (fault.end_s is None or write.start_s < fault.end_s)
            for fault in self._faults
        )
