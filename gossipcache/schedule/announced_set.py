"""A set of announced tasks with an incrementally updated digest.

The digest is a sum of entry hashes (AdHash; Bellare and Micciancio, 1997), so each update takes
constant time. It does not need to be collision resistant, because a node can only misrepresent its
own set.
"""

import hashlib
import struct
from collections.abc import Iterator

from gossipcache.model.ids import TaskId
from gossipcache.protocol.messages.schedule import ANNOUNCED_SET_DIGEST_BYTES, AnnouncedTask

_SET_DIGEST_MASK = (1 << 8 * ANNOUNCED_SET_DIGEST_BYTES) - 1


class AnnouncedSet:
    """The tasks that one node has announced to one replica.

    Both sides keep a copy and compare digests on every heartbeat.
    """

    def __init__(self) -> None:
        self._entries: dict[TaskId, AnnouncedTask] = {}
        self._hash_sum = 0

    def __len__(self) -> int:
        return len(self._entries)

    def __iter__(self) -> Iterator[TaskId]:
        return iter(self._entries)

    def __contains__(self, task_id: TaskId) -> bool:
        return task_id in self._entries

    def __getitem__(self, task_id: TaskId) -> AnnouncedTask:
        return self._entries[task_id]

    def get(self, task_id: TaskId) -> AnnouncedTask | None:
        return self._entries.get(task_id)

    def put(self, entry: AnnouncedTask) -> None:
        """Add or replace the entry for a task."""
        task_id = entry.task_id
        self.remove(task_id)
        self._entries[task_id] = entry
        self._hash_sum += _hash_entry(entry)

    def remove(self, task_id: TaskId) -> None:
        """Remove the entry for a task, if present."""
        entry = self._entries.pop(task_id, None)
        if entry is not None:
            self._hash_sum -= _hash_entry(entry)

    @property
    def digest(self) -> bytes:
        """A 16-byte hash of the set that is independent of insertion order."""
        return (self._hash_sum & _SET_DIGEST_MASK).to_bytes(ANNOUNCED_SET_DIGEST_BYTES, "big")


def _hash_entry(entry: AnnouncedTask) -> int:
    flags = entry.is_current, entry.is_linked, entry.is_original
    numbers = struct.pack(">QII???", entry.version, entry.pieces, entry.piece_count, *flags)
    data = b"".join((entry.task_id, entry.blob_id, numbers, *entry.other_blobs))
    return int.from_bytes(
        hashlib.blake2b(data, digest_size=ANNOUNCED_SET_DIGEST_BYTES).digest(), "big"
    )
