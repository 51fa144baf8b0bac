"""What a replica knows about the nodes that download a task."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from gossipcache.errors import NotReady
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.bitmap import full_bitmap
from gossipcache.protocol.manifest import SignedManifest, SignedTombstone
from gossipcache.protocol.messages.records import RecordRevision
from gossipcache.protocol.messages.schedule import DeletionProof
from gossipcache.protocol.swarm import NO_CROSS_ZONE_PLAN, CrossZonePlan

MAX_BANS_PER_CHILD = 64
STARVATION_TIMEOUT_S = 30.0
"""If a parent or gateway gave a child nothing for this long, it does not count as a source."""


class RecordView(Protocol):
    """The parts of a task's record that are needed here."""

    @property
    def manifest(self) -> SignedManifest | None:
        """The task's current manifest."""

    @property
    def tombstone(self) -> SignedTombstone | None:
        """The deletion, if the task is deleted."""

    @property
    def history(self) -> Sequence[RecordRevision]:
        """The last versions, the current one last."""


class RingView(Protocol):
    """The parts of the ring (`dht.ring.Ring`) that are needed here."""

    @property
    def epoch(self) -> bytes:
        """Tells one ring from another."""

    def replicas(self, task_id: TaskId) -> tuple[NodeId, ...]:
        """The owner of a task and its replicas."""


@dataclass(frozen=True, slots=True)
class ClusterState:
    """What other parts of the node know. The scheduler only reads it."""

    record_of: Callable[[TaskId], RecordView | None]
    replicas_of: Callable[[TaskId], tuple[NodeId, ...]]
    is_alive: Callable[[NodeId], bool]
    zone_of: Callable[[NodeId], str] = lambda _node: ""
    """The zone of a node. Nodes that name none share one zone."""

    def check_member(self, node_id: NodeId) -> None:
        """Raises `NotReady` for nodes that are not alive members. The number of members is limited,
        but anybody with the cluster's secret can make any number of keys."""
        if not self.is_alive(node_id):
            raise NotReady("this scheduler does not know the node as an alive member yet")

    def get_current_version(self, task_id: TaskId) -> tuple[bytes, int] | None:
        """The name of the task's current manifest and its number of pieces, if its record is
        here."""
        record = self.record_of(task_id)
        if record is None or record.manifest is None:
            return None
        return record.manifest.hash, record.manifest.manifest.piece_count

    def list_previous_publishers(self, task_id: TaskId, manifest_name: bytes) -> tuple[NodeId, ...]:
        """The nodes that may still give replaced content, which its publisher keeps for a while.
        Empty if this manifest was not replaced."""
        record = self.record_of(task_id)
        if record is None or record.manifest is None or record.manifest.hash == manifest_name:
            return ()
        publishers = (NodeId(revision.publisher) for revision in reversed(record.history))
        return tuple(filter(self.is_alive, dict.fromkeys(publishers)))

    def get_deletion_proof(self, task_id: TaskId) -> DeletionProof | None:
        """The proof that the task is deleted, if it is."""
        record = self.record_of(task_id)
        if record is None or record.manifest is not None or record.tombstone is None:
            return None
        tombstone = record.tombstone
        return DeletionProof(
            task_id=task_id, tombstone=tombstone.signed, manifest=tombstone.manifest.signed
        )


@dataclass(slots=True)
class ParentBan:
    """A child does not accept one parent until this time (monotonic s)."""

    until: float
    duration_s: float
    """How long the ban lasts."""


@dataclass(slots=True, eq=False)
class ChildSession:
    """One session: a node that downloads a task, and gives others the pieces it has."""

    node_id: NodeId
    task_id: TaskId
    session: int
    manifest_name: bytes
    piece_count: int
    have: int
    """A bit set: bit i stands for piece i."""
    lease_until: float
    registered_at: float = float("-inf")
    """When the session was opened here."""
    last_progress_at: float = float("-inf")
    """When it last reported a new piece."""
    zone: str = ""
    previous_parents: tuple[NodeId, ...] = ()
    """The parents that the child had at its earlier replica."""
    parents: tuple[NodeId, ...] = ()
    last_received_at: dict[NodeId, float] = field(default_factory=dict)
    """When each parent last gave something, or was assigned."""
    cross_zone: CrossZonePlan = NO_CROSS_ZONE_PLAN
    """Which parents are in other zones, and what to fetch there."""
    version: int = 0
    depth: int = 1
    """Number of hops from a complete holder."""
    is_complete: bool = False
    """The child has all pieces and needs no parents. Its own announcement is on the way."""
    reviewed_at: float = float("-inf")
    review_at: float = float("inf")
    banned: dict[NodeId, ParentBan] = field(default_factory=dict)

    @property
    def missing(self) -> int:
        """The bit set of the missing pieces."""
        return ~self.have & full_bitmap(self.piece_count)

    def is_starved_by(self, parent: NodeId, now: float) -> bool:
        """Whether this parent has given the child nothing for long."""
        return now >= self.last_received_at.get(parent, now) + STARVATION_TIMEOUT_S

    def ban(self, parent: NodeId, now: float, duration_s: float) -> None:
        """The child does not accept this parent for so long. Of too many bans the oldest is
        forgotten."""
        self.banned.pop(parent, None)
        self.banned[parent] = ParentBan(now + duration_s, duration_s)
        if len(self.banned) > MAX_BANS_PER_CHILD:
            del self.banned[next(iter(self.banned))]

    def has_banned(self, parent: NodeId, now: float) -> bool:
        """Whether the child does not accept this parent now."""
        ban = self.banned.get(parent)
        return ban is not None and now < ban.until


@dataclass(slots=True)
class TaskSwarm:
    """The sessions of one task."""

    children: dict[NodeId, ChildSession] = field(default_factory=dict)
    uploaders: dict[NodeId, ChildSession] = field(default_factory=dict)
    """The children that have pieces."""
    uploaders_by_zone: dict[str, dict[NodeId, ChildSession]] = field(default_factory=dict)
    """The same, by zone."""

    @property
    def has_assignments(self) -> bool:
        """Whether any child has parents."""
        return any(child.parents for child in self.children.values())

    def add_uploader(self, child: ChildSession) -> None:
        """This child now has pieces."""
        self.uploaders[child.node_id] = child
        self.uploaders_by_zone.setdefault(child.zone, {})[child.node_id] = child

    def remove(self, child: ChildSession) -> None:
        """This child has left."""
        self.children.pop(child.node_id, None)
        if self.uploaders.pop(child.node_id, None) is not None:
            in_zone = self.uploaders_by_zone[child.zone]
            del in_zone[child.node_id]
            if not in_zone:
                del self.uploaders_by_zone[child.zone]

    def get_depth(self, node_id: NodeId) -> int:
        """The number of hops from a node to a complete holder."""
        child = self.children.get(node_id)
        return child.depth if child is not None else 0
