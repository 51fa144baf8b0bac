"""A checker of what clients saw of records (linearizability: Herlihy and Wing, 1990).

The model of the records and the simulated clusters use it.
"""

from __future__ import annotations

from dataclasses import dataclass

from gossipcache.model.ids import TaskId


@dataclass(frozen=True)
class Seen:
    """What a client learned: the version of a record, its write, and the write before."""

    begin: float
    end: float
    is_write: bool
    client: str
    key: TaskId
    version: int
    """0: there is no record."""
    write: bytes
    before: bytes
    """Empty if it is not known."""
    is_deletion: bool = False


def check(history: list[Seen], *, may_be_deleted: bool = False) -> str | None:
    """What is wrong with what the clients saw of one record, or None. `may_be_deleted`: some
    deletions got no answer.

    Each version names the write before it. So the order of all writes is known: it must be a single
    chain, in which nobody goes back in time.
    """
    writes: dict[int, bytes] = {}
    deleted = {one.version for one in history if one.is_deletion}
    versions: dict[bytes, int] = {}
    successors: dict[bytes, bytes] = {}
    ended = sorted(history, key=lambda one: one.end)
    floor, at = 0, 0
    for one in sorted(history, key=lambda one: one.begin):
        while at < len(ended) and ended[at].end < one.begin:
            floor, at = max(floor, ended[at].version), at + 1
        if not one.version and (floor in deleted or may_be_deleted):
            continue  # The record was deleted and forgotten.
        if writes.setdefault(one.version, one.write) != one.write:
            return f"two writes have version {one.version}"
        if versions.setdefault(one.write, one.version) != one.version:
            return f"the write {one.write.hex()} took effect twice"
        if one.before and successors.setdefault(one.before, one.write) != one.write:
            return f"two writes replaced {one.before.hex()}"
        if one.version < floor + one.is_write:
            kind = "write" if one.is_write else "read"
            return (
                f"the {kind} of {one.client} from {one.begin:.2f} to {one.end:.2f} gave version "
                f"{one.version}, but {floor} was known before"
            )
    return None
