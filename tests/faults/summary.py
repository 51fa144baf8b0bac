"""Format the summary that is printed at the end of a run."""

from collections import Counter
from collections.abc import Iterable, Iterator
from textwrap import indent, shorten

from tests.faults.history import History, Operation, Violation

EXAMPLES_PER_KIND = 3
WARNING_WIDTH = 50


def format_summary(history: History, violations: list[Violation]) -> str:
    """Count operations, faults and violations, and show examples of each kind of violation."""
    operations = history.operations
    duration_s = max((op.end_s or op.start_s for op in operations), default=0)
    longest_s = max((op.end_s - op.start_s for op in operations if op.end_s), default=0)
    commands = sum(op.exit_code is not None for op in operations)
    provisional = [op for op in operations if op.is_write and op.is_acknowledged and op.is_degraded]
    lines = [
        f"seed {history.seed}, {history.node_count} nodes, {duration_s:.0f} s",
        f"operations: {_format_counts(op.outcome for op in operations)}",
        *(
            f"  {kind}: {_format_counts(op.outcome for op in operations if op.kind == kind)}"
            for kind in sorted({op.kind for op in operations})
        ),
        f"  {commands} ran on the command line; the longest operation took {longest_s:.1f} s",
        f"provisional writes: {_format_counts(op.kind for op in provisional)}",
        f"conflict copies: {len(history.conflict_copies)}",
        f"patches: {_describe_patches(Counter(history.patch_metrics))}",
        f"faults: {_format_counts(fault.kind for fault in history.faults)}",
        f"violations: {_format_counts(violation.kind for violation in violations)}",
    ]
    shown: Counter[str] = Counter()
    for violation in violations:
        shown[violation.kind] += 1
        if shown[violation.kind] <= EXAMPLES_PER_KIND:
            lines.append(indent("\n".join(_describe_violation(violation, history)), "  "))
    return "\n".join(lines)


def _format_counts(keys: Iterable[str]) -> str:
    counts = Counter(keys)
    details = ", ".join(f"{count} {key}" for key, count in counts.most_common())
    return f"{counts.total()} ({details})" if counts else "0"


def _describe_patches(metrics: Counter[str]) -> str:
    return (
        f"{metrics['patches_created']} created,"
        f" {metrics['patch_bytes_rebuilt'] / 1e6:.0f} MB rebuilt,"
        f" {metrics['patch_failures_unavailable']} unavailable,"
        f" {metrics['patch_failures_invalid']} invalid"
    )


def _describe_violation(violation: Violation, history: History) -> Iterator[str]:
    yield f"{violation.kind}: {violation.detail}".removesuffix(": ")
    for op in violation.operations:
        yield f"  {_describe_operation(op)}"
    if violation.operations:
        end_s = violation.operations[-1].returned_s
        if earlier := [fault for fault in history.faults if fault.start_s < end_s]:
            fault = earlier[-1]
            yield f"  last fault: {fault.kind} {' '.join(fault.nodes)} at {fault.start_s:.3f} s"


def _describe_operation(op: Operation) -> str:
    fields = {
        "value": op.value,
        "source": op.source,
        "expected": op.expected,
        "copies": op.copies,
        "exit": op.exit_code,
        "warnings": [shorten(text, WARNING_WIDTH) for text in op.warnings],
        "error": op.error,
    }
    details = "".join(f" {key}={value!r}" for key, value in fields.items() if value)
    interval = f"{op.start_s:.3f}..{op.returned_s:.3f} s"
    return f"{interval} {op.node} {op.kind} {op.name}: {op.outcome}{details}"
