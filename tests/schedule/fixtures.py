"""Harnesses and fakes for the scheduler tests."""

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import trio
from msgspec.structs import replace

from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.model.ids import BlobId, NodeId, TaskId
from gossipcache.protocol.bitmap import bitmap_to_runs, indexes_to_bitmap
from gossipcache.protocol.manifest import SignedManifest, SignedTombstone
from gossipcache.protocol.messages.schedule import (
    AnnounceBatch,
    AnnouncedTask,
    AnnounceResponse,
    RegisterPeerRequest,
    SessionResponse,
)
from gossipcache.protocol.signing import Identity
from gossipcache.schedule.client import SchedulerClient
from gossipcache.schedule.scheduler import Scheduler
from gossipcache.schedule.server import SchedulerServer
from gossipcache.schedule.swarm_state import ChildSession, ClusterState
from gossipcache.system.decision_log import DecisionLog
from gossipcache.system.metrics import Metrics
from tests.fakes.env import fake_env
from tests.fakes.identities import identity
from tests.fakes.links import FakeRpcNetwork


@dataclass(frozen=True)
class FakeRecord:
    """A minimal `RecordView`."""

    manifest: SignedManifest | None = None
    tombstone: SignedTombstone | None = None
    previous: SignedManifest | None = None
    renewals: int = 0
    is_offered: bool = False

    @property
    def version(self) -> int:
        if self.tombstone is not None:
            return self.tombstone.manifest.manifest.generation + 1
        assert self.manifest is not None
        return self.manifest.manifest.generation + self.renewals


def make_entry(signed: SignedManifest, pieces: int | None = None, **fields: Any) -> AnnouncedTask:
    """Return an entry for a current reference that has `pieces` pieces, by default all of them."""
    total = signed.manifest.piece_count
    pieces = total if pieces is None else pieces
    version = signed.manifest.generation
    entry = AnnouncedTask(signed.task_id, version, signed.blob_id, pieces, total, is_current=True)
    return replace(entry, **fields)


def make_child_session(number: int = 0, **fields: Any) -> ChildSession:
    defaults: dict[str, Any] = {"piece_count": 8, "have": 0, "expires_at": 1e9}
    return ChildSession(
        node_id=NodeId(bytes([number]) * 16),
        task_id=TaskId(bytes(32)),
        blob_id=BlobId(bytes(32)),
        generation=1,
        publisher=NodeId(bytes(16)),
        session=1,
        **(defaults | fields),
    )


@dataclass
class SchedulerHarness:
    """A `Scheduler` on node 100, with a clock and cluster state that the test controls."""

    records: dict[TaskId, FakeRecord] = field(default_factory=dict)
    dead: set[NodeId] = field(default_factory=set)
    foreign_tasks: set[TaskId] = field(default_factory=set)
    """Tasks for which this scheduler is not a replica."""
    zones: dict[NodeId, str] = field(default_factory=dict)
    restarting: set[NodeId] = field(default_factory=set)
    now: float = 0.0
    scheduler: Scheduler = field(init=False)

    def __post_init__(self) -> None:
        self.node_id = identity(100).node_id
        other = identity(101).node_id
        cluster = ClusterState(
            record_of=self.records.get,
            replicas_of=lambda task_id: (
                (other,) if task_id in self.foreign_tasks else (self.node_id, other)
            ),
            is_alive=lambda node_id: node_id not in self.dead,
            zone_of=lambda node_id: self.zones.get(node_id, ""),
            list_restarting=lambda: self.restarting,
            repair_grace_period_s=600.0,
        )
        self.scheduler = Scheduler(self.node_id, cluster, random.Random(1))

    def add_records(self, *manifests: SignedManifest) -> None:
        for manifest in manifests:
            self.records[manifest.task_id] = FakeRecord(manifest)

    def write_record(self, task_id: TaskId, record: FakeRecord) -> None:
        """Store a record and notify the scheduler."""
        self.records[task_id] = record
        self.scheduler.on_record_changed(task_id)

    def announce(self, node: Identity, *held: AnnouncedTask, **overrides: Any) -> AnnounceResponse:
        """Deliver an announcement batch from `node`."""
        return self.scheduler.on_announce(
            AnnounceBatch(held=held, **overrides), node.node_id, self.now
        )

    def register(
        self, node: Identity, manifest: SignedManifest, *have: int, **overrides: Any
    ) -> SessionResponse:
        """Open a session for `node`, which already has the pieces in `have`."""
        total = manifest.manifest.piece_count
        fields: dict[str, Any] = {
            "task_id": manifest.task_id,
            "blob_id": manifest.blob_id,
            "generation": manifest.manifest.generation,
            "publisher": manifest.publisher,
            "session": 1,
            "piece_count": total,
            "have": tuple(bitmap_to_runs(indexes_to_bitmap(have, total))),
            "parents": (),
        }
        return self.scheduler.on_register(
            RegisterPeerRequest(**(fields | overrides)), node.node_id, self.now
        )


@dataclass
class FixedRing:
    """A ring that maps every task to its first three nodes."""

    nodes: tuple[NodeId, ...] = ()

    @property
    def digest(self) -> bytes:
        return b"".join(self.nodes)

    def replicas(self, task_id: TaskId) -> tuple[NodeId, ...]:
        return self.nodes[:3]


class SchedulerCluster:
    """Scheduler clients and servers that share a fake network, ring and membership view."""

    def __init__(self) -> None:
        self.board = FakeRpcNetwork()
        self.ring = FixedRing()
        self.dead: set[NodeId] = set()
        self.zones: dict[NodeId, str] = {}
        self.records: dict[NodeId, dict[TaskId, FakeRecord]] = {}
        self.metrics: dict[NodeId, Metrics] = {}
        self.schedulers: dict[NodeId, SchedulerServer] = {}
        self.clients: dict[NodeId, SchedulerClient] = {}
        self.changed: list[tuple[NodeId, TaskId]] = []
        self.unknown: list[tuple[NodeId, TaskId]] = []

    def is_alive(self, node_id: NodeId) -> bool:
        return node_id not in self.dead

    async def start_node(
        self,
        nursery: trio.Nursery,
        number: int,
        *,
        replica: bool = False,
        ring: FixedRing | None = None,
        is_alive: Callable[[NodeId], bool] | None = None,
    ) -> SchedulerClient:
        """Start a node. If `replica` is true, also run a scheduler and add it to the ring.

        `ring` and `is_alive` give the node's client a view that differs from the shared one.
        """
        node = identity(number)
        node_id = node.node_id
        records = self.records.setdefault(node_id, {})
        metrics = self.metrics[node_id] = Metrics()
        transport = self.board.join(node)

        def on_changed(task_ids: Sequence[TaskId]) -> None:
            self.changed += ((node_id, task_id) for task_id in task_ids)

        def on_unknown(task_ids: Sequence[TaskId]) -> None:
            self.unknown += ((node_id, task_id) for task_id in task_ids)

        client = SchedulerClient(
            fake_env(seed=number), node, LOOPBACK_CLUSTER.cluster_id, transport, metrics,
            decisions=DecisionLog(bytes.hex),
            ring=lambda: ring or self.ring, is_alive=is_alive or self.is_alive,
            on_changed=on_changed, on_unknown=on_unknown,
        )  # fmt: skip
        self.clients[node_id] = client
        await nursery.start(client.run)
        if replica:
            cluster = ClusterState(
                record_of=records.get,
                replicas_of=lambda task_id: self.ring.replicas(task_id),
                is_alive=self.is_alive,
                zone_of=lambda node: self.zones.get(node, ""),
            )
            scheduler = SchedulerServer(
                fake_env(seed=number), node_id, LOOPBACK_CLUSTER.cluster_id, transport, metrics,
                DecisionLog(bytes.hex), cluster,
            )  # fmt: skip
            self.schedulers[node_id] = scheduler
            await nursery.start(scheduler.run)
            self.set_ring(*self.ring.nodes, node_id)
        return client

    def set_ring(self, *nodes: NodeId) -> None:
        """Replace the ring and notify every node."""
        self.ring.nodes = nodes
        for peer in self.clients.values():
            peer.on_ring_change()

    def publish(self, manifest: SignedManifest) -> None:
        """Store the task's record on every replica."""
        self.write_record(manifest.task_id, FakeRecord(manifest))

    def write_record(self, task_id: TaskId, record: FakeRecord) -> None:
        for replica, scheduler in self.schedulers.items():
            self.records[replica][task_id] = record
            scheduler.on_record_changed(task_id)

    def kill(self, number: int) -> None:
        """Make a node refuse connections, without marking it dead."""
        self.board.refuse(identity(number).node_id)

    def mark_dead(self, number: int) -> None:
        """Declare a node dead and remove it from the ring, as membership would."""
        node_id = identity(number).node_id
        self.dead.add(node_id)
        for scheduler in self.schedulers.values():
            scheduler.on_member_down(node_id)
        self.set_ring(*(node for node in self.ring.nodes if node != node_id))
