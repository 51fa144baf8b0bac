"""Check a name that several clients write.

Without a warning, the name must behave like one atomic register. Because every write has a unique
value, we know which write a read saw, and can check the order of operations without searching for
one. A write that failed without a definite refusal may take effect at any later time, or never.

A provisional write takes effect when it is replayed. We cannot see which writes its author knew,
so we use two bounds: what the author *may* have known excuses a write that is gone, and what the
author *must* have known rules out a conflict.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from itertools import combinations

from tests.faults.history import CURRENT_READS, TRANSIENT_ERRORS, History, Operation, Violation


class SharedName:
    """The operations on one name, sorted by start time."""

    def __init__(self, name: str, operations: list[Operation], history: History) -> None:
        self._operations = operations
        self._history = history
        self._conflict_values = [c.value for c in history.conflict_copies if c.name == name]
        self._writes = [op for op in operations if op.is_write and not op.is_refused]
        self._imports: dict[str | None, Operation] = {
            op.value: op for op in operations if op.is_write and op.value
        }
        self._deletes = [op for op in self._writes if op.kind == "delete"]
        self._finals = [op for op in operations if op.is_final and op.kind in CURRENT_READS]
        self._first_seen_s: dict[str | None, float] = {}
        for op in operations:
            value = op.expected if op.is_write else op.value
            if value and op.is_confirmed and op.kind in (*CURRENT_READS, "swap"):
                earlier_s = self._first_seen_s.get(value, math.inf)
                self._first_seen_s[value] = min(earlier_s, op.returned_s)
        # Operations that prove the state of the name, each with the earliest time it can apply to.
        self._evidence = [(op.start_s, op) for op in self._writes if op.is_confirmed]

    def check(self) -> Iterator[Violation]:
        for op in self._operations:
            if op.kind in CURRENT_READS and op.is_confirmed:
                yield from self._check_current(op, op.value)
            elif op.kind == "swap" and op.is_confirmed:
                yield from self._check_current(op, op.expected)
            elif op.kind == "create" and self._applied_by_s(op) < math.inf:
                yield from self._check_absent(op, "displaced", self._applied_by_s(op))
            elif op.is_final and op.kind in CURRENT_READS and not op.is_acknowledged:
                yield from self._check_absent(op, "lost-write", op.returned_s)
            elif (
                op.kind in (*CURRENT_READS, "delete")
                and op.outcome == "not_found"
                and not op.is_degraded
            ):
                yield from self._check_absent(op, "false-not-found", op.returned_s)
        for write in self._writes:
            if write.is_acknowledged and write.value:
                yield from self._check_survival(write)
            elif write.is_acknowledged and write.is_degraded:
                yield from self._check_provisional_delete(write)
            if write.value in self._conflict_values:
                yield from self._check_conflict_copy(write)
        yield from self._check_exclusive()

    # Operations without a warning are linearizable.

    def _check_current(self, op: Operation, value: str | None) -> Iterator[Violation]:
        """Check that `value` could have been current at some point during `op`."""
        write = self._imports.get(value)
        if write is None:
            return
        later = self._find_superseding(write, op)
        if later and op.is_write:
            yield Violation("condition-ignored", (write, later, op))
        elif later:
            yield Violation("rewound" if later.value else "undeleted", (write, later, op))
        elif not op.is_write:
            self._evidence.append((max(op.start_s, write.start_s), op))

    def _check_absent(self, op: Operation, kind: str, end_s: float) -> Iterator[Violation]:
        """Check that the name could have been absent between the start of `op` and `end_s`."""
        erased = [
            w
            for w in self._imports.values()
            if self._history.may_be_erased(w, self._operations, end_s)
        ]
        causes = [cause for cause in (*self._deletes, *erased) if cause.start_s < end_s]
        if any(self._find_superseding(cause, op) is None for cause in reversed(causes)):
            return
        earlier = [e for _, e in self._evidence if e.value and e.returned_s < op.start_s]
        if earlier:
            yield Violation(kind, (max(earlier, key=lambda e: e.start_s), op))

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

    def _applied_by_s(self, write: Operation) -> float:
        """Return the time by which a write had certainly taken effect, or infinity."""
        acknowledged_s = write.returned_s if write.is_confirmed else math.inf
        return min(acknowledged_s, self._first_seen_s.get(write.value, math.inf))

    def _find_superseding(self, write: Operation, op: Operation) -> Operation | None:
        """Return an operation that proves that `write` was overwritten before `op` started."""
        obsolete_s = self._applied_by_s(write)
        # A replay cannot displace a write that started later, but it can fill a deleted name.
        is_vacated = write.value and self._has_delete_during(write.start_s, op.returned_s)
        blocked_s = write.returned_s if write.is_acknowledged and not is_vacated else math.inf
        for earliest_s, other in self._evidence:
            is_later = obsolete_s < earliest_s or (other.is_write and blocked_s < earliest_s)
            if is_later and other.returned_s < op.start_s and other.value != write.value:
                return other
        return None

    def _has_delete_during(self, start_s: float, end_s: float) -> bool:
        """Return whether the name may have been absent in an interval because of a delete."""
        return any(
            delete.start_s < end_s and self._applied_by_s(delete) > start_s
            for delete in self._deletes
        )

    def _has_delete_between(self, first: Operation, second: Operation) -> bool:
        end_s = max(self._applied_by_s(first), self._applied_by_s(second))
        return self._has_delete_during(first.start_s, end_s)

    # A write is gone only if another one may have replaced it knowingly.

    def _check_survival(self, write: Operation) -> Iterator[Violation]:
        """Check that a write is current, a conflict copy, or knowingly replaced or deleted."""
        if not self._finals or write.value in self._conflict_values:
            return
        # A name that cannot be read is reported as unavailable instead.
        if any(op.value == write.value or op.outcome in TRANSIENT_ERRORS for op in self._finals):
            return
        if any(self._may_replace(later, write) for later in reversed(self._writes)):
            return
        if not self._history.may_be_erased(write, self._operations):
            kind = "displaced" if write.is_confirmed and self._finals[0].value else "lost-write"
            detail = "neither current, nor a conflict copy, nor knowingly replaced"
            yield Violation(kind, (write, self._finals[0]), detail)

    def _may_replace(self, later: Operation, write: Operation) -> bool:
        """Return whether `later` took effect, and whether its author may have known `write`."""
        if later is write or later.kind == "create" or later.returned_s < write.start_s:
            return False
        if later.kind == "swap" and later.expected != write.value:
            return False
        return self._has_taken_effect(later) and not self._is_partitioned(write, later)

    def _has_taken_effect(self, write: Operation) -> bool:
        if write.is_acknowledged:
            return True
        if write.value:
            is_seen = any(op.value == write.value for op in self._operations if not op.is_write)
            return is_seen or write.value in self._conflict_values
        # The only trace of a failed delete is that the name was absent afterwards.
        return any(
            op.outcome == "not_found" or (op.kind == "create" and not op.is_refused)
            for op in self._operations
            if op.returned_s > write.start_s
        )

    def _is_partitioned(self, first: Operation, second: Operation) -> bool:
        """Return whether no packet can have passed between the nodes of two operations."""
        return any(
            fault.effect == "partition"
            and (first.node in fault.nodes) != (second.node in fault.nodes)
            and fault.injected_s < first.start_s
            and second.returned_s < fault.healed_s
            for fault in self._history.faults
        )

    # A write wins unless another one is concurrent with it.

    def _check_conflict_copy(self, write: Operation) -> Iterator[Violation]:
        if not write.is_confirmed and self._has_rival(write, math.inf):
            return
        for delete in self._deletes:
            if delete.is_acknowledged and delete.start_s > write.returned_s:
                yield Violation("undeleted", (write, delete), "it returned as a conflict copy")
                return
        yield Violation("needless-conflict", (write,), "no write was concurrent with it")

    def _check_provisional_delete(self, delete: Operation) -> Iterator[Violation]:
        """Check that the name does not end up with content that the deleter must have known."""
        if not self._finals or self._history.has_fault("wipe", delete.node, delete.start_s):
            return
        write = self._imports.get(self._finals[0].value)
        if write is None or write.returned_s > delete.start_s:
            return
        if not self._has_rival(delete, delete.returned_s):
            yield Violation("undeleted", (write, delete, self._finals[0]))

    def _has_rival(self, write: Operation, until_s: float) -> bool:
        """Return whether an import that started before `until_s` may be concurrent with `write`."""
        known = [other for other in self._writes if self._must_know(write, other)]
        base = max(known, key=lambda other: other.start_s, default=None)
        for other in self._writes:
            if other is write or other is base or not other.value or other.start_s > until_s:
                continue
            if base and self._is_obsolete(other, base):
                continue
            # A node that has two concurrent versions replaces only one of them.
            follows_base = not base or base.node == write.node or base.returned_s < other.start_s
            if not (follows_base and self._is_same_session(other, write)):
                return True
        return False

    def _must_know(self, write: Operation, earlier: Operation) -> bool:
        """Return whether `earlier` was confirmed, and stored on the node of `write`, before it."""
        if not earlier.is_confirmed or earlier.returned_s > write.start_s:
            return False
        is_everywhere = earlier.record_copies == self._history.node_count
        is_wiped = self._history.has_fault("wipe", write.node, earlier.start_s, write.returned_s)
        return (is_everywhere or earlier.node == write.node) and not is_wiped

    def _is_obsolete(self, other: Operation, base: Operation) -> bool:
        """Return whether `other` could no longer become current once `base` was confirmed."""
        if self._applied_by_s(other) < base.start_s:
            return True
        if other.returned_s > base.start_s or other.value in self._first_seen_s:
            return False
        return not self._has_delete_during(other.start_s, math.inf)

    def _is_same_session(self, one: Operation, other: Operation) -> bool:
        """Return whether one node acknowledged two writes in turn, and kept its disk meanwhile."""
        first, second = sorted((one, other), key=lambda op: op.start_s)
        return (
            first.node == second.node
            and first.is_acknowledged
            and second.is_acknowledged
            and first.returned_s < second.start_s
            and not self._history.has_fault("wipe", first.node, first.start_s, second.returned_s)
        )
