"""Find a store's tasks by the start of their names. The catalog is keyed by a hash of the name."""

import threading
from collections.abc import Iterable

from sortedcontainers import SortedList

from gossipcache.model.ids import TASK_ID_BYTES, TaskId
from gossipcache.transfer.store.rows import Reference

_END = b"\xff"
"""Sorts after every byte of UTF-8."""


class NameIndex:
    """A sorted list of tasks. All methods are thread-safe.

    Mirrored content is listed under its upstream name, because that is the one that users see.
    """

    def __init__(self, references: Iterable[Reference] = ()) -> None:
        """Create an index from one reference of each task."""
        self._lock = threading.Lock()
        self._keys = SortedList(map(_build_key, references))

    def replace(self, old: Reference | None, new: Reference | None) -> None:
        """Follow a change of the reference that represents a task."""
        old_key, new_key = (item and _build_key(item) for item in (old, new))
        if old_key == new_key:
            return
        with self._lock:
            if old_key:
                self._keys.remove(old_key)
            if new_key:
                self._keys.add(new_key)

    def list_tasks(self, prefix: str) -> list[TaskId]:
        """Return the tasks whose name starts with `prefix`."""
        start = _encode(prefix)
        with self._lock:
            keys = list(self._keys.irange(start, start + _END))
        return [TaskId(key[-TASK_ID_BYTES:]) for key in keys]


def _build_key(reference: Reference) -> bytes:
    """Return the name and the id in one object, which takes a third of the space of a tuple."""
    return b"\0".join((_encode(reference.upstream or reference.cid), reference.task_id))


def _encode(name: str) -> bytes:
    return name.encode(errors="surrogatepass")
