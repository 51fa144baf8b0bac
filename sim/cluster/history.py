"""The history of one name, as its clients have observed it.

A record's versions increase, so checking that reads are linearizable needs no search: a read must
not return a version below any that was observed before the read began.
"""

import math
from dataclasses import dataclass, field

IN_DOUBT_S = 30.0
"""How long after it has failed a write may still take effect."""


@dataclass(eq=False)
class Mutation:
    """An attempt to publish or to delete a name. Times are virtual."""

    is_delete: bool
    started_at: float
    floor: int
    """The name's `floor` when the attempt began."""
    content: bytes | None = None
    """The imported bytes, if this is an import of a file."""
    ends_at: float = math.inf
    """The time after which the attempt can no longer take effect."""
    is_acknowledged: bool = False
    machine: str = ""
    """Where it was run, if it is a write."""
    is_provisional: bool = False
    """Whether it may be replayed at any time, so that the clock does not order it."""


@dataclass(eq=False)
class NameHistory:
    """What has been written to a name, and which versions clients have seen.

    Attributes:
        contents: Everything that was imported under this name, successfully or not, by digest.
        sources: The names that were copied or moved to this one, successfully or not.
        digests: The digest of each version that a client has seen.
        floor: The lowest version that can still be current.
        floor_raised_at: When `floor` last changed.
    """

    contents: dict[str, bytes] = field(default_factory=dict)
    sources: list[NameHistory] = field(default_factory=list)
    digests: dict[int, str] = field(default_factory=dict)
    mutations: list[Mutation] = field(default_factory=list)
    floor: int = 0
    floor_raised_at: float = 0.0

    def collect_contents(self) -> dict[str, bytes]:
        """Return everything that this name may have referred to, by digest."""
        found: dict[str, bytes] = {}
        histories = [self]
        for history in histories:  # The list grows during iteration.
            found |= history.contents
            histories += [source for source in history.sources if source not in histories]
        return found

    def raise_floor(self, version: int, now: float) -> None:
        if version > self.floor:
            self.floor, self.floor_raised_at = version, now

    def may_be_replaced(self, write: Mutation, current: bytes | None) -> bool:
        """Return whether another mutation can have replaced `write`, given the final content.

        A failed write counts only if the name has ended up with its content.
        """
        for other in self.mutations:
            if other is write or other.ends_at <= write.started_at:
                continue
            is_current = current is not None and other.content in (None, current)
            if other.is_acknowledged or other.is_delete or is_current:
                return True
        return False

    def may_be_undone(self, mutation: Mutation) -> bool:
        """Return whether a delete may have followed this write, or a write this delete."""
        return any(
            other.is_provisional or other.ends_at > mutation.started_at
            for other in self.mutations
            if other.is_delete != mutation.is_delete
        )
