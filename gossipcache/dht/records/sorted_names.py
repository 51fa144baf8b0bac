"""A sorted set of task names that takes millions of additions in near-linear time."""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator

MAX_SINGLE_INSERTS = 200
"""Beyond this, sorting the whole list is faster."""

Name = tuple[str, str]
"""A task's cid and tag."""


class SortedNames:
    """New names wait in a buffer until they are needed, or are worth a merge."""

    def __init__(self) -> None:
        self._sorted: list[Name] = []
        self._unsorted: dict[Name, None] = {}

    def __iter__(self) -> Iterator[Name]:
        self._merge()
        return iter(self._sorted)

    def add(self, name: Name) -> None:
        if self._find(name) is None:
            self._unsorted[name] = None

    def discard(self, name: Name) -> None:
        self._unsorted.pop(name, None)
        position = self._find(name)
        if position is not None:
            del self._sorted[position]

    def list_from(self, prefix: str, after: Name | None, count: int) -> list[Name]:
        """Return `count` names from where `prefix` would be, whether they start with it or not."""
        self._merge()
        start = bisect_left(self._sorted, (prefix,))
        if after is not None:
            start = max(start, bisect_right(self._sorted, after))
        return self._sorted[start : start + count]

    def has_prefix(self, prefix: str) -> bool:
        return any(cid.startswith(prefix) for cid, _ in self.list_from(prefix, None, 1))

    def merge_if_worthwhile(self) -> None:
        # A merge takes linear time, so we wait for a number of names proportional to that.
        if len(self._unsorted) > len(self._sorted) // 8:
            self._merge()

    def _find(self, name: Name) -> int | None:
        position = bisect_left(self._sorted, name)
        return position if self._sorted[position : position + 1] == [name] else None

    def _merge(self) -> None:
        new, self._unsorted = self._unsorted, {}
        if len(new) > MAX_SINGLE_INSERTS:
            self._sorted += new
            self._sorted.sort()
        else:
            for name in new:
                insort(self._sorted, name)
