"""Check a name that one client writes, one operation at a time.

No two of its writes are concurrent, so the last acknowledged one must win, and none may become a
conflict copy. `rollback`, `cp` and `mv` repeat values, so a read may match several versions. We
then assume the oldest one that is allowed, which never causes a false alarm.

Only two things make an outcome uncertain. A write that failed may have taken effect without its
node knowing. A node that has lost its disk no longer knows what it wrote.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from tests.faults.history import CURRENT_READS, History, Operation, Violation


@dataclass
class _Version:
    """What one write made of the name."""

    write: Operation
    value: str | None
    """None if the name is absent."""
    candidates: frozenset[str | None] = frozenset()
    """The values that a failed `rollback`, `cp` or `mv` may have written, instead of `value`."""
    is_certain: bool = True
    """Whether the write was acknowledged, and must win against the versions before it."""
    seen_s: float = math.inf
    """The time by which a quorum had certainly stored this version."""

    def may_have(self, value: str | None) -> bool:
        return value in (self.candidates or {self.value})


class SingleWriterName:
    """The operations that read or write one name, sorted by start time."""

    def __init__(
        self,
        name: str,
        operations: list[Operation],
        history: History,
        imports: Mapping[str | None, Operation],
    ) -> None:
        self._name = name
        self._operations = operations
        self._history = history
        self._imports = imports
        self._conflict_values = [c.value for c in history.conflict_copies if c.name == name]
        absence = Operation("delete", name, "", -1, -1, "ok")
        self._versions = [_Version(absence, None, seen_s=-1)]
        for op in operations:
            if self._may_change_name(op):
                self._add_version(op)

    def check(self) -> Iterator[Violation]:
        for op in self._operations:
            if not op.is_final:
                yield from self._check_read(op)
        self._doubt_erased_versions()
        for op in self._operations:
            if op.is_final:
                yield from self._check_read(op)
            elif op.kind == "rollback":
                yield from self._check_rollback(op)
            elif op.kind == "create" and op.is_acknowledged:
                yield from self._check_create(op)
        for value in self._conflict_values:
            yield from self._check_conflict_copy(value)

    # The versions

    def _may_change_name(self, op: Operation) -> bool:
        if not op.is_write or op.is_refused or (op.kind == "copy" and op.source == self._name):
            return False
        # A node that is alone cannot have reached a quorum before it reported the lack of one.
        return not (op.outcome == "no_quorum" and self._history.is_alone(op))

    def _add_version(self, write: Operation) -> None:
        is_removal = write.kind == "delete" or write.source == self._name
        version = _Version(write, None if is_removal else write.value)
        if not is_removal and write.value is None:
            version.candidates = self._list_candidates(write)
        if write.is_confirmed:
            version.seen_s = write.returned_s
        else:
            last = next(v for v in reversed(self._versions) if v.write.is_acknowledged)
            is_informed = last.is_certain and self._is_remembered(last, write)
            version.is_certain = write.is_acknowledged and is_informed
        self._versions.append(version)

    def _list_candidates(self, write: Operation) -> frozenset[str | None]:
        if write.source:
            imports = (op for op in self._imports.values() if op.name == write.source)
            return frozenset(op.value for op in imports if op.start_s < write.returned_s)
        # The previous version is no older than the second last that a quorum has confirmed.
        values, confirmed = set[str | None](), 0
        for version in reversed(self._versions):
            values |= version.candidates or {version.value}
            confirmed += version.write.is_confirmed
            if confirmed == 2:
                break
        return frozenset(values - {None})

    def _is_remembered(self, version: _Version, op: Operation) -> bool:
        """Return whether the writer's node must still have had `version` during `op`."""
        if version is self._versions[0]:
            return True
        origin = self._imports.get(version.value, version.write)
        if origin is version.write:
            return not self._history.has_fault("wipe", op.node, origin.start_s, op.returned_s)
        # A node can give a name to content that only other nodes have.
        return not self._history.may_have_lost_content(op.node, origin.start_s, op.returned_s)

    def _doubt_erased_versions(self) -> None:
        """Mark the provisional versions that may have been wiped before their replay."""
        replayed_s = math.inf
        for version in reversed(self._versions):
            replayed_s = min(replayed_s, version.seen_s)
            write = version.write
            if version.value is None:  # Only the writer has the tombstone.
                is_erased = self._history.has_fault("wipe", write.node, write.start_s, replayed_s)
            else:
                is_erased = self._history.may_be_erased(write, self._operations, replayed_s)
            if is_erased and not write.is_confirmed:
                version.is_certain = False

    def _list_allowed(self, floor: int, until_s: float) -> list[int]:
        """Return the versions that may be current once version `floor` has been replayed."""
        allowed = [
            index
            for index in range(floor, len(self._versions))
            if self._versions[index].write.start_s < until_s
        ]
        # An uncertain version that reaches the record first wins against later provisional ones.
        index = floor
        while not self._versions[index].write.is_confirmed:
            index -= 1
            if not self._versions[index].is_certain:
                allowed.append(index)
        return sorted(allowed)

    def _find_certain_before(self, op: Operation, count: int) -> list[_Version]:
        """Return the last `count` versions before `op`, or none if they are in any doubt."""
        end = sum(version.write.start_s < op.start_s for version in self._versions)
        start = max(0, end - count)
        versions = self._versions[start:end]
        is_unrivaled = self._list_allowed(start, op.start_s)[0] == start
        return versions if is_unrivaled and all(v.is_certain for v in versions) else []

    # The checks

    def _check_read(self, op: Operation) -> Iterator[Violation]:
        """Check what an operation saw under the name, and note which version that proves."""
        reads_name = op.kind in CURRENT_READS or op.kind == "delete" or op.source == self._name
        has_value = op.is_acknowledged and op.kind != "delete"
        if not reads_name or not (has_value or op.outcome == "not_found"):
            return
        floor = self._find_floor(op)
        allowed = self._list_allowed(floor, op.start_s if op.is_write else op.returned_s)
        matches = [index for index in allowed if self._versions[index].may_have(op.value)]
        if not matches:
            yield self._describe_stale_read(floor, op)
            return
        version, expected = self._versions[matches[0]], self._versions[floor]
        if not op.is_degraded:
            version.seen_s = min(version.seen_s, op.returned_s)
        has_lost = op.is_final and matches[-1] < floor and expected.value is not None
        if has_lost and expected.value not in self._conflict_values:
            yield Violation("lost-write", (expected.write, op), "it has no conflict copy")

    def _find_floor(self, op: Operation) -> int:
        """Return the oldest version that `op` may see.

        Until the writer replays, readers may get an older version. They may get any older version
        with a warning, except on the writer's own node.
        """
        for index, version in reversed(list(enumerate(self._versions))):
            is_written = version.is_certain and version.write.returned_s < op.start_s
            if op.is_final:
                is_visible = is_written or version.seen_s < op.start_s
            elif op.is_degraded:
                is_own = op.node == version.write.node and self._is_remembered(version, op)
                is_visible = is_written and is_own
            else:
                is_visible = version.seen_s < op.start_s
            if is_visible:
                return index
        return 0

    def _describe_stale_read(self, floor: int, op: Operation) -> Violation:
        expected = self._versions[floor].write
        if op.value is None:
            return Violation("lost-write" if op.is_final else "false-not-found", (expected, op))
        kind = "undeleted" if self._is_deleted(op.value, op.start_s) else "rewound"
        return Violation(kind, (expected, op))

    def _is_deleted(self, value: str, by_s: float) -> bool:
        """Return whether a deletion was acknowledged after the last write of `value`."""
        is_deleted = False
        for version in self._versions:
            if version.write.returned_s > by_s:
                break
            if version.value == value:
                is_deleted = False
            elif version.value is None and version.write.is_acknowledged:
                is_deleted = True
        return is_deleted

    def _check_create(self, create: Operation) -> Iterator[Violation]:
        for head in self._find_certain_before(create, 1):
            if head.value and (create.is_confirmed or self._is_remembered(head, create)):
                yield Violation("displaced", (head.write, create), "a plain import succeeded")

    def _check_rollback(self, rollback: Operation) -> Iterator[Violation]:
        versions = self._find_certain_before(rollback, 2)
        if len(versions) < 2:
            return
        previous, head = versions
        expected = previous.value if head.value else None
        evidence = (previous.write, head.write, rollback)
        if rollback.is_degraded and not self._is_remembered(head, rollback):
            return
        if rollback.is_acknowledged and rollback.value and rollback.value != expected:
            is_deleted = self._is_deleted(rollback.value, rollback.start_s)
            yield Violation("undeleted" if is_deleted else "wrong-rollback", evidence)
        elif rollback.outcome == "not_found" and expected:
            imported_s = self._imports[expected].start_s
            is_evicted = self._history.may_have_lost_content(None, imported_s, rollback.returned_s)
            if not is_evicted and not self._may_be_replayed_by_reader(head, rollback):
                yield Violation("wrong-rollback", evidence, "it found no previous version")

    def _may_be_replayed_by_reader(self, version: _Version, op: Operation) -> bool:
        """Return whether a holder without the previous version may have replayed first."""
        write = version.write
        if write.is_confirmed:
            return False
        return not any(
            fault.noticed_s < write.start_s and op.returned_s < fault.healed_s
            for fault in self._history.faults
        )

    def _check_conflict_copy(self, value: str) -> Iterator[Violation]:
        indexes = [index for index, v in enumerate(self._versions) if v.may_have(value)]
        if any(map(self._may_conflict, indexes)):
            return
        writes = [self._versions[index].write for index in indexes[-1:]]
        if self._is_deleted(value, math.inf):
            yield Violation("undeleted", tuple(writes), "it returned as a conflict copy")
        else:
            yield Violation("needless-conflict", tuple(writes), "the name has only one writer")

    def _may_conflict(self, index: int) -> bool:
        """Return whether a version is unconfirmed, and has an uncertain one as a neighbor."""
        start = end = index
        while not self._versions[start].write.is_confirmed:
            start -= 1
        while end < len(self._versions) and not self._versions[end].write.is_confirmed:
            end += 1
        return not all(version.is_certain for version in self._versions[start:end])
