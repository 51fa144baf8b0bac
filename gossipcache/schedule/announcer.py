"""Announce this node's tasks to their record replicas (sans-I/O).

Each replica has an `AnnounceQueue` with at most one request in flight. When the ring changes, we
wait for a short random delay and then *rebalance*: we recompute the replicas of all tasks in
batches, so that neither this node nor a new replica is overloaded.
"""

import heapq
import random
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice
from math import inf

from msgspec.structs import replace

from gossipcache.model.backoff import Backoff
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.codec import take_response_page
from gossipcache.protocol.messages.schedule import (
    ENCODED_ID_BYTES,
    MAX_TASKS_PER_MESSAGE,
    AnnounceBatch,
    AnnouncedTask,
    AnnounceResponse,
    HeartbeatRequest,
    HeartbeatResponse,
)
from gossipcache.schedule.announced_set import AnnouncedSet

HEARTBEAT_INTERVAL_S = 5.0
"""How often holders and download sessions tell a scheduler that they are alive."""
MAX_REANNOUNCE_DELAY_S = 0.5
"""After a ring change, holders spread their announcements over this period."""
PROGRESS_INTERVAL_S = 1.0
"""Minimum interval between progress announcements for a partially downloaded task."""
COPY_BATCH_INTERVAL_S = 0.2
"""How often a run of small downloads, such as a data loader's, is announced."""
MAX_UNBATCHED_COPIES = 8
"""After a pause, this many are announced at once."""
HEARTBEAT_GRACE_S = 1.0
"""How long a heartbeat may be overdue before the replica's last response counts as stale."""
CHANGE_PAGE_INTERVAL_S = 0.02
"""The interval between heartbeats while a replica has more change notices for us."""
CHANGE_NOTICE_TTL_S = 60.0
"""How long a notice counts unless it is repeated, because its write may never have committed."""
REBALANCE_BATCH_SIZE = 2000
"""How many tasks to reassign to new replicas at a time after a ring change."""
REBALANCE_INTERVAL_S = 0.02
REQUEST_BACKOFF = Backoff(first_s=0.25, longest_s=30.0)
REJECTION_BACKOFF = Backoff(first_s=1.0, longest_s=60.0)
_ENTRY_OVERHEAD_BYTES = 22
"""An upper bound on the encoded size of an `AnnouncedTask` without its IDs."""


@dataclass(frozen=True, slots=True)
class SendToReplica:
    """Send `message` to `replica`, then call `Announcer.on_response` or `Announcer.on_failure`."""

    replica: NodeId
    message: AnnounceBatch | HeartbeatRequest


@dataclass(frozen=True, slots=True)
class ReportUnknown:
    """Report local tasks for which a replica has no record, or an older one than we know."""

    task_ids: tuple[TaskId, ...]


@dataclass(frozen=True, slots=True)
class ReportChanged:
    """Report local tasks for which a replica has a newer record than we know."""

    task_ids: tuple[TaskId, ...]


AnnouncerEffect = SendToReplica | ReportUnknown | ReportChanged


@dataclass(eq=False)
class Announcer:
    """The state machine that keeps replicas up to date on which tasks this node holds.

    `replicas_of` and `is_alive` must reflect the current ring and membership.
    """

    replicas_of: Callable[[TaskId], tuple[NodeId, ...]]
    is_alive: Callable[[NodeId], bool]
    rng: random.Random

    def __post_init__(self) -> None:
        self._local_tasks: dict[TaskId, AnnouncedTask] = {}
        self._replicas: dict[TaskId, tuple[NodeId, ...]] = {}
        self._queues: dict[NodeId, AnnounceQueue] = {}
        self._changed_at: dict[TaskId, float] = {}
        """When a replica last reported a newer record than the one in our entry."""
        self._rebalance_queue: deque[TaskId] = deque()
        """Tasks whose replicas must be recomputed after a ring change."""
        self._rebalance_at = inf
        self._copy_batch_at = -inf
        """When the latest batch of small downloads was or will be due."""

    def announce(self, entry: AnnouncedTask, now: float) -> None:
        """Queue an announcement for a task.

        New and completed tasks are sent immediately. Progress updates are coalesced for
        `PROGRESS_INTERVAL_S`, and a run of small downloads for `COPY_BATCH_INTERVAL_S`.
        """
        task_id = entry.task_id
        previous = self._local_tasks.get(task_id)
        if entry == previous:
            return
        self._local_tasks[task_id] = entry
        if previous is not None and previous.version != entry.version:
            self._changed_at.pop(task_id, None)
        is_progress = (
            previous is not None
            and not previous.complete
            and not entry.complete
            and replace(previous, pieces=entry.pieces) == entry
        )
        is_batched = previous is None and _is_small_copy(entry) and self._join_copy_batch(now)
        self._update_replicas(task_id)
        for replica in self._replicas[task_id]:
            queue = self._queues[replica]
            if is_progress:
                queue.schedule_task(task_id, now + PROGRESS_INTERVAL_S)
            elif is_batched:
                del queue.ready[task_id]
                queue.schedule_task(task_id, self._copy_batch_at)
            else:
                queue.ready[task_id] = None

    def _join_copy_batch(self, now: float) -> bool:
        """Count a small download as a token bucket does, and return whether it has to wait."""
        if self._copy_batch_at <= now:
            earliest = now - MAX_UNBATCHED_COPIES * COPY_BATCH_INTERVAL_S
            self._copy_batch_at = max(self._copy_batch_at, earliest) + COPY_BATCH_INTERVAL_S
        return self._copy_batch_at > now

    def expedite(self, task_ids: Iterable[TaskId]) -> None:
        """Send the announcements of these tasks without waiting for others to join them."""
        for task_id in task_ids:
            for replica in self._replicas.get(task_id, ()):
                queue = self._queues[replica]
                if task_id in queue.due_at and task_id not in queue.rejections:
                    queue.ready[task_id] = None

    def withdraw(self, task_id: TaskId) -> None:
        """Queue the withdrawal of a task that this node no longer holds."""
        if self._local_tasks.pop(task_id, None) is None:
            return
        self._changed_at.pop(task_id, None)
        for replica in self._replicas.pop(task_id):
            self._withdraw_from(replica, task_id)

    def is_held(self, task_id: TaskId) -> bool:
        return task_id in self._local_tasks

    def list_replicas(self) -> list[NodeId]:
        """Return the replicas to which we announce."""
        return list(self._queues)

    def on_members_changed(self, now: float) -> None:
        """Reset the queues of dead replicas, and shorten the backoff of live ones."""
        delay = self.rng.random() * MAX_REANNOUNCE_DELAY_S
        for replica, queue in list(self._queues.items()):
            if not self.is_alive(replica):
                self._queues[replica] = AnnounceQueue(
                    queue.assigned_count, ready=self._list_assigned(replica)
                )
            else:
                queue.retry_at = min(queue.retry_at, now + delay)

    def on_ring_changed(self, now: float) -> None:
        """Schedule the replicas of every task to be recomputed."""
        self.on_members_changed(now)
        self._rebalance_queue = deque(dict.fromkeys([*self._rebalance_queue, *self._local_tasks]))
        delay = self.rng.random() * MAX_REANNOUNCE_DELAY_S
        self._rebalance_at = min(self._rebalance_at, now + delay)

    def on_response(
        self, sent: SendToReplica, response: AnnounceResponse | HeartbeatResponse, now: float
    ) -> list[AnnouncerEffect]:
        """Process a replica's response to `sent`."""
        queue = self._queues.get(sent.replica, AnnounceQueue())
        if not queue.finish_request(sent.message):
            return []
        queue.record_success()
        if isinstance(sent.message, AnnounceBatch) and isinstance(response, AnnounceResponse):
            unknown = self._on_batch_response(queue, sent.message, response, now)
        else:
            unknown = ()
        if isinstance(response, HeartbeatResponse):
            self._on_heartbeat_response(sent.replica, queue, response, now)
        effects: list[AnnouncerEffect] = [ReportUnknown(unknown)] if unknown else []
        changed = self._filter_same_version(queue, response.changed)
        if changed:
            self._changed_at |= dict.fromkeys(changed, now)
            effects.append(ReportChanged(changed))
        return effects

    def _on_batch_response(
        self, queue: AnnounceQueue, batch: AnnounceBatch, response: AnnounceResponse, now: float
    ) -> tuple[TaskId, ...]:
        """Record what the replica accepted, and return the tasks whose record it lacks."""
        # Later batches do not postpone the heartbeat, or a busy node would get no change notices.
        if batch.fresh:
            queue.heartbeat_at = now + HEARTBEAT_INTERVAL_S * self._random_jitter()
        for held in batch.held:
            queue.announced.put(held)
        for task_id in (*batch.withdrawn, *response.refused):
            queue.announced.remove(task_id)
        needs_retry = {*response.refused, *response.unknown}
        for held in batch.held:
            if held.task_id in needs_retry:
                queue.schedule_retry(held.task_id, now, self._random_jitter())
            else:
                queue.rejections.pop(held.task_id, None)
        return self._filter_same_version(queue, response.unknown)

    def _on_heartbeat_response(
        self, replica: NodeId, queue: AnnounceQueue, response: HeartbeatResponse, now: float
    ) -> None:
        interval_s = CHANGE_PAGE_INTERVAL_S if response.has_more else HEARTBEAT_INTERVAL_S
        queue.heartbeat_at = now + interval_s * self._random_jitter()
        if response.resync:
            queue.resync(self._list_assigned(replica))

    def _filter_same_version(
        self, queue: AnnounceQueue, task_ids: Iterable[TaskId]
    ) -> tuple[TaskId, ...]:
        """Return the local tasks that still have the version that the replica responded to."""
        unchanged = []
        for task_id in task_ids:
            held, announced = self._local_tasks.get(task_id), queue.announced.get(task_id)
            if held is not None and announced is not None and announced.version == held.version:
                unchanged.append(task_id)
        return tuple(unchanged)

    def on_failure(self, sent: SendToReplica, now: float) -> None:
        """Handle a failed request by scheduling a retry with exponential backoff.

        This does nothing if `sent` has already completed.
        """
        queue = self._queues.get(sent.replica, AnnounceQueue())
        if not queue.finish_request(sent.message):
            return
        if isinstance(sent.message, AnnounceBatch):
            queue.requeue(sent.message)
        queue.back_off(now, self._random_jitter())

    def is_update_delivered(self, task_id: TaskId) -> bool:
        """Return whether the task's latest announcement or withdrawal has been delivered.

        Replicas that rejected the entry or are unreachable are skipped, but an announcement must
        have reached at least one replica.
        """
        held = self._local_tasks.get(task_id)
        if held is None:
            return not any(
                queue.has_sent(task_id) for queue in self._queues.values() if queue.failures == 0
            )
        is_announced = False
        for replica in self._replicas[task_id]:
            queue = self._queues[replica]
            if queue.announced.get(task_id) == held:
                is_announced = True
            elif not (queue.failures > 0 or task_id in queue.rejections):
                return False
        return is_announced

    def is_announced(self, task_id: TaskId) -> bool:
        """Return whether at least one replica has the task's current entry."""
        held = self._local_tasks.get(task_id)
        return held is not None and any(
            queue.announced.get(task_id) == held for queue in self._queues.values()
        )

    def is_recently_acknowledged(self, task_id: TaskId, now: float) -> bool:
        """Return whether a replica that has the task's record has confirmed our version.

        The replica must have responded recently. Otherwise this node may have been suspended or
        partitioned, and may have missed a change.
        """
        if now < self._changed_at.get(task_id, -inf) + CHANGE_NOTICE_TTL_S:
            return False
        held = self._local_tasks.get(task_id)
        return held is not None and any(
            queue.announced.get(task_id) == held
            and task_id not in queue.rejections
            and now <= queue.heartbeat_at + HEARTBEAT_GRACE_S
            for queue in self._queues.values()
        )

    def next_timeout(self) -> float:
        """Return the monotonic time at which to call `handle_timeout`, which may be in the past."""
        return min([self._rebalance_at, *(queue.next_send_at for queue in self._queues.values())])

    def handle_timeout(self, now: float) -> list[AnnouncerEffect]:
        """Continue any rebalancing, and return the requests that are due."""
        if self._rebalance_at <= now:
            self._rebalance_next_batch(now)
        effects: list[AnnouncerEffect] = []
        for replica, queue in list(self._queues.items()):
            queue.mark_due_tasks_ready(now)
            if queue.next_send_at <= now:
                effects += self._start_next_request(replica, queue, now)
            if not (queue.assigned_count or queue.announced or queue.in_flight):
                del self._queues[replica]
        return effects

    def _update_replicas(self, task_id: TaskId) -> bool:
        """Move the task to the queues of its current replicas, and return whether they changed."""
        previous = self._replicas.get(task_id, ())
        replicas = _intern_replicas(self.replicas_of(task_id))
        self._replicas[task_id] = replicas
        for replica in previous:
            if replica not in replicas:
                self._withdraw_from(replica, task_id)
        for replica in replicas:
            if replica not in previous:
                queue = self._queues.setdefault(replica, AnnounceQueue())
                queue.assigned_count += 1
                queue.ready[task_id] = None
        return replicas != previous

    def _list_assigned(self, replica: NodeId) -> dict[TaskId, None]:
        return {task_id: None for task_id, nodes in self._replicas.items() if replica in nodes}

    def _withdraw_from(self, replica: NodeId, task_id: TaskId) -> None:
        queue = self._queues.get(replica)
        if queue is not None:
            queue.assigned_count -= 1
            queue.rejections.pop(task_id, None)
            queue.ready[task_id] = None

    def _rebalance_next_batch(self, now: float) -> None:
        for _ in range(min(REBALANCE_BATCH_SIZE, len(self._rebalance_queue))):
            task_id = self._rebalance_queue.popleft()
            if task_id in self._local_tasks and self._update_replicas(task_id):
                for replica in self._replicas[task_id]:
                    self._queues[replica].rejections.pop(task_id, None)
        self._rebalance_at = now + REBALANCE_INTERVAL_S if self._rebalance_queue else inf

    def _start_next_request(
        self, replica: NodeId, queue: AnnounceQueue, now: float
    ) -> list[AnnouncerEffect]:
        if not self.is_alive(replica):
            queue.back_off(now, self._random_jitter())
            return []
        is_heartbeat_due = bool(queue.announced) and queue.heartbeat_at <= now
        # A failed batch goes first, because the digests differ if the replica did apply it.
        if queue.failures or not is_heartbeat_due:
            queue.in_flight = self._build_batch(replica, queue)
        if queue.in_flight is None and is_heartbeat_due:
            queue.in_flight = HeartbeatRequest(
                entries=len(queue.announced), set_digest=queue.announced.digest
            )
        return [] if queue.in_flight is None else [SendToReplica(replica, queue.in_flight)]

    def _build_batch(self, replica: NodeId, queue: AnnounceQueue) -> AnnounceBatch | None:
        held: list[AnnouncedTask] = []
        withdrawn: list[TaskId] = []
        while queue.ready and not held and not withdrawn:
            ready = islice(queue.ready, MAX_TASKS_PER_MESSAGE)
            for task_id in take_response_page(ready, self._estimate_entry_size):
                del queue.ready[task_id]
                announced = queue.announced.get(task_id)
                if replica not in self._replicas.get(task_id, ()):
                    if announced is not None:
                        withdrawn.append(task_id)
                elif announced != self._local_tasks[task_id] or task_id in queue.rejections:
                    held.append(self._local_tasks[task_id])
        if not queue.ready:
            queue.ready.clear()  # Deleting keys does not shrink a dict.
        if not held and not withdrawn:
            return None
        fresh, queue.needs_reset = queue.needs_reset, False
        return AnnounceBatch(fresh=fresh, held=tuple(held), withdrawn=tuple(withdrawn))

    def _estimate_entry_size(self, task_id: TaskId) -> int:
        held = self._local_tasks.get(task_id)
        id_count = 1 if held is None else 2 + len(held.other_blobs)
        return _ENTRY_OVERHEAD_BYTES + id_count * ENCODED_ID_BYTES

    def _random_jitter(self) -> float:
        return 0.8 + 0.4 * self.rng.random()


def _is_small_copy(entry: AnnouncedTask) -> bool:
    """Return whether another node has the content too, and no swarm waits for ours."""
    is_finished_download = entry.complete and not entry.is_original
    return is_finished_download and entry.is_current and entry.piece_count <= 1


@lru_cache(maxsize=4096)
def _intern_replicas(replicas: tuple[NodeId, ...]) -> tuple[NodeId, ...]:
    """Return a shared tuple, because many tasks have the same replicas."""
    return replicas


@dataclass(slots=True)
class AnnounceQueue:
    """This node's announcement state for one replica."""

    assigned_count: int = 0
    """The number of local tasks that the ring assigns to this replica."""
    announced: AnnouncedSet = field(default_factory=AnnouncedSet)
    ready: dict[TaskId, None] = field(default_factory=dict)
    """Tasks to consider for the next batch."""
    timers: list[tuple[float, TaskId]] = field(default_factory=list)
    """A heap of tasks by due time. Entries that disagree with `due_at` are stale."""
    due_at: dict[TaskId, float] = field(default_factory=dict)
    rejections: dict[TaskId, int] = field(default_factory=dict)
    """How many times in a row the replica has rejected each task or lacked its record."""
    in_flight: AnnounceBatch | HeartbeatRequest | None = None
    needs_reset: bool = True
    failures: int = 0
    retry_at: float = -inf
    heartbeat_at: float = inf

    def schedule_task(self, task_id: TaskId, at: float) -> None:
        """Schedule a task to be sent at time `at`, unless it is already due earlier."""
        if at < self.due_at.get(task_id, inf):
            self.due_at[task_id] = at
            heapq.heappush(self.timers, (at, task_id))

    def mark_due_tasks_ready(self, now: float) -> None:
        """Move the tasks whose timers have expired to `ready`."""
        while self.timers and self.timers[0][0] <= now:
            at, task_id = heapq.heappop(self.timers)
            if self.due_at.get(task_id) == at:
                del self.due_at[task_id]
                self.ready[task_id] = None

    def has_sent(self, task_id: TaskId) -> bool:
        """Return whether the replica has an announcement of the task, or is receiving one."""
        if self.announced.get(task_id) is not None:
            return True
        batch = self.in_flight
        return isinstance(batch, AnnounceBatch) and task_id in (held.task_id for held in batch.held)

    def finish_request(self, message: AnnounceBatch | HeartbeatRequest) -> bool:
        """Clear the in-flight request. Return False if `message` is not the one in flight."""
        if self.in_flight is not message:
            return False
        self.in_flight = None
        return True

    def requeue(self, batch: AnnounceBatch) -> None:
        """Put the tasks of a failed batch back at the front of the queue."""
        self.needs_reset = self.needs_reset or batch.fresh
        task_ids = (*(held.task_id for held in batch.held), *batch.withdrawn)
        self.ready = dict.fromkeys(task_ids) | self.ready

    def resync(self, assigned: dict[TaskId, None]) -> None:
        """Queue every task again, because the replica's copy of our set is out of sync."""
        self.needs_reset = True
        self.announced = AnnouncedSet()
        self.ready = assigned

    def record_success(self) -> None:
        """Reset the backoff."""
        self.failures = 0
        self.retry_at = -inf

    def back_off(self, now: float, jitter: float) -> None:
        """Delay the next request with exponential backoff. `jitter` is a factor close to 1."""
        delay = REQUEST_BACKOFF.compute_delay_s(self.failures)
        self.failures += 1
        self.retry_at = now + delay * jitter

    def schedule_retry(self, task_id: TaskId, now: float, jitter: float) -> None:
        """Schedule a rejected task to be announced again, with exponential backoff."""
        rejections = self.rejections.get(task_id, 0)
        self.rejections[task_id] = rejections + 1
        delay = REJECTION_BACKOFF.compute_delay_s(rejections)
        self.schedule_task(task_id, now + delay * jitter)

    @property
    def next_send_at(self) -> float:
        """The time at which the next request is due, which is never while one is in flight."""
        if self.in_flight is not None:
            return inf
        if self.ready:
            return self.retry_at
        task_at = self.timers[0][0] if self.timers else inf
        heartbeat_at = self.heartbeat_at if self.announced else inf
        return max(min(task_at, heartbeat_at), self.retry_at)
