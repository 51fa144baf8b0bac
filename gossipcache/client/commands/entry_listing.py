"""Look up the entries of many paths with one listing, instead of a request for each.

A copy or a deletion needs versions and holders, which a listing of paths lacks. That one also opens
the imported directories, and so fails for one that has lost its holders and is to be deleted.
"""

from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass
from operator import attrgetter

from gossipcache.client.transport.api import ControlClient
from gossipcache.model.results import ClusterEntry
from gossipcache.requests import ListRequest

_AFTER_SLASH = chr(ord("/") + 1)


@dataclass(frozen=True)
class ListedEntries:
    """The entries that have some names or lie below them, sorted by name."""

    entries: tuple[ClusterEntry, ...] = ()
    is_degraded: bool = False

    def find(self, name: str, tag: str) -> ClusterEntry | None:
        return next(iter(self._select(name, f"{name}\0", tag)), None)

    def list_below(self, name: str, tag: str) -> list[ClusterEntry]:
        """Return the entries of the folder `name`, including its marker."""
        if not name:
            return [entry for entry in self.entries if entry.tag == tag]
        return self._select(f"{name}/", name + _AFTER_SLASH, tag)

    def _select(self, start: str, stop: str, tag: str) -> list[ClusterEntry]:
        first, end = (bisect_left(self.entries, at, key=attrgetter("name")) for at in (start, stop))
        return [entry for entry in self.entries[first:end] if entry.tag == tag]


def list_entries(client: ControlClient, names: Iterable[str]) -> ListedEntries:
    """List what has one of `names` or lies below it. The pages between them are skipped."""
    wanted = set(filter(None, names))
    if not wanted:
        return ListedEntries()
    prefix, last = min(wanted), max(wanted)
    while not last.startswith(prefix):
        prefix = prefix[:-1]
    ranges = sorted(
        [(name, f"{name}\0") for name in wanted]
        + [(f"{name}/", name + _AFTER_SLASH) for name in wanted]
    )
    entries: list[ClusterEntry] = []
    is_degraded, cursor = False, ("", "")
    for start, stop in ranges:
        while cursor[0] < stop:
            cursor = max(cursor, (_find_predecessor(start), ""))
            after_name = cursor[0] if cursor[0] and cursor[0] >= prefix else None
            page = client.send(ListRequest(prefix, after_name, cursor[1], all=True, strict=True))
            entries += page.entries
            is_degraded |= page.degraded
            if page.next is None:
                return ListedEntries(tuple(entries), is_degraded)
            cursor = page.next
    return ListedEntries(tuple(entries), is_degraded)


def _find_predecessor(name: str) -> str:
    """Return a text that sorts shortly before `name`."""
    last = ord(name[-1])
    return name[:-1] + (chr(min(last - 1, ord("~"))) if last > 1 else "")
