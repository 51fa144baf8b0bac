"""What a holder has announced to a replica, with one hash over all of it.

The hash is additive (AdHash, Bellare and Micciancio 1997), so each change is cheap. It need not
resist attackers, since a node can only misstate its own set.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

from gossipcache.model.ids import TaskId
from gossipcache.protocol.messages.schedule import SET_DIGEST_BYTES, AnnouncedTask

_SET_DIGEST_MASK = (1 << 8 * SET_DIGEST_BYTES) - 1


class HeldSet:
    """What one node has announced to one replica, with its hash. Both sides keep it."""

    def __init__(self) -> None:
        self._held: dict[TaskId, AnnouncedTask] = {}
        self._sum = 0

    def __len__(self) -> int:
        return len(self._held)

    def __iter__(self) -> Iterator[TaskId]:
        return iter(self._held)

    def __contains__(self, task_id: TaskId) -> bool:
        return task_id in self._held

    def get(self, task_id: TaskId) -> AnnouncedTask | None:
        """What the node holds of a task, or None."""
        return self._held.get(task_id)

    def put(self, held: AnnouncedTask) -> None:
        """Adds the entry of a task, or replaces it."""
        task_id = TaskId(held.task_id)
        self.remove(task_id)
        self._held[task_id] = held
        self._sum += _entry_hash(held)

    def remove(self, task_id: TaskId) -> None:
        """Removes the entry of a task, if there is one."""
        held = self._held.pop(task_id, None)
        if held is not None:
            self._sum -= _entry_hash(held)

    @property
    def digest(self) -> bytes:
        """The hash of the whole set (16 bytes). It does not depend on the order of changes."""
        return (self._sum & _SET_DIGEST_MASK).to_bytes(SET_DIGEST_BYTES, "big")


def _entry_hash(held: AnnouncedTask) -> int:
    numbers = held.pieces.to_bytes(8, "big") + held.piece_count.to_bytes(8, "big")
    entry = held.task_id + held.manifest_name + numbers
    return int.from_bytes(hashlib.blake2b(entry, digest_size=SET_DIGEST_BYTES).digest(), "big")
