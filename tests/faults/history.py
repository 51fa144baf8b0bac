"""The record of one run. All times are seconds since the run started."""

from __future__ import annotations

import math
import re
import time
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct

OperationKind = Literal[
    "create", "replace", "swap", "delete",
    "export", "get", "read", "export-digest", "export-local",
]  # fmt: skip
"""`create` is a plain import, and `swap` is an import with `--if-digest`."""

WRITE_KINDS = ("create", "replace", "swap", "delete")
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
    """The label of the content that was written or read. No two writes have the same label."""
    expected: str | None = None
    """The label of the content whose digest was passed to `--digest` or `--if-digest`."""
    digest: str | None = None
    """The digest in the result."""
    copies: int = 0
    """The number of complete copies that an import reported."""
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
        # A partial delete has taken effect, although an offline node still has a copy.
        return self.outcome == "ok" or (self.kind == "delete" and self.outcome == "partial")

    @property
    def is_degraded(self) -> bool:
        """Whether the client was told that no quorum has confirmed the outcome."""
        return any(re.search("quorum|(is|are) offline", t) for t in (*self.warnings, self.error))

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
    end_s: float | None = None
    erases_data: bool = False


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
    conflict_copies: list[str] = []
    """The digests that were listed under conflict tags at the end."""
    incidents: list[str] = []
    """Failures outside any operation, such as a node that exited or logged a traceback."""

    def save(self, path: Path) -> None:
        path.write_bytes(msgspec.json.format(msgspec.json.encode(self)))

    @classmethod
    def load(cls, path: Path) -> History:
        return msgspec.json.decode(path.read_bytes(), type=cls)


class Stopwatch:
    """The monotonic clock that all clients of a run share."""

    def __init__(self) -> None:
        self._start_s = time.monotonic()

    def elapsed_s(self) -> float:
        return time.monotonic() - self._start_s
