"""A scheduler's table of announced tasks and their holders (sans-I/O)."""

import random
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from math import inf

from gossipcache.model.ids import BlobId, NodeId, TaskId, is_internal, is_shard
from gossipcache.protocol.manifest import Manifest, SignedManifest
from gossipcache.protocol.messages.schedule import (
    MAX_TASKS_PER_MESSAGE,
    AnnounceBatch,
    AnnouncedTask,
    AnnounceResponse,
    HeartbeatRequest,
    HeartbeatResponse,
)
from gossipcache.schedule.announced_set import AnnouncedSet
from gossipcache.schedule.shortages import Finding, Shortage, ShortageTable
from gossipcache.schedule.swarm_state import ClusterState, RecordView

HEARTBEAT_TIMEOUT_S = 30.0
"""How long a holder or download session stays registered without a heartbeat."""
MAX_TASKS_PER_PEER = 2_000_000
MAX_TOTAL_ENTRIES = 4_000_000
"""Soft limit on entries from all nodes. Above it, each node is limited to an equal quota."""
MAX_TASKS_WITH_OFFLINE_HOLDERS = 100_000
MAX_OFFLINE_HOLDERS_PER_TASK = 8
"""Prevents a member with many keys from exhausting our memory."""
SPARE_SAMPLE_SIZE = 256
UNDER_REPLICATED_SAMPLE_SIZE = 512
RECOUNT_BATCH_SIZE = 256
BACKLOG_BATCH_SIZE = 256
"""A holder that announces this many tasks at once probably has more."""


@dataclass(slots=True)
class _Shortage:
    """The copies that a task lacks."""

    missing_count: int = 0
    due_at: float | None = None
    """The latest time for its repair, which is set when that is first deferred."""


@dataclass(slots=True, eq=False)
class _Holder:
    """The tasks that one node has announced, and the time at which they expire."""

    node_id: NodeId
    expires_at: float = 0.0
    announced: AnnouncedSet = field(default_factory=AnnouncedSet)
    changed: dict[TaskId, None] = field(default_factory=dict)
    """Tasks whose record is newer than the announced version."""
    unsent_changes: list[TaskId] = field(default_factory=list)
    """The rest of a snapshot of `changed` that heartbeats are paging through."""
    spare: dict[TaskId, None] = field(default_factory=dict)
    """Tasks with more copies than required, of which this node has downloaded one."""
    under_replicated: dict[TaskId, _Shortage] = field(default_factory=dict)
    """Tasks with fewer copies than required, for which this node should request more."""


@dataclass(eq=False)
class HolderTable:
    """A map from each task to the nodes that have announced it.

    The number of entries per node is limited, and a node's entries expire when its heartbeats stop.
    """

    node_id: NodeId
    cluster: ClusterState
    rng: random.Random
    is_downloading: Callable[[TaskId], bool]
    """Returns whether any node has a download session for a task."""

    def __post_init__(self) -> None:
        self.shortages = ShortageTable(self._examine_shortage)
        self._nodes: OrderedDict[NodeId, _Holder] = OrderedDict()
        """Ordered by expiry time."""
        self._holders: dict[TaskId, tuple[_Holder, ...]] = {}
        """Tuples, because most tasks have few holders and a dict is four times as large."""
        self._recount_queue: deque[TaskId] = deque()
        """Tasks that lost a holder. Counting needs the record, and decoding all of a node's records
        in one step would block the event loop."""
        self._entry_count = 0
        """Total number of (node, task) entries."""
        self._offline_holders: OrderedDict[TaskId, tuple[tuple[NodeId, bytes], ...]] = OrderedDict()
        """For each task, the nodes that had a copy when they went offline, and its blob ID."""

    def on_announce(self, batch: AnnounceBatch, sender: NodeId, now: float) -> AnnounceResponse:
        """Apply a batch of announcements. Raises `NotReady` if `sender` is not a live member."""
        self.cluster.require_live_member(sender)
        if batch.fresh:
            self._remove_node(sender)
        if len(batch.held) >= BACKLOG_BATCH_SIZE:
            self.shortages.on_backlog(now)
        holder = self._refresh_holder(sender, now)
        for task_id in batch.withdrawn:
            self._withdraw_entry(holder, task_id)
        return self._add_entries(holder, batch.held)

    def on_heartbeat(
        self, heartbeat: HeartbeatRequest, sender: NodeId, now: float
    ) -> HeartbeatResponse:
        """Keep the sender's entries alive, or request a resync if its digest differs from ours.

        Raises `NotReady` if `sender` is not a live member.
        """
        self.cluster.require_live_member(sender)
        holder = self._nodes.get(sender)
        if holder is None or not _matches_heartbeat(holder.announced, heartbeat):
            return HeartbeatResponse(resync=True)
        self._refresh_holder(sender, now)
        unsent = holder.unsent_changes or list(holder.changed)
        page, holder.unsent_changes = unsent[:MAX_TASKS_PER_MESSAGE], unsent[MAX_TASKS_PER_MESSAGE:]
        return HeartbeatResponse(
            changed=tuple(task_id for task_id in page if task_id in holder.changed),
            has_more=bool(holder.unsent_changes),
        )

    def on_record_changed(self, task_id: TaskId) -> None:
        """Flag the holders that know an older version, and count the task's copies again."""
        if task_id not in self._holders and task_id not in self._offline_holders:
            self._recount(task_id)
            return
        record = self.cluster.record_of(task_id)
        if record is not None and record.manifest is None:
            self._offline_holders.pop(task_id, None)
        for holder in self._holders.get(task_id, ()):
            _flag_change(holder, task_id, record)
        self._recount(task_id)

    def iter_holders(
        self, task_id: TaskId, blob_id: BlobId | None = None
    ) -> Iterator[tuple[NodeId, AnnouncedTask]]:
        """Yield the live nodes that have pieces of a blob, each with an entry for that blob.

        The default is the task's current blob. Without a record, we take each holder's word for it.
        """
        record = self.cluster.record_of(task_id) if blob_id is None else None
        if record is not None:
            if record.manifest is None:
                return
            blob_id = record.manifest.blob_id
        signed = None if blob_id is None else self.cluster.find_manifest(task_id, blob_id)
        for holder in self._holders.get(task_id, ()):
            if not self.cluster.is_alive(holder.node_id):
                continue
            held = holder.announced[task_id]
            if held.blob_id == blob_id or (blob_id is None and held.is_current):
                if signed is None or held.piece_count == signed.manifest.piece_count:
                    yield holder.node_id, held
            elif blob_id is not None and blob_id in held.other_blobs:
                # Only the manifest has the piece count, but any count marks the blob as complete.
                count = 1 if signed is None else signed.manifest.piece_count
                other = AnnouncedTask(task_id, held.version, blob_id, count, count, False)
                yield holder.node_id, other

    def list_copies(self, task_id: TaskId, blob_id: BlobId, piece_count: int) -> list[NodeId]:
        """Return the live nodes that have announced the blob as complete and current.

        This does not decode the record, because a listing calls it for each name.
        """
        return [
            holder.node_id
            for holder in self._holders.get(task_id, ())
            if (held := holder.announced[task_id]).blob_id == blob_id
            and held.is_current
            and held.pieces == held.piece_count == piece_count
            and self.cluster.is_alive(holder.node_id)
        ]

    def select_counted_copies(
        self, current: SignedManifest, copies: Iterable[NodeId]
    ) -> list[NodeId]:
        """Return the `copies` that count toward the required number, and no more than that."""
        required_count = current.manifest.copies
        # Whoever asks for a single copy has chosen where it is, so that any copy will do.
        if required_count > 1:
            unlinked = (
                node_id
                for node_id in copies
                if not self._nodes[node_id].announced[current.task_id].is_linked
            )
            copies = self.cluster.iter_trusted_machines(unlinked)
        return list(islice(copies, required_count))

    def sample_spare(self, node_id: NodeId) -> tuple[TaskId, ...]:
        """Return a random sample of the node's tasks that are spare or whose record has changed."""
        holder = self._nodes.get(node_id) or _Holder(node_id)
        return tuple(islice(self._iter_shuffled(holder.spare | holder.changed), SPARE_SAMPLE_SIZE))

    def sample_under_replicated(
        self, node_id: NodeId, now: float
    ) -> tuple[tuple[TaskId, ...], int]:
        """Return a random sample of the tasks that the node should repair, and their total number.

        Only a task's first live replica reports it, so that replicas with different views do not
        make several holders repair the same task. The total is extrapolated if the sample is full.
        """
        flagged = (self._nodes.get(node_id) or _Holder(node_id)).under_replicated
        restarting = self.cluster.list_restarting()
        sample: list[TaskId] = []
        for drawn, task_id in enumerate(self._iter_shuffled(flagged), start=1):
            is_deferred = self._defer_repair(task_id, flagged[task_id], restarting, now)
            if not is_deferred and self._is_first_live_replica(task_id):
                sample.append(task_id)
            if len(sample) == UNDER_REPLICATED_SAMPLE_SIZE:
                return tuple(sample), len(flagged) * len(sample) // drawn
        return tuple(sample), len(sample)

    def _defer_repair(
        self, task_id: TaskId, shortage: _Shortage, restarting: set[NodeId], now: float
    ) -> bool:
        """Return whether to keep waiting for restarting nodes to announce the missing copies.

        If we know of no offline holder, we may have restarted too, so any of them may have a copy.
        `due_at` keeps other nodes' restarts from deferring such a repair forever.
        """
        offline = [node_id for node_id, _ in self._offline_holders.get(task_id, ())]
        expected = restarting.intersection(offline) if offline else restarting
        if len(expected) < shortage.missing_count:
            return False
        if shortage.due_at is None:
            shortage.due_at = now + self.cluster.repair_grace_period_s
        return now < shortage.due_at

    def mark_offline(self, node_id: NodeId) -> None:
        """Remove a node's entries, and remember which copies it had."""
        holder = self._remove_node(node_id)
        # A live node's heartbeats may have lapsed because we were paused. It will announce again.
        is_down = not self.cluster.is_alive(node_id)
        for task_id in holder.announced:
            held = holder.announced[task_id]
            is_deleted = task_id in holder.changed and self.cluster.get_manifest(task_id) is None
            if is_deleted or not (held.complete and held.is_current):
                continue
            if is_down:
                self.shortages.on_copy_lost(task_id)
            offline = (*self._offline_holders.pop(task_id, ()), (node_id, held.blob_id))
            self._offline_holders[task_id] = offline[:MAX_OFFLINE_HOLDERS_PER_TASK]
        while len(self._offline_holders) > MAX_TASKS_WITH_OFFLINE_HOLDERS:
            self._offline_holders.popitem(last=False)

    def list_offline_holders(self, task_id: TaskId) -> tuple[NodeId, ...]:
        """Return the nodes that had a copy of the task's current blob when they went offline."""
        record = self.cluster.record_of(task_id)
        return tuple(
            node_id
            for node_id, blob_id in self._offline_holders.get(task_id, ())
            if record is None or (record.manifest and record.manifest.blob_id == blob_id)
        )

    def recount_next_batch(self) -> None:
        """Count the copies of some of the tasks that have lost a holder."""
        for _ in range(min(RECOUNT_BATCH_SIZE, len(self._recount_queue))):
            self._recount(self._recount_queue.popleft())

    def next_timeout(self) -> float:
        """Return the time at which a holder expires or `recount_next_batch` is due."""
        if self._recount_queue:
            return -inf
        return next((holder.expires_at for holder in self._nodes.values()), inf)

    def list_expired(self, now: float) -> tuple[NodeId, ...]:
        """Return the nodes whose holder has expired. The caller must `mark_offline` each one."""
        expired = []
        for node_id, holder in self._nodes.items():
            if holder.expires_at > now:
                break
            expired.append(node_id)
        return tuple(expired)

    def _refresh_holder(self, sender: NodeId, now: float) -> _Holder:
        holder = self._nodes.setdefault(sender, _Holder(sender))
        holder.expires_at = now + HEARTBEAT_TIMEOUT_S
        self._nodes.move_to_end(sender)
        return holder

    def _add_entries(self, holder: _Holder, entries: Iterable[AnnouncedTask]) -> AnnounceResponse:
        refused: list[TaskId] = []
        unknown: list[TaskId] = []
        changed: list[TaskId] = []
        for held in entries:
            task_id = held.task_id
            if held.pieces > held.piece_count or not self._can_add_entry(holder, task_id):
                refused.append(task_id)
                self._withdraw_entry(holder, task_id)
                continue
            self._put_entry(holder, held)
            record = self.cluster.record_of(task_id)
            _flag_change(holder, task_id, record)
            is_changed = record is not None and record.version > held.version
            is_unknown = record is None or record.version < held.version
            if is_changed:
                changed.append(task_id)
            elif held.is_current and is_unknown:
                unknown.append(task_id)
        return AnnounceResponse(
            refused=tuple(refused), unknown=tuple(unknown), changed=tuple(changed)
        )

    def _can_add_entry(self, holder: _Holder, task_id: TaskId) -> bool:
        if self.node_id not in self.cluster.replicas_of(task_id):
            return False
        limit = MAX_TASKS_PER_PEER
        if self._entry_count >= MAX_TOTAL_ENTRIES:
            limit = min(limit, MAX_TOTAL_ENTRIES // len(self._nodes))
        return task_id in holder.announced or len(holder.announced) < limit

    def _put_entry(self, holder: _Holder, held: AnnouncedTask) -> None:
        task_id = held.task_id
        holders = self._holders.get(task_id, ())
        if holders and holders[0].announced[task_id] == held:
            # Most holders announce equal entries, so sharing them saves memory.
            held = holders[0].announced[task_id]
        previous = holder.announced.get(task_id)
        holder.announced.put(held)
        if previous is None:
            self._holders[task_id] = (*holders, holder)
            self._entry_count += 1
        self._forget_offline_holder(task_id, holder.node_id)
        if held.complete or (previous is not None and previous.complete):
            self._recount(task_id)

    def _withdraw_entry(self, holder: _Holder, task_id: TaskId) -> None:
        self._forget_offline_holder(task_id, holder.node_id)
        if task_id not in holder.announced:
            return
        held = holder.announced[task_id]
        if held.complete and held.is_current:
            self.shortages.on_copy_lost(task_id)
        holder.announced.remove(task_id)
        for flags in (holder.changed, holder.spare, holder.under_replicated):
            _clear_flag(flags, task_id)
        self._remove_holder(task_id, holder)
        self._recount(task_id)
        for other in self._holders.get(task_id, ()):
            shortage = other.under_replicated.get(task_id)
            if shortage:
                shortage.due_at = -inf  # A drained or corrupt copy will not return.

    def _remove_node(self, node_id: NodeId) -> _Holder:
        """Remove a node's entries from the table and return them."""
        holder = self._nodes.pop(node_id, None) or _Holder(node_id)
        for task_id in holder.announced:
            self._remove_holder(task_id, holder)
        self._recount_queue += holder.announced
        self.recount_next_batch()
        return holder

    def _remove_holder(self, task_id: TaskId, holder: _Holder) -> None:
        self._entry_count -= 1
        others = tuple(other for other in self._holders[task_id] if other is not holder)
        if others:
            self._holders[task_id] = others
        else:
            del self._holders[task_id]

    def _forget_offline_holder(self, task_id: TaskId, node_id: NodeId) -> None:
        offline = self._offline_holders.get(task_id, ())
        others = tuple(holder for holder in offline if holder[0] != node_id)
        if others:
            self._offline_holders[task_id] = others
        else:
            self._offline_holders.pop(task_id, None)

    def _recount(self, task_id: TaskId) -> None:
        """Count the task's copies, and flag it as spare or under-replicated for its holders."""
        holders = self._holders.get(task_id, ())
        if not holders and not self.shortages.is_filed(task_id):
            # A holder usually follows, so the record is not worth decoding yet.
            self.shortages.suspect(task_id, has_copy=False)
            return
        current = self.cluster.get_manifest(task_id)
        copies: dict[NodeId, None] = {}
        if current:
            piece_count = current.manifest.piece_count
            copies = dict.fromkeys(self.list_copies(task_id, current.blob_id, piece_count))
        surplus = 0 if current is None else len(copies) - current.manifest.copies
        repairer, missing_count = None, 0
        if current is not None and copies:
            counted = self.select_counted_copies(current, copies)
            missing_count = current.manifest.copies - len(counted)
            if missing_count:
                repairer = self._choose_repairer(current, copies)
        must_last = current is not None and _must_last(current.manifest)
        lacks_copies = missing_count > 0 or not copies
        if must_last and lacks_copies:
            self.shortages.suspect(task_id, has_copy=bool(copies))
        else:
            self.shortages.clear(task_id)
        for holder in holders:
            # Originals would crowd a publisher's few downloads out of its sample.
            is_download = holder.node_id in copies and not holder.announced[task_id].is_original
            _set_flag(holder.spare, task_id, surplus > 0 and is_download)
            if holder.node_id == repairer:
                holder.under_replicated.setdefault(
                    task_id, _Shortage()
                ).missing_count = missing_count
            else:
                _clear_flag(holder.under_replicated, task_id)

    def _examine_shortage(self, task_id: TaskId) -> Finding | None:
        """Return what the task lacks, or None if it needs nothing or is about to get it."""
        current = self.cluster.get_manifest(task_id)
        if current is None or not _must_last(current.manifest):
            return None
        manifest = current.manifest
        copies = self.list_copies(task_id, current.blob_id, manifest.piece_count)
        if len(self.select_counted_copies(current, copies)) == manifest.copies:
            return None
        if copies and self.is_downloading(task_id) and not self.shortages.is_filed(task_id):
            self.shortages.suspect(task_id, has_copy=True)
            return None
        if self.node_id not in self.cluster.replicas_of(task_id):
            return Finding("not_replica", manifest.expires_at)
        if not copies:
            # The replica that reports the loss may have missed the import, or the deletion.
            self.cluster.repair_record(task_id)
        shortage: Shortage
        if not self._is_first_live_replica(task_id):
            shortage = "reported_elsewhere"
        elif is_shard(manifest.cid):
            shortage = "shard_too_few" if copies else "shard_no_copy"
        else:
            shortage = "too_few" if copies else "no_copy"
        return Finding(shortage, manifest.expires_at)

    def _choose_repairer(self, current: SignedManifest, copies: Collection[NodeId]) -> NodeId:
        """Return the holder that requests missing copies.

        An untrusted holder could neglect that, so it is the last choice.
        """
        ranked = sorted(copies, key=lambda node_id: (node_id != current.publisher, node_id))
        return next(self.cluster.iter_trusted_machines(ranked), ranked[0])

    def _is_first_live_replica(self, task_id: TaskId) -> bool:
        live = filter(self.cluster.is_alive, self.cluster.replicas_of(task_id))
        return next(live, None) == self.node_id

    def _iter_shuffled(self, task_ids: Iterable[TaskId]) -> Iterator[TaskId]:
        """Yield the tasks in random order, shuffling only as many as the caller consumes."""
        remaining = list(task_ids)
        while remaining:
            index = self.rng.randrange(len(remaining))
            remaining[index], remaining[-1] = remaining[-1], remaining[index]
            yield remaining.pop()


def _must_last(manifest: Manifest) -> bool:
    """Return whether a user would miss this content.

    What a mirror fetches is only cached, and an empty file is all in its record.
    """
    is_content = is_shard(manifest.cid) or not is_internal(manifest.cid)
    return manifest.size > 0 and manifest.retention != "cache" and is_content


def _flag_change(holder: _Holder, task_id: TaskId, record: RecordView | None) -> None:
    """Have each heartbeat report a newer record, until the holder announces its version.

    A holder adopts only versions that a quorum has confirmed, so an offer would be reported for as
    long as the outage lasts.
    """
    is_newer = record is not None and record.version > holder.announced[task_id].version
    is_confirmed = record is not None and not record.is_offered
    _set_flag(holder.changed, task_id, is_newer and is_confirmed)


def _set_flag(flags: dict[TaskId, None], task_id: TaskId, value: bool) -> None:
    if value:
        flags[task_id] = None
    else:
        _clear_flag(flags, task_id)


def _clear_flag(flags: dict[TaskId, None] | dict[TaskId, _Shortage], task_id: TaskId) -> None:
    if task_id in flags:
        del flags[task_id]
        if not flags:
            flags.clear()  # Deleting keys does not shrink a dict.


def _matches_heartbeat(announced: AnnouncedSet, heartbeat: HeartbeatRequest) -> bool:
    return len(announced) == heartbeat.entries and announced.digest == heartbeat.set_digest
