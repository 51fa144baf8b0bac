"""Find violations in a history, without reading a clock or contacting a node.

This module checks what holds for every name. `shared_names.py` and `single_writer.py` check the
order of the writes.
"""

import statistics
from collections import defaultdict
from collections.abc import Iterator
from typing import get_args

from tests.faults.history import (
    COPY_SUFFIX,
    DEFINITE_ERRORS,
    IMPORT_KINDS,
    SINGLE_WRITER_PREFIX,
    TRANSIENT_ERRORS,
    History,
    Operation,
    OperationKind,
    ResourceSample,
    Violation,
)
from tests.faults.shared_names import SharedName
from tests.faults.single_writer import SingleWriterName

MIN_SUCCESSES = 100
MAX_RESOURCE_GROWTH_FACTOR = 1.15
MAX_LOG_BYTES = 88 * 2**20
"""Five rotated files of 16 MiB, and a margin."""


def check_history(history: History) -> list[Violation]:
    """Return all violations in a history."""
    violations = [Violation("incident", detail=text) for text in history.incidents]
    imports = {op.value: op for op in history.operations if op.kind in IMPORT_KINDS}
    by_name: dict[str, list[Operation]] = defaultdict(list)
    for op in sorted(history.operations, key=lambda op: op.start_s):
        violations += _check_outcome(op, history)
        if op.is_acknowledged and not op.is_write:
            violations += _check_content(op, imports.get(op.value))
        if _is_wrongly_refused(op, history):
            violations.append(Violation("needs-quorum", (op,)))
        by_name[op.name].append(op)
        if op.source:
            by_name[op.source].append(op)
    for name, operations in by_name.items():
        if name.startswith(SINGLE_WRITER_PREFIX):
            violations += SingleWriterName(name, operations, history, imports).check()
        else:
            violations += SharedName(name, operations, history).check()
        violations += _check_convergence(operations, history)
    for copy in history.conflict_copies:
        write = imports.get(copy.value)
        if write is None:
            violations.append(Violation("wrong-bytes", detail=f"a conflict copy of {copy.name}"))
        elif write.is_refused:
            violations.append(Violation("refused-write-visible", (write,), "as a conflict copy"))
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


def _check_outcome(op: Operation, history: History) -> Iterator[Violation]:
    exit_codes = {"ok": 0} | TRANSIENT_ERRORS | DEFINITE_ERRORS[op.kind]
    if op.kind == "move":
        exit_codes["conflict"] = 8  # It has copied the source, but has not deleted it.
    # `delete` must work on a full disk, because it is how the user frees space.
    if op.kind != "delete" and history.has_fault("full-disk", op.node, op.start_s, op.returned_s):
        exit_codes["no_space"] = 9
    if op.is_write and history.has_fault("wrong-clock", None, op.start_s, op.returned_s):
        exit_codes["clocks_differ"] = 1
    if op.end_s is None:
        yield Violation("hang", (op,))
    elif op.outcome == "traceback":
        yield Violation("traceback", (op,))
    elif op.outcome not in exit_codes:
        yield Violation("unexpected-error", (op,))
    elif op.exit_code not in (None, exit_codes[op.outcome]):
        yield Violation("wrong-exit-code", (op,))
    elif op.kind == "swap" and op.is_acknowledged and op.is_degraded:
        yield Violation("condition-ignored", (op,), "it succeeded without a quorum")


def _is_wrongly_refused(op: Operation, history: History) -> bool:
    """Return whether an unconditional command exited 5 on a node that had to work alone."""
    if op.kind == "swap" or TRANSIENT_ERRORS.get(op.outcome) != 5:
        return False
    if op.kind in ("rollback", "copy", "move"):
        # These need the content on their node, which may have lost it since the name was created.
        created_s = min(o.start_s for o in history.operations if o.name == (op.source or op.name))
        if history.may_have_lost_content(op.node, created_s, op.start_s):
            return False
    return history.is_alone(op)


def _check_content(read: Operation, write: Operation | None) -> Iterator[Violation]:
    if write is None or write.start_s > read.returned_s:
        yield Violation("wrong-bytes", (read,))
    elif read.name.removesuffix(COPY_SUFFIX) != write.name:
        yield Violation("wrong-bytes", (write, read), "the content of another name")
    elif read.expected not in (None, read.value):
        yield Violation("wrong-bytes", (write, read), "not the content of the requested digest")
    elif write.digest and read.digest and write.digest != read.digest:
        yield Violation("wrong-bytes", (write, read), "not the content of the reported digest")
    elif write.is_refused:
        yield Violation("refused-write-visible", (write, read))


def _check_convergence(operations: list[Operation], history: History) -> Iterator[Violation]:
    finals = [op for op in operations if op.is_final]
    by_value = {op.value: op for op in finals}
    failed = next((op for op in finals if op.outcome in TRANSIENT_ERRORS), None)
    degraded = next((op for op in finals if op.is_degraded), None)
    writes = (op for op in operations if op.is_write and op.kind != "delete")
    if len(by_value) > 1:
        yield Violation("diverged", tuple(by_value.values()))
    elif degraded:
        yield Violation("unavailable", (degraded,), "the name still has no quorum")
    elif failed and not any(history.may_be_erased(write, operations) for write in writes):
        yield Violation("unavailable", (failed,))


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
