"""The record of one run. All times are seconds since the run started."""

import math
import re
import time
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct

OperationKind = Literal[
    "create", "replace", "swap", "delete", "rollback", "copy", "move",
    "export", "get", "read", "export-digest", "export-local",
]  # fmt: skip
"""`create` is a plain import, and `swap` is an import with `--if-digest`."""

IMPORT_KINDS = ("create", "replace", "swap")
WRITE_KINDS = (*IMPORT_KINDS, "delete", "rollback", "copy", "move")
CURRENT_READS = ("export", "get", "read")
"""Reads that must return the current version. `--digest` and `--local` may return an older one."""
SINGLE_WRITER_PREFIX = "solo-"
"""Starts the names that only one client writes, one operation at a time."""
COPY_SUFFIX = "-copy"
"""Is appended to a name to form the destination of `copy` and `move`."""

FaultEffect = Literal["wipe", "partition", "full-disk", "wrong-clock"]
"""What a fault does that the checker has to know about, beyond making nodes unavailable."""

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
    "rollback": {"not_found": 3, "conflict": 8},
    "copy": {"not_found": 3},
    "move": {"not_found": 3},
    "export": {"not_found": 3},
    "get": {"not_found": 3},
    "read": {"not_found": 3},
    "export-digest": {"not_found": 3},
    "export-local": {"not_found": 3},
}
"""The error codes that guarantee that an operation had no effect, with their exit codes."""

_OUTAGE = re.compile("quorum|(is|are) offline")
NEVER_S = 1e9
"""The time of an event that has not happened. JSON has no infinity."""
CORRUPT = "corrupt"
"""The value of a read whose bytes match nothing that a client could have written."""


class Operation(Struct, omit_defaults=True):
    """One library call or command, as its client saw it."""

    kind: OperationKind
    name: str
    node: str
    start_s: float
    end_s: float | None = None
    """None if the operation never returned."""
    outcome: str = "pending"
    """`ok`, an error code, or `traceback`."""
    value: str | None = None
    """The label of the content that was written or read. No two imports have the same label."""
    expected: str | None = None
    """The label of the content whose digest was passed to `--digest` or `--if-digest`."""
    source: str | None = None
    """The name that `copy` or `move` reads. `name` is the destination."""
    digest: str | None = None
    """The digest in the result."""
    copies: int = 0
    """The number of complete copies that a write reported."""
    record_copies: int | None = None
    """The number of schedulers that a write reported to have stored its record."""
    exit_code: int | None = None
    """None for a library call."""
    warnings: tuple[str, ...] = ()
    error: str = ""
    is_final: bool = False
    """Whether this is one of the last reads, after all faults and writes have stopped."""

    @property
    def is_write(self) -> bool:
        return self.kind in WRITE_KINDS

    @property
    def is_acknowledged(self) -> bool:
        return self.outcome == "ok"

    @property
    def is_refused(self) -> bool:
        """Whether the operation certainly had no effect."""
        return self.outcome in DEFINITE_ERRORS[self.kind]

    @property
    def is_degraded(self) -> bool:
        """Whether the client was told that no quorum has confirmed the outcome."""
        if self.record_copies == 0 or any("no quorum" in text for text in self.warnings):
            return True
        return self.outcome == "not_found" and _OUTAGE.search(self.error) is not None

    @property
    def is_confirmed(self) -> bool:
        return self.is_acknowledged and not self.is_degraded

    @property
    def returned_s(self) -> float:
        """The end time, or infinity if the operation never returned."""
        return math.inf if self.end_s is None else self.end_s


class Fault(Struct):
    """One injected fault. It ends when the cluster has recovered from it."""

    kind: str
    nodes: tuple[str, ...]
    start_s: float
    end_s: float = NEVER_S
    effect: FaultEffect | None = None
    injected_s: float = NEVER_S
    """The fault was in full effect from this time until `healed_s`."""
    noticed_s: float = NEVER_S
    """The time from which the other node of two had to work alone."""
    healed_s: float = NEVER_S


class ConflictCopy(Struct):
    """A conflict copy that was listed at the end."""

    name: str
    value: str


class ResourceSample(Struct):
    """The median memory and open files of the nodes that never restart, and their largest log."""

    memory_bytes: float
    open_files: float
    log_bytes: int


class History(Struct):
    """The operations, faults and resource samples recorded during a run."""

    seed: int = 0
    operations: list[Operation] = []
    faults: list[Fault] = []
    samples: list[ResourceSample] = []
    patch_metrics: dict[str, int] = {}
    """The totals of the nodes' patch counters, without the last moments of killed processes."""
    conflict_copies: list[ConflictCopy] = []
    node_count: int = 5
    incidents: list[str] = []
    """Failures outside any operation, such as a node that exited or logged a traceback."""

    def has_fault(
        self, effect: FaultEffect, node: str | None, start_s: float, end_s: float = math.inf
    ) -> bool:
        """Return whether such a fault hit `node`, or any node if None, during an interval."""
        return any(
            fault.effect == effect
            and node in (None, *fault.nodes)
            and fault.start_s < end_s
            and start_s < fault.end_s
            for fault in self.faults
        )

    def may_have_lost_content(self, node: str | None, start_s: float, end_s: float) -> bool:
        """Return whether a node was wiped, or had to evict, during an interval."""
        is_wiped = self.has_fault("wipe", node, start_s, end_s)
        return is_wiped or self.has_fault("full-disk", node, start_s, end_s)

    def is_alone(self, op: Operation) -> bool:
        """Return whether `op` ran on one of two nodes, after it had noticed the other's outage."""
        return any(
            op.node not in fault.nodes
            and fault.noticed_s < op.start_s
            and op.returned_s < fault.healed_s
            for fault in self.faults
        )

    def may_be_erased(
        self, write: Operation, operations: list[Operation], by_s: float = math.inf
    ) -> bool:
        """Return whether the writer, and each node that exported it in `operations`, was wiped."""
        if write.copies >= 2 or write.is_refused:
            return False
        if not self.has_fault("wipe", write.node, write.start_s, by_s):
            return False
        return all(
            self.has_fault("wipe", read.node, read.start_s, by_s)
            for read in operations
            if read.kind == "export"
            and read.is_acknowledged
            and (read.name, read.value) == (write.name, write.value)
            and write.start_s < read.start_s < by_s
        )

    def save(self, path: Path) -> None:
        path.write_bytes(msgspec.json.format(msgspec.json.encode(self)))

    @classmethod
    def load(cls, path: Path) -> History:
        return msgspec.json.decode(path.read_bytes(), type=cls)


class Violation(Struct, frozen=True):
    """A violated guarantee and the operations that prove it."""

    kind: str
    operations: tuple[Operation, ...] = ()
    detail: str = ""


class Stopwatch:
    """The monotonic clock that all clients of a run share."""

    def __init__(self) -> None:
        self._start_s = time.monotonic()

    def elapsed_s(self) -> float:
        return time.monotonic() - self._start_s
