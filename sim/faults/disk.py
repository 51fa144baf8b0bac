"""Disk faults."""

from typing import Literal

from sim.faults.base import Fault


class DiskFull(Fault, frozen=True, kw_only=True, tag="disk-full"):
    """A node's free disk space drops to `free_bytes`."""

    node: str
    free_bytes: int = 0
    for_s: float


class ReadError(Fault, frozen=True, kw_only=True, tag="read-error"):
    """The next `count` disk reads fail with EIO."""

    node: str
    count: int = 1
    for_s: float


class DiskOutage(Fault, frozen=True, kw_only=True, tag="disk-outage"):
    """A disk fails for `for_s` seconds, and then returns with all its data.

    If only `reads` fail, metadata and writes still work, as they do from the kernel's caches.
    """

    node: str
    failing: Literal["reads", "everything"] = "reads"
    error: Literal["EIO", "ESTALE", "EACCES"] = "EIO"
    after_reads: int = 0
    """How many reads succeed first. A start takes no virtual time, so no timer can interrupt it."""
    for_s: float


class WriteError(Fault, frozen=True, kw_only=True, tag="write-error"):
    """The next `count` disk writes fail with EIO."""

    node: str
    count: int = 1
    for_s: float


class SyncError(Fault, frozen=True, kw_only=True, tag="sync-error"):
    """The next `count` syncs fail with EIO, and the affected writes never become durable.

    See Rebello et al., "Can Applications Recover from fsync Failures?", 2020.
    """

    node: str
    count: int = 1
    for_s: float


class TornWrite(Fault, frozen=True, kw_only=True, tag="torn-write"):
    """Power fails halfway through the next write that spans more than one sector."""

    node: str
    for_s: float


class LostWrite(Fault, frozen=True, kw_only=True, tag="lost-write"):
    """The next write of at least `min_bytes` is acknowledged but never reaches the disk."""

    node: str
    min_bytes: int = 1
    for_s: float


class MisdirectedWrite(Fault, frozen=True, kw_only=True, tag="misdirected-write"):
    """The next write of at least `min_bytes` lands at the wrong offset or in an older file."""

    node: str
    min_bytes: int = 1
    for_s: float


class BitRot(Fault, frozen=True, kw_only=True, tag="bit-rot"):
    """One bit of a stored file flips."""

    node: str
    path: str
    offset: int


class SlowSync(Fault, frozen=True, kw_only=True, tag="slow-sync"):
    """Every sync takes `seconds` longer."""

    node: str
    seconds: float
    for_s: float


class ReadOnlyDisk(Fault, frozen=True, kw_only=True, tag="read-only-disk"):
    """A node's disk is remounted read-only (EROFS)."""

    node: str
    for_s: float


class VanishedFile(Fault, frozen=True, kw_only=True, tag="vanished-file"):
    """A file is unlinked without the node's knowledge. Open handles remain valid."""

    node: str
    path: str


DiskFault = (
    DiskFull
    | ReadError
    | DiskOutage
    | WriteError
    | SyncError
    | TornWrite
    | LostWrite
    | MisdirectedWrite
    | BitRot
    | SlowSync
    | ReadOnlyDisk
    | VanishedFile
)
