"""A checker of what clients saw of records (linearizability: Herlihy and Wing, 1990).

The model of the records and the simulated clusters use it.
"""

from __future__ import annotations

from dataclasses import dataclass

from gossipcache.model.ids import TaskId


@dataclass(frozen=True)
class HistoryEntry:
    """What a client learned: the version of a record, its write, and the write before."""

    begin: float
    end: float
    is_write: bool
    client: str
    key: TaskId
    version: int
    """0: there is no record."""
    write: bytes
    previous_write: bytes
    """Empty if it is not known."""
    is_deletion: bool = False


def check_linearizable(history: list[HistoryEntry], *, may_be_deleted: bool = False) -> str | None:
    """What is wrong with what the clients saw of one record, or None. `may_be_deleted`: some
    deletions got no answer.

    Each version names the write before it. So the order of all writes is known: it must be a single
    chain, in which nobody goes back in time.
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
            continue  # The record was deleted and forgotten.
        if writes.setdefault(entry.version, entry.write) != entry.write:
            return f"two writes have version {entry.version}"
        if versions.setdefault(entry.write, entry.version) != entry.version:
            return f"the write {entry.write.hex()} took effect twice"
        if (
            entry.previous_write
            and successors.setdefault(entry.previous_write, entry.write) != entry.write
        ):
            return f"two writes replaced {entry.previous_write.hex()}"
        if entry.version < floor + entry.is_write:
            kind = "write" if entry.is_write else "read"
            return (
                f"the {kind} of {entry.client} from {entry.begin:.2f} to {entry.end:.2f} gave version "
                f"{entry.version}, but {floor} was known before"
            )
    return None
