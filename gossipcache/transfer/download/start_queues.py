"""Let downloads take turns to look for their first parent.

Each start costs the scheduler a session, and a parent a handshake. Every holder has a queue of its
own, so that a slow one delays only the blobs that no other node has. Holders are looked up only in
a burst, because no download has to wait otherwise.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

import trio

from gossipcache.model.ids import NodeId, TaskId
from gossipcache.net.interface import RoundTrips
from gossipcache.system.work_queue import Job, WorkQueue
from gossipcache.transfer.store.rows import Reference

MAX_STARTING_DOWNLOADS = 8
"""For each holder."""
START_PATIENCE_S = 5.0
"""If none of those has found a parent for this long, waiting is useless, so all others start."""

HolderFinder = Callable[[TaskId], Awaitable[Sequence[NodeId]]]
"""Returns the other nodes that have all of a task's current blob, as far as that is known."""


@dataclass
class StartQueues:
    """The downloads of a node that have not reached a parent yet."""

    round_trips: RoundTrips
    find_holders: HolderFinder

    def __post_init__(self) -> None:
        self._queues: dict[NodeId, WorkQueue] = {}
        self._holders: dict[Job, NodeId] = {}
        """The queue of each job that is waiting or starting."""
        self._job_counts = Counter[NodeId]()

    def try_enter(self, job: Job, reference: Reference) -> bool:
        """Start `job` and return True, unless so many are starting that it may have to wait."""
        if len(self._holders) >= MAX_STARTING_DOWNLOADS:
            return False
        return self._assign(job, reference.signed.publisher).try_enter(job)

    async def enter(self, job: Job, reference: Reference) -> None:
        """Wait for a turn at the least busy holder. Call `leave` even if this is cancelled."""
        self.leave(job)
        holders: Sequence[NodeId] = ()
        if reference.is_current:  # The schedulers list only the holders of that version.
            with trio.move_on_after(START_PATIENCE_S):
                holders = await self.find_holders(reference.task_id)
        holder = min(holders, key=self._job_counts.__getitem__, default=reference.signed.publisher)
        await self._assign(job, holder).enter(job)

    def leave(self, job: Job) -> None:
        """Record that `job` has reached a parent, or has ended. This is idempotent."""
        holder = self._holders.pop(job, None)
        if holder is None:
            return
        self._queues[holder].leave(job)
        self._job_counts[holder] -= 1
        if not self._job_counts[holder]:
            del self._job_counts[holder], self._queues[holder]

    def _assign(self, job: Job, holder: NodeId) -> WorkQueue:
        if holder not in self._queues:
            get_patience_s = partial(self.round_trips.extend, START_PATIENCE_S, holder)
            self._queues[holder] = WorkQueue(
                MAX_STARTING_DOWNLOADS, get_patience_s, releases_all=True
            )
        self._holders[job] = holder
        self._job_counts[holder] += 1
        return self._queues[holder]
