"""Progress reports, stall diagnoses and results of downloads."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import NodeId
from gossipcache.protocol.manifest import SignedManifest

FaultCause = Literal[
    "unreachable", "silent", "broken", "hostile", "missing", "damaged", "unreadable", "busy"
]
"""Why a parent failed to deliver.

- unreachable: the connection could not be established.
- silent: the parent stopped responding.
- broken: the connection was lost.
- hostile: the parent violated the protocol.
- missing: it does not have the blob or piece.
- damaged: its data is corrupt.
- unreadable: its disk reports errors.
- busy: it has too many children.
"""


@dataclass(frozen=True, slots=True)
class ParentFault:
    """The most recent failure of a parent."""

    parent: NodeId
    cause: FaultCause
    at: float
    """Seconds on the monotonic clock."""


@dataclass(frozen=True, slots=True)
class StallVerdict:
    """The reason for a stalled download, and whether to abort it."""

    waits_for: str
    """A user-facing description of the nodes that hold pieces, and why they are not sending."""
    error: GossipcacheError | None
    """The error to fail the download with, or None to keep waiting."""


StallDiagnoser = Callable[
    [SignedManifest, Sequence[ParentFault], float, bool], Awaitable[StallVerdict]
]
"""Callback that explains a stall, called as `(signed, faults, stalled_s, timed_out)`.

If `timed_out` is true, the verdict must include an error.
"""


@dataclass(frozen=True, slots=True)
class DownloadProgress:
    """A progress report. `resumed_bytes` counts data that was already stored locally."""

    done_bytes: int
    resumed_bytes: int
    bytes_by_source: Mapping[NodeId, int]
    waits_for: str = ""
    """The reason for a stall (see `StallVerdict`), or empty while pieces are arriving."""


@dataclass(frozen=True, slots=True)
class DownloadResult:
    """The result of a completed download, which records where its bytes came from."""

    bytes_by_source: dict[NodeId, int] = field(default_factory=dict)
    resumed_bytes: int = 0
    is_cached: bool = True
    """False if the download bypassed the store."""


DownloadProgressCallback = Callable[[DownloadProgress], None]
DownloadWrittenCallback = Callable[[DownloadResult], None]
