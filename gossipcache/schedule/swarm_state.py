"""The scheduler's data model: download sessions, swarms, and its view of the cluster."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Protocol

from gossipcache.errors import NotReady
from gossipcache.model.ids import BlobId, NodeId, TaskId
from gossipcache.protocol.bitmap import full_bitmap, range_to_bitmap
from gossipcache.protocol.manifest import SignedManifest, SignedTombstone
from gossipcache.protocol.messages.schedule import PieceNeed
from gossipcache.protocol.swarm import NO_CROSS_ZONE_PLAN, CrossZonePlan

MAX_BANS_PER_CHILD = 64
STARVATION_TIMEOUT_S = 30.0
"""How long a parent or stripe fetcher may deliver nothing before it stops counting as a source."""

SwarmKey = tuple[TaskId, BlobId]


class RecordView(Protocol):
    """The parts of a task record that the scheduler reads."""

    @property
    def manifest(self) -> SignedManifest | None:
        """The task's current manifest."""

    @property
    def tombstone(self) -> SignedTombstone | None:
        """The tombstone, if the task has been deleted."""

    @property
    def previous(self) -> SignedManifest | None:
        """The manifest that the current one replaced."""

    @property
    def version(self) -> int:
        """A number that increases with every write."""

    @property
    def is_offered(self) -> bool:
        """Whether this is a holder's offer, which stands in for a record without a quorum."""


class RingView(Protocol):
    """The parts of `gossipcache.dht.ring.Ring` that this package uses."""

    @property
    def digest(self) -> bytes:
        """An identifier that changes whenever the ring does."""

    def replicas(self, task_id: TaskId) -> tuple[NodeId, ...]:
        """Return the task's replicas, starting with its owner."""


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The scheduler's view of records, the ring and membership."""

    record_of: Callable[[TaskId], RecordView | None]
    """Looks up a task in this node's record replica."""
    replicas_of: Callable[[TaskId], tuple[NodeId, ...]]
    is_alive: Callable[[NodeId], bool]
    zone_of: Callable[[NodeId], str]
    """Returns a node's zone. Nodes without a configured zone all belong to the zone `""`."""
    list_restarting: Callable[[], set[NodeId]] = set
    """Returns the nodes that went down within the grace period, and are not gone for good."""
    repair_grace_period_s: float = 0.0
    iter_trusted_machines: Callable[[Iterable[NodeId]], Iterator[NodeId]] = iter
    """Yields the first trusted node of each machine among the given nodes."""
    repair_record: Callable[[TaskId], None] = lambda _task_id: None
    """Has the live replicas of a task's record agree on it soon."""

    def require_live_member(self, node_id: NodeId) -> None:
        """Raise `NotReady` unless the node is a live member.

        This bounds our memory use: the number of members is limited, but anyone with the cluster
        secret can create any number of keys.
        """
        if not self.is_alive(node_id):
            raise NotReady("the scheduler does not know this node yet")

    def get_manifest(self, task_id: TaskId) -> SignedManifest | None:
        """Return the task's current manifest, unless its record is missing or deleted."""
        record = self.record_of(task_id)
        return None if record is None else record.manifest

    def find_manifest(self, task_id: TaskId, blob_id: BlobId) -> SignedManifest | None:
        """Return the task's current or previous manifest, or their patch, that has the blob."""
        record = self.record_of(task_id)
        known = () if record is None else (record.manifest, record.previous)
        return next(filter(None, (signed.find_blob(blob_id) for signed in known if signed)), None)

    def is_deleted(self, task_id: TaskId, generation: int) -> bool:
        """Return whether the task has a tombstone that applies to `generation`.

        Generations only approximate the order of writes. That suffices to end a download early,
        because the child's store decides whether the content stays.
        """
        record = self.record_of(task_id)
        deletion = None if record is None else record.tombstone
        return deletion is not None and deletion.manifest.manifest.generation >= generation


@dataclass(slots=True)
class ParentBan:
    """A temporary ban on assigning a parent to one child. `until` is a monotonic time."""

    until: float
    duration_s: float


@dataclass(slots=True, eq=False)
class ChildSession:
    """The scheduler's state for one node that is downloading one blob of a task."""

    node_id: NodeId
    task_id: TaskId
    blob_id: BlobId
    generation: int
    publisher: NodeId
    session: int
    piece_count: int
    have: int
    """Bitmap of the pieces that the child has."""
    expires_at: float
    registered_at: float = -inf
    last_progress_at: float = -inf
    """When the child last reported a new piece."""
    need: PieceNeed = field(default_factory=PieceNeed)
    zone: str = ""
    previous_parents: tuple[NodeId, ...] = ()
    """The parents that the child had before it failed over to this replica."""
    parents: tuple[NodeId, ...] = ()
    last_received_at: dict[NodeId, float] = field(default_factory=dict)
    """When each parent last delivered data, initially the time it was assigned."""
    cross_zone: CrossZonePlan = NO_CROSS_ZONE_PLAN
    """The parents in other zones and the stripes to fetch from them."""
    version: int = 0
    depth: int = 1
    """Distance in hops from a complete holder."""
    is_complete: bool = False
    """Whether the child has finished downloading and we are waiting for its announcement."""
    last_assigned_at: float = -inf
    reassign_at: float = inf
    banned: dict[NodeId, ParentBan] = field(default_factory=dict)

    @property
    def swarm_key(self) -> SwarmKey:
        return self.task_id, self.blob_id

    @property
    def missing_pieces(self) -> int:
        """Bitmap of the pieces that the child does not have."""
        return ~self.have & full_bitmap(self.piece_count)

    @property
    def needed_pieces(self) -> int:
        """Bitmap of the missing pieces that the child needs now, which is 0 if it is idle."""
        pieces = range(self.piece_count)[self.need.start : self.need.stop]
        return ~self.have & range_to_bitmap(pieces) if pieces else 0

    def is_starved_by(self, parent: NodeId, now: float) -> bool:
        """Return whether `parent` has delivered nothing for `STARVATION_TIMEOUT_S`."""
        return now >= self.last_received_at.get(parent, now) + STARVATION_TIMEOUT_S

    def ban(self, parent: NodeId, now: float, duration_s: float) -> None:
        """Ban `parent` for `duration_s`, dropping the oldest ban if there are too many."""
        self.banned.pop(parent, None)
        self.banned[parent] = ParentBan(now + duration_s, duration_s)
        if len(self.banned) > MAX_BANS_PER_CHILD:
            del self.banned[next(iter(self.banned))]

    def has_banned(self, parent: NodeId, now: float) -> bool:
        ban = self.banned.get(parent)
        return ban is not None and now < ban.until


@dataclass(slots=True)
class TaskSwarm:
    """All sessions that are downloading one blob of a task."""

    children: dict[NodeId, ChildSession] = field(default_factory=dict)
    uploaders: dict[NodeId, ChildSession] = field(default_factory=dict)
    """The children that have at least one piece and can therefore act as parents."""
    uploaders_by_zone: dict[str, dict[NodeId, ChildSession]] = field(default_factory=dict)

    @property
    def has_assignments(self) -> bool:
        """Whether any child has a parent."""
        return any(child.parents for child in self.children.values())

    def add_uploader(self, child: ChildSession) -> None:
        """Record that `child` has pieces to serve."""
        self.uploaders[child.node_id] = child
        self.uploaders_by_zone.setdefault(child.zone, {})[child.node_id] = child

    def remove(self, child: ChildSession) -> None:
        self.children.pop(child.node_id, None)
        if self.uploaders.pop(child.node_id, None) is not None:
            in_zone = self.uploaders_by_zone[child.zone]
            del in_zone[child.node_id]
            if not in_zone:
                del self.uploaders_by_zone[child.zone]

    def get_hops_from_holder(self, node_id: NodeId) -> int:
        """Return the node's distance in hops from a complete holder."""
        child = self.children.get(node_id)
        return child.depth if child is not None else 0
