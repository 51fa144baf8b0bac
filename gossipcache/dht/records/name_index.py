"""Core: the tasks of one scheduler by name.

The replica knows tasks by their ids, which do not tell the names. So the names are kept beside it,
in order. They are read from the records when a node asks for a page.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from itertools import chain

from gossipcache.dht.records.acceptor import Replica, replicas_of
from gossipcache.dht.records.mutations import record_of
from gossipcache.model.ids import NODE_ID_BYTES, NodeId, TaskId
from gossipcache.protocol.codec import MAX_RESPONSE_ROWS_BYTES
from gossipcache.protocol.messages.records import (
    MAX_LISTED_HOLDERS,
    MAX_TASKS_PER_PAGE,
    ListedTask,
    ListTasksRequest,
    ListTasksResponse,
    TaskName,
)

MAX_LEARNED = 200
"""How many names are read before other work goes on. This takes about 3 ms. More names than these
are sorted together."""
MAX_SCANNED = 2000
"""A page looks at so many names. Most of them can be of deleted tasks."""
_ROW_BYTES = 80
"""Most bytes of a task in a message, beside its name and its holders."""

_Name = tuple[str, str, TaskId]
"""The cid, the tag, and the id of a task."""


class Names:
    """The names of the tasks in `replica`."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._sorted: list[_Name] = []
        """A name stays here until a page finds that its task was deleted."""
        self._new: dict[_Name, None] = {}

    def learn(self) -> bool:
        """Reads the names in some new records, the latest first. Call this until it returns
        False."""
        unnamed, registers = self._replica.unnamed, self._replica.registers
        for _ in range(min(MAX_LEARNED, len(unnamed))):
            key, _ = unnamed.popitem()
            record = record_of(registers[key].value)
            if record is not None and record.manifest is not None:
                manifest = record.manifest.manifest
                self._new[manifest.cid, manifest.tag, key] = None
        return bool(unnamed)

    def page(
        self,
        message: ListTasksRequest,
        now_s: float,
        copies: Callable[[TaskId, bytes], Sequence[NodeId]],
    ) -> ListTasksResponse:
        """The next tasks in order, as many as fit into a message. `copies` returns the nodes that
        have all pieces of a manifest."""
        self._sort()
        start = bisect_left(self._sorted, (message.prefix,))
        if message.after is not None:
            after = message.after.cid, message.after.tag
            start = max(start, bisect_right(self._sorted, after, key=lambda name: name[:2]))
        scanned = self._sorted[start : start + MAX_SCANNED]
        last = scanned[-1] if start + MAX_SCANNED < len(self._sorted) else None
        before: _Name | None = None
        tasks: list[ListedTask] = []
        left_bytes = MAX_RESPONSE_ROWS_BYTES
        for name in scanned:
            if not name[0].startswith(message.prefix):
                last = None
                break
            if (task := self._listed(name, now_s, copies)) is not None:
                left_bytes -= _size_bytes(task)
                if left_bytes < 0 or len(tasks) == MAX_TASKS_PER_PAGE:
                    last = before
                    break
                tasks.append(task)
            before = name
        return ListTasksResponse(
            tasks=tuple(tasks), until=None if last is None else TaskName(*last[:2])
        )

    def _listed(
        self, name: _Name, now_s: float, copies: Callable[[TaskId, bytes], Sequence[NodeId]]
    ) -> ListedTask | None:
        key = name[2]
        record = record_of(self._replica.find(key).value)
        if record is None or (task := record.manifest) is None:
            del self._sorted[bisect_left(self._sorted, name)]
            return None
        manifest = task.manifest
        if manifest.is_expired(now_s):
            return None
        if self._replica.me not in replicas_of(self._replica.ring.members, key):
            return None  # Such a record can be outdated.
        holders = copies(key, task.hash)
        return ListedTask(
            TaskName(manifest.cid, manifest.tag),
            record.version,
            manifest.size,
            manifest.created_at,
            task.publisher,
            len(holders),
            tuple(holders[:MAX_LISTED_HOLDERS]),
        )

    def _sort(self) -> None:
        new, self._new = self._new, {}
        if len(new) > MAX_LEARNED:
            self._sorted = sorted(dict.fromkeys(chain(self._sorted, new)))
            return
        for name in new:
            at = bisect_left(self._sorted, name)
            if self._sorted[at : at + 1] != [name]:
                self._sorted.insert(at, name)


def _size_bytes(task: ListedTask) -> int:
    """Most bytes that the task takes in a message."""
    name_bytes = len(task.name.cid.encode()) + len(task.name.tag.encode())
    return name_bytes + len(task.holders) * (NODE_ID_BYTES + 1) + _ROW_BYTES
