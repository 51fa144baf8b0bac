"""Core: tells the right replicas what this node holds.

For each replica there is a *line*: what was announced, what waits, and at most one statement in
flight. After a change of the ring, tasks are handled in slices after a short random delay, so that
neither this node nor a new replica is flooded.
"""

from __future__ import annotations

import heapq
import random
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from gossipcache.model.config import ScheduleConfig
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.messages.schedule import (
    MAX_BATCH_ENTRIES,
    AnnounceBatch,
    AnnouncedTask,
    AnnounceResponse,
    DeletionProof,
    HeartbeatRequest,
    HeartbeatResponse,
)
from gossipcache.schedule.announced_set import HeldSet

PROGRESS_INTERVAL_S = 1.0
"""How often the number of pieces of a partial task is announced."""
HEARTBEAT_GRACE_S = 1.0
"""If a heartbeat is later than this, the replica's last answer is no longer recent."""
SWEEP_TASKS = 2000
"""Number of tasks in one slice after a change of the ring."""
SWEEP_INTERVAL_S = 0.02
RETRY_S = 0.25
MAX_RETRY_S = 30.0
ENTRY_RETRY_S = 1.0
MAX_ENTRY_RETRY_S = 60.0
_MAX_DOUBLINGS = 10


@dataclass(frozen=True, slots=True)
class Send:
    """Send `message` to `replica`. Then call `answered` or `failed`."""

    replica: NodeId
    message: AnnounceBatch | HeartbeatRequest


@dataclass(frozen=True, slots=True)
class RestoreRecord:
    """A replica lacks the record of a task that this node holds."""

    task_id: TaskId


@dataclass(frozen=True, slots=True)
class DropDeleted:
    """A replica proves that a task was deleted that this node holds."""

    proof: DeletionProof


Effect = Send | RestoreRecord | DropDeleted


class Announcer:
    """All that this node announces. `replicas_of` and `is_alive` read the current ring and
    membership."""

    def __init__(
        self,
        config: ScheduleConfig,
        replicas_of: Callable[[TaskId], tuple[NodeId, ...]],
        is_alive: Callable[[NodeId], bool],
        rng: random.Random,
    ) -> None:
        self._config = config
        self._replicas_of = replicas_of
        self._is_alive = is_alive
        self._rng = rng
        self._held: dict[TaskId, AnnouncedTask] = {}
        self._replicas: dict[TaskId, tuple[NodeId, ...]] = {}
        self._lines: dict[NodeId, Line] = {}
        self._sweep: deque[TaskId] = deque()
        """Tasks whose replicas have to be looked up again."""
        self._sweep_at = float("inf")

    def hold(self, held: AnnouncedTask, now: float) -> None:
        """This node now holds this many pieces of a task. New and complete tasks are announced at
        once, progress within a second."""
        task_id = TaskId(held.task_id)
        before = self._held.get(task_id)
        if held == before:
            return
        self._held[task_id] = held
        is_progress = (
            before is not None
            and before.manifest_name == held.manifest_name
            and not before.complete
            and not held.complete
        )
        self._route(task_id)
        for replica in self._replicas[task_id]:
            line = self._lines[replica]
            if is_progress:
                line.ready_at(task_id, now + PROGRESS_INTERVAL_S)
            else:
                line.ready[task_id] = None

    def drop(self, task_id: TaskId) -> None:
        """This node no longer holds the task."""
        if self._held.pop(task_id, None) is None:
            return
        for replica in self._replicas.pop(task_id):
            self._unwant(replica, task_id)

    def members_changed(self, now: float) -> None:
        """Members died or came back. Announcements move away from dead replicas."""
        delay = self._rng.random() * self._config.reannounce_delay_s
        for replica, line in list(self._lines.items()):
            if not self._is_alive(replica):
                self._lines[replica] = line.hung_up()
            else:
                line.retry_at = min(line.retry_at, now + delay)

    def ring_changed(self, now: float) -> None:
        """The ring has changed: the replicas of all tasks are looked up again."""
        self.members_changed(now)
        self._sweep = deque(dict.fromkeys([*self._sweep, *self._held]))
        delay = self._rng.random() * self._config.reannounce_delay_s
        self._sweep_at = min(self._sweep_at, now + delay)

    def answered(
        self, sent: Send, reply: AnnounceResponse | HeartbeatResponse, now: float
    ) -> list[Effect]:
        """The replica has answered a message."""
        line = self._lines.get(sent.replica, Line())
        if not line.ends(sent.message):
            return []
        line.succeeded(now + self._config.lease_interval_s * self._jitter())
        if isinstance(sent.message, AnnounceBatch) and isinstance(reply, AnnounceResponse):
            return self._batch_answered(line, sent.message, reply, now)
        if isinstance(reply, HeartbeatResponse) and reply.resync:
            line.start_afresh()
        return [
            DropDeleted(proof) for proof in reply.deleted if TaskId(proof.task_id) in self._held
        ]

    def _batch_answered(
        self, line: Line, batch: AnnounceBatch, reply: AnnounceResponse, now: float
    ) -> list[Effect]:
        proofs = {TaskId(proof.task_id): proof for proof in reply.deleted}
        not_taken = dict.fromkeys((*reply.refused, *reply.mismatched, *proofs))
        for held in batch.held:
            if held.task_id not in not_taken:
                line.told.put(held)
        for task_id in (*batch.withdrawn, *not_taken):
            line.told.remove(TaskId(task_id))
        unsettled = {*not_taken, *reply.unknown}
        for held in batch.held:
            if held.task_id in unsettled:
                line.try_again(TaskId(held.task_id), now, self._jitter())
            else:
                line.tries.pop(TaskId(held.task_id), None)
        asked = {held.task_id for held in batch.held}
        return [
            *(DropDeleted(proof) for task_id, proof in proofs.items() if task_id in asked),
            *(
                RestoreRecord(TaskId(task_id))
                for task_id in (*reply.unknown, *reply.mismatched)
                if task_id in asked
            ),
        ]

    def failed(self, sent: Send, now: float) -> None:
        """No answer came. While the replica is alive, this is tried again, with longer and longer
        pauses."""
        line = self._lines.get(sent.replica, Line())
        if not line.ends(sent.message):
            return
        if isinstance(sent.message, AnnounceBatch):
            line.requeue(sent.message)
        line.back_off(now, self._jitter())

    def is_settled(self, task_id: TaskId) -> bool:
        """Whether one replica knows the current state of the task, and each other replica does too
        or cannot. Does not count replicas that refused the entry, or could not be reached last
        time."""
        held = self._held.get(task_id)
        if held is None:
            return not any(
                task_id in line.ready or line.told.get(task_id) is not None
                for line in self._lines.values()
                if line.failures == 0
            )
        is_told = False
        for replica in self._replicas[task_id]:
            line = self._lines[replica]
            if line.told.get(task_id) == held:
                is_told = True
            elif not (line.failures > 0 or task_id in line.tries):
                return False
        return is_told

    def is_told(self, task_id: TaskId) -> bool:
        """Whether a replica knows the current state of the task."""
        held = self._held.get(task_id)
        return held is not None and any(
            line.told.get(task_id) == held for line in self._lines.values()
        )

    def is_taken(self, task_id: TaskId, now: float) -> bool:
        """Whether a replica that has the task's record has accepted this node's copy. The replica's
        last answer must be recent. Otherwise this node may have been suspended or cut off, and may
        not know of a deletion."""
        held = self._held.get(task_id)
        return held is not None and any(
            line.told.get(task_id) == held
            and task_id not in line.tries
            and now <= line.heartbeat_at + HEARTBEAT_GRACE_S
            for line in self._lines.values()
        )

    def next_timeout(self) -> float | None:
        """When to call `handle_timeout`: monotonic s, in the past for at once, or None."""
        due = [at for line in self._lines.values() if (at := line.next_at) is not None]
        earliest = min([self._sweep_at, *due])
        return earliest if earliest < float("inf") else None

    def handle_timeout(self, now: float) -> list[Effect]:
        """What to send now."""
        if self._sweep_at <= now:
            self._sweep_slice(now)
        effects: list[Effect] = []
        for replica, line in list(self._lines.items()):
            line.ripen(now)
            due = line.next_at
            if due is not None and due <= now:
                effects += self._next_message(replica, line, now)
            if not (line.wanted or line.told or line.under_way):
                del self._lines[replica]
        return effects

    def _route(self, task_id: TaskId) -> bool:
        """Adjusts the lines to the current replicas of the task. Returns whether there are new
        replicas."""
        before = self._replicas.get(task_id, ())
        replicas = self._replicas_of(task_id)
        self._replicas[task_id] = replicas
        for replica in before:
            if replica not in replicas:
                self._unwant(replica, task_id)
        for replica in replicas:
            line = self._lines.setdefault(replica, Line())
            if task_id not in line.wanted:
                line.wanted[task_id] = None
                line.ready[task_id] = None
        return replicas != before

    def _unwant(self, replica: NodeId, task_id: TaskId) -> None:
        line = self._lines.get(replica)
        if line is not None:
            line.wanted.pop(task_id, None)
            line.tries.pop(task_id, None)
            line.ready[task_id] = None

    def _sweep_slice(self, now: float) -> None:
        for _ in range(min(SWEEP_TASKS, len(self._sweep))):
            task_id = self._sweep.popleft()
            if task_id in self._held and self._route(task_id):
                for replica in self._replicas[task_id]:
                    self._lines[replica].tries.pop(task_id, None)
        self._sweep_at = now + SWEEP_INTERVAL_S if self._sweep else float("inf")

    def _next_message(self, replica: NodeId, line: Line, now: float) -> list[Effect]:
        if not self._is_alive(replica):
            line.back_off(now, self._jitter())
            return []
        line.under_way = self._next_batch(line)
        if line.under_way is None and line.told and line.heartbeat_at <= now:
            line.under_way = HeartbeatRequest(entries=len(line.told), set_digest=line.told.digest)
        return [] if line.under_way is None else [Send(replica, line.under_way)]

    def _next_batch(self, line: Line) -> AnnounceBatch | None:
        held: list[AnnouncedTask] = []
        withdrawn: list[TaskId] = []
        while line.ready and len(held) + len(withdrawn) < MAX_BATCH_ENTRIES:
            task_id = next(iter(line.ready))
            del line.ready[task_id]
            told = line.told.get(task_id)
            if task_id not in line.wanted:
                if told is not None:
                    withdrawn.append(task_id)
            elif told != self._held[task_id] or task_id in line.tries:
                held.append(self._held[task_id])
        if not held and not withdrawn:
            return None
        fresh, line.fresh = line.fresh, False
        return AnnounceBatch(fresh=fresh, held=tuple(held), withdrawn=tuple(withdrawn))

    def _jitter(self) -> float:
        return 0.8 + 0.4 * self._rng.random()


@dataclass(slots=True)
class Line:
    """The announcements of this node to one replica."""

    wanted: dict[TaskId, None] = field(default_factory=dict)
    """The tasks that this node holds and this replica keeps."""
    told: HeldSet = field(default_factory=HeldSet)
    ready: dict[TaskId, None] = field(default_factory=dict)
    """The tasks to look at for the next batch."""
    later: list[tuple[float, TaskId]] = field(default_factory=list)
    """A heap with the times when tasks become ready. An entry is void if `due` has another time."""
    due: dict[TaskId, float] = field(default_factory=dict)
    tries: dict[TaskId, int] = field(default_factory=dict)
    """How often the replica did not accept an entry."""
    under_way: AnnounceBatch | HeartbeatRequest | None = None
    fresh: bool = True
    failures: int = 0
    retry_at: float = float("-inf")
    heartbeat_at: float = float("inf")

    def ready_at(self, task_id: TaskId, at: float) -> None:
        """Makes a task ready at this time, or at an earlier one that is set already."""
        if at < self.due.get(task_id, float("inf")):
            self.due[task_id] = at
            heapq.heappush(self.later, (at, task_id))

    def ripen(self, now: float) -> None:
        """Makes all tasks ready whose time has come."""
        while self.later and self.later[0][0] <= now:
            at, task_id = heapq.heappop(self.later)
            if self.due.get(task_id) == at:
                del self.due[task_id]
                self.ready[task_id] = None

    def ends(self, message: AnnounceBatch | HeartbeatRequest) -> bool:
        """The message was answered, or has failed. Returns False if it was given up before."""
        if self.under_way is not message:
            return False
        self.under_way = None
        return True

    def requeue(self, batch: AnnounceBatch) -> None:
        """Puts the entries of a batch first in the queue again."""
        self.fresh = self.fresh or batch.fresh
        task_ids = (*(held.task_id for held in batch.held), *batch.withdrawn)
        self.ready = {TaskId(task_id): None for task_id in task_ids} | self.ready

    def start_afresh(self) -> None:
        """The replica has lost all announcements of this node."""
        self.fresh = True
        self.told = HeldSet()
        self.ready = dict(self.wanted)

    def hung_up(self) -> Line:
        """The line after the replica has died, with nothing announced."""
        return Line(wanted=self.wanted, ready=dict(self.wanted))

    def succeeded(self, heartbeat_at: float) -> None:
        """The replica answered. The next heartbeat is due at this time."""
        self.failures = 0
        self.retry_at = float("-inf")
        self.heartbeat_at = heartbeat_at

    def back_off(self, now: float, jitter: float) -> None:
        """Waits before the next statement, longer after each failure. `jitter` is about 1."""
        delay = min(MAX_RETRY_S, RETRY_S * 2 ** min(self.failures, _MAX_DOUBLINGS))
        self.failures += 1
        self.retry_at = now + delay * jitter

    def try_again(self, task_id: TaskId, now: float, jitter: float) -> None:
        """The same for one task whose entry the replica did not accept."""
        tries = self.tries.get(task_id, 0)
        self.tries[task_id] = tries + 1
        delay = min(MAX_ENTRY_RETRY_S, ENTRY_RETRY_S * 2 ** min(tries, _MAX_DOUBLINGS))
        self.ready_at(task_id, now + delay * jitter)

    @property
    def next_at(self) -> float | None:
        """When the next statement is due, if any."""
        if self.under_way is not None:
            return None
        waiting: Iterable[float] = (
            [float("-inf")] if self.ready else [at for at, _ in self.later[:1]]
        )
        due = min([*waiting, self.heartbeat_at if self.told else float("inf")])
        return max(due, self.retry_at)
