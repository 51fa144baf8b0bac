"""Look up the entries of a snapshot's table as a file system does: without following symlinks."""

from bisect import bisect_left
from collections.abc import Iterator

from gossipcache.protocol.listing import DirectoryEntry, TreeEntry, derive_sort_key
from gossipcache.protocol.snapshot_table import Row, SnapshotTable


class EntryTree:
    """The entries of a table, and the directories that they imply. The root has the empty path."""

    def __init__(self, table: SnapshotTable) -> None:
        self._table = table
        self._count = table.summary.entry_count

    def find(self, path: bytes) -> TreeEntry | None:
        if not path:
            return DirectoryEntry(path)
        found = self._table.find_file(path)
        if found is not None and found[0] < self._count:
            return found[1]
        index = self._search(derive_sort_key(path))
        if index == self._count:
            return None
        entry = self._table.rows[index].entry
        if entry.path == path:
            return entry
        return DirectoryEntry(path) if entry.path.startswith(path + b"/") else None

    def iter_children(self, directory: bytes) -> Iterator[TreeEntry]:
        prefix = directory and directory + b"/"
        index = self._search(derive_sort_key(prefix))
        while index < self._count:
            entry = self._table.rows[index].entry
            if not entry.path.startswith(prefix):
                return
            slash_at = entry.path.find(b"/", len(prefix))
            if slash_at < 0:
                yield entry
                index += 1
            else:
                path = entry.path[:slash_at]
                yield DirectoryEntry(path)
                index = self._search(derive_sort_key(path) + b"\1")  # That follows all below it.

    def _search(self, key: bytes) -> int:
        return bisect_left(self._table.rows, key, 0, self._count, key=_get_sort_key)


def _get_sort_key(row: Row) -> bytes:
    return derive_sort_key(row.entry.path)
