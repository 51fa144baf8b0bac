"""Check histories of record operations for linearizability (Herlihy and Wing, 1990).

Used by both the record model tests and the simulated clusters.
"""

from dataclasses import dataclass

from gossipcache.model.ids import TaskId


@dataclass(frozen=True)
class HistoryEntry:
    """A completed read or write, with the record version that the client observed."""

    begin: float
    end: float
    is_write: bool
    client: str
    key: TaskId
    version: int
    """Zero if the record does not exist."""
    write: bytes
    previous_write: bytes
    """ID of the write that this one replaced, or empty if unknown."""
    is_deletion: bool = False


def find_linearizability_violation(
    history: list[HistoryEntry], *, may_be_deleted: bool = False
) -> str | None:
    """Return a description of the first anomaly in one record's history, or None.

    Each version identifies the write that it replaced, so no search is needed: the writes must form
    a single chain that is consistent with real-time order. Set `may_be_deleted` if the outcome of
    some deletions is unknown.
    """
    writes: dict[int, bytes] = {}
    deleted = {entry.version for entry in history if entry.is_deletion}
    versions: dict[bytes, int] = {}
    successors: dict[bytes, bytes] = {}
    ended = sorted(history, key=lambda entry: entry.end)
    floor, cursor = 0, 0
    for entry in sorted(history, key=lambda entry: entry.begin):
        while cursor < len(ended) and ended[cursor].end < entry.begin:
            floor, cursor = max(floor, ended[cursor].version), cursor + 1
        if not entry.version and (floor in deleted or may_be_deleted):
            continue  # The record was deleted and its tombstone has expired.
        if writes.setdefault(entry.version, entry.write) != entry.write:
            return f"two writes have version {entry.version}"
        if versions.setdefault(entry.write, entry.version) != entry.version:
            return f"write {entry.write.hex()} took effect twice"
        if (
            entry.previous_write
            and successors.setdefault(entry.previous_write, entry.write) != entry.write
        ):
            return f"two writes replaced {entry.previous_write.hex()}"
        if entry.version < floor + entry.is_write:
            kind = "write" if entry.is_write else "read"
            return (
                f"stale {kind} by {entry.client} from {entry.begin:.2f} to {entry.end:.2f}: "
                f"returned version {entry.version} after {floor} had been observed"
            )
    return None
