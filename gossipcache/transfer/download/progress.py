"""The progress and the result of a download."""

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
"""Why a parent gave nothing: no connection · no answer · the connection broke · the parent broke
the protocol · it lacks the task or the piece · wrong bytes · disk errors · too many children."""


@dataclass(frozen=True, slots=True)
class ParentFault:
    """The last fault of one parent."""

    parent: NodeId
    cause: FaultCause
    at: float
    """Monotonic seconds."""


@dataclass(frozen=True, slots=True)
class StallVerdict:
    """Why a download gets no pieces, and whether to give up."""

    waits_for: str
    """The nodes that have pieces, and why they send none. For users."""
    error: GossipcacheError | None
    """The error that ends the download. None: it goes on waiting."""


StallDiagnoser = Callable[
    [SignedManifest, Sequence[ParentFault], float, bool], Awaitable[StallVerdict]
]
"""Finds out why a download gets nothing. Called with the task, the faults of its parents, for how
long nothing has come (s), and whether the time is over. In this case it must return an error."""


@dataclass(frozen=True, slots=True)
class DownloadProgress:
    """The progress in bytes. `resumed_bytes` were in the store before."""

    done_bytes: int
    resumed_bytes: int
    bytes_by_source: Mapping[NodeId, int]
    waits_for: str = ""
    """See `StallVerdict`; empty while pieces come in."""


@dataclass(frozen=True, slots=True)
class DownloadResult:
    """Where the bytes of a complete download came from."""

    bytes_by_source: dict[NodeId, int] = field(default_factory=dict)
    resumed_bytes: int = 0
    is_cached: bool = True
    """Whether the content is in the store now."""


OnProgress = Callable[[DownloadProgress], None]
OnWritten = Callable[[DownloadResult], None]
