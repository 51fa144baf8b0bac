"""An in-memory cluster of schedulers and peers that run the record service."""

from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import PurePath
from typing import Any

import trio

from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.dht.records.client import (
    ManifestWrite,
    PublishResult,
    RecordClient,
    TombstoneWrite,
)
from gossipcache.dht.records.reconfiguration import SchedulerView
from gossipcache.dht.records.server import RecordDependencies, RecordServer
from gossipcache.dht.records.task_record import NO_RECORD, TaskRecord
from gossipcache.dht.ring import Ring
from gossipcache.errors import EntryNotFound, GossipcacheError
from gossipcache.model.config import RecordConfig
from gossipcache.model.ids import NodeId, TaskId, derive_task_id
from gossipcache.net.pool import LoopbackTransport
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.records import (
    IfAbsentOrSame,
    WriteCondition,
)
from gossipcache.system.metrics import Metrics
from sim.storage.disk import SimDisk
from tests.fakes.env import START_S, fake_env
from tests.fakes.identities import identity
from tests.fakes.links import FakeRpcNetwork
from tests.fakes.manifests import make_signed_manifest, make_signed_tombstone, manifest_for


def make_write(signed: SignedManifest) -> ManifestWrite:
    """Create a write whose version is expected to be fresh."""
    return ManifestWrite(signed, lambda _record, _generation: signed)


class Node:
    """A node whose disk persists across restarts."""

    def __init__(self, cluster: Cluster, number: int, *, is_scheduler: bool) -> None:
        self.cluster, self.number, self.is_scheduler = cluster, number, is_scheduler
        self.identity = identity(number)
        self.disk = SimDisk()
        self.clock_ahead_s = 0.0
        self.metrics = Metrics()
        self.changed: list[TaskId] = []
        """The tasks that this scheduler reported as changed."""
        self.start()

    @property
    def node_id(self) -> NodeId:
        return self.identity.node_id

    def start(self, delay_s: float = 0.0) -> None:
        """Run the node until `crash` is called.

        The record service starts after `delay_s`, to simulate the time it takes to join.
        """
        cluster = self.cluster
        env = fake_env(
            self.disk,
            seed=self.number,
            wall_time=lambda: START_S + trio.current_time() + self.clock_ahead_s,
        )
        roles = frozenset(("peer", "scheduler") if self.is_scheduler else ("peer",))
        self.links = links = cluster.board.join(self.identity, roles)
        dependencies = RecordDependencies(
            is_alive=cluster.is_alive,
            view=SchedulerView(
                list_live=cluster.schedulers,
                is_forgotten=lambda node: node in cluster.forgotten,
                may_found_ring=lambda: all(
                    node.node_id in {*cluster.live, *cluster.forgotten}
                    for node in cluster.nodes
                    if node.is_scheduler
                ),
                get_known_epoch=lambda: self.service.epoch,
            ),
            is_sole_scheduler=lambda: cluster.live == [self.node_id],
            is_revoked=lambda _node: False,
            is_first_join=lambda: False,
            on_disk_fault=lambda _fault: None,
            on_reset=lambda: None,
            permissions=cluster,
            on_invalid_signatures=lambda node, count: cluster.invalid_signatures.update(
                {node: count}
            ),
            get_holders=lambda _task_id, _blob_id, _piece_count: (),
            on_changed=lambda task_id: self.changed.append(task_id),
        )
        transport = LoopbackTransport(links, links.me)
        self.server = RecordServer(
            env, self.node_id, LOOPBACK_CLUSTER.cluster_id, transport, self.metrics, dependencies,
            PurePath("/records"),
        )  # fmt: skip
        self.server.set_active(self.is_scheduler)
        if self.is_scheduler:
            self.server.register_handlers()
        self.service: RecordClient = RecordClient(
            env, RecordConfig(), self.node_id, transport, cluster, cluster, self.server
        )
        self.scope = trio.CancelScope()
        cluster.nursery.start_soon(self._run, delay_s)

    async def _run(self, delay_s: float) -> None:
        with self.scope:
            await trio.sleep(delay_s)
            if self.is_scheduler:
                await self.server.run()

    def crash(self) -> None:
        """Kill the node and immediately remove it from the live schedulers."""
        self.cluster.board.refuse(self.node_id)
        self.scope.cancel()
        self.cluster.set_live([node for node in self.cluster.live if node != self.node_id])

    async def publish(
        self,
        cid: str,
        content: str = "content",
        condition: WriteCondition | None = None,
        **fields: Any,
    ) -> SignedManifest:
        """Publish a manifest signed by this node, and return the one that is now current."""

        def sign(record: TaskRecord, generation: int) -> SignedManifest:
            head = record.manifest
            return manifest_for(
                content.encode(),
                cid=cid,
                generation=generation,
                publisher=self.identity,
                context=record.known_writes,
                previous=None if head is None else head.dot,
                **fields,
            )

        known = self.service.get_cached(derive_task_id(cid, "")) or NO_RECORD
        first = sign(known, self.service.next_version(known.version))
        write = ManifestWrite(first, sign, condition or IfAbsentOrSame())
        (outcome,) = await self.service.publish([write], timeout_s=10.0)
        if isinstance(outcome, GossipcacheError):
            raise outcome
        assert outcome.record.manifest is not None
        return outcome.record.manifest

    def make_manifests(self, count: int) -> list[SignedManifest]:
        """Return manifests named `task 0`, `task 1` and so on, signed by this node."""
        version = self.service.next_version()
        return [
            make_signed_manifest(f"task {number}", generation=version, publisher=self.identity)
            for number in range(count)
        ]

    async def publish_many(
        self, manifests: Sequence[SignedManifest]
    ) -> dict[TaskId, SignedManifest]:
        """Publish new tasks in one call, and return the manifests that were written."""
        outcomes = await self.service.publish(list(map(make_write, manifests)), timeout_s=10.0)
        return {
            signed.task_id: signed
            for signed, outcome in zip(manifests, outcomes, strict=True)
            if isinstance(outcome, PublishResult) and outcome.is_written
        }

    async def delete(self, cid: str) -> int:
        """Delete a task with a tombstone that this node signs."""
        record = (await self.service.read(derive_task_id(cid, ""), timeout_s=10.0)).record
        assert record is not None
        assert record.manifest is not None
        tombstone = make_signed_tombstone(record.manifest, signer=self.identity)
        return await self.write_tombstone(tombstone, 10.0)

    async def write_tombstone(self, tombstone, timeout_s, version=None):
        """Write a batch of one, and raise its error."""
        (outcome,) = await self.service.delete([TombstoneWrite(tombstone, version)], timeout_s)
        if isinstance(outcome, GossipcacheError):
            raise outcome
        return outcome

    async def replay(self, signed: SignedManifest, disproves: SignedManifest | None = None) -> bool:
        """Replay a manifest, and return whether it is current afterwards."""
        with suppress(EntryNotFound):
            await self.service.replay(signed, 10.0, disproves=disproves)
        return await self.service.read_manifest(signed.task_id, timeout_s=10.0) == signed

    async def read(self, cid: str) -> str | None:
        """Return the digest of a task's content, or None if the task does not exist."""
        record = (await self.service.read(derive_task_id(cid, ""), timeout_s=10.0)).record
        return None if record is None or not record.manifest else record.manifest.manifest.digest


class Cluster:
    """A set of nodes that share one view of the live schedulers."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.board = FakeRpcNetwork()
        self.nursery = nursery
        self.anyone_may_write = True
        """Whether any node may replace or delete tasks that another node published."""
        self.invalid_signatures: Counter[NodeId] = Counter()
        """The number of invalid signatures received from each node."""
        self.untrusted: set[NodeId] = set()
        self.live: list[NodeId] = []
        self.forgotten: set[NodeId] = set()
        self.nodes: list[Node] = []

    def add(self, *, is_scheduler: bool = True) -> Node:
        """Create and start a node."""
        node = Node(self, len(self.nodes), is_scheduler=is_scheduler)
        self.nodes.append(node)
        if is_scheduler:
            self.set_live([*self.live, node.node_id])
        return node

    def ring(self) -> Ring:
        return Ring(self.live)

    def schedulers(self) -> list[NodeId]:
        return self.live

    def is_alive(self, node: NodeId) -> bool:
        """Return whether `node` is a live scheduler or a peer."""
        return node in self.live or any(
            node == one.node_id and not one.is_scheduler for one in self.nodes
        )

    def is_admitted(self, node: NodeId) -> bool:
        return True

    def is_trusted(self, node: NodeId) -> bool:
        return node not in self.untrusted

    def may_write(self, node: NodeId, cid: str, publisher: NodeId | None) -> bool:
        return self.anyone_may_write or publisher in (None, node)

    def set_live(self, live: list[NodeId]) -> None:
        """Set the live schedulers and notify every node."""
        self.live = sorted(live)
        for node in self.nodes:
            node.service.on_members_changed()
            node.server.trigger_reconfiguration()

    def forget(self, *nodes: Node) -> None:
        self.forgotten.update(node.node_id for node in nodes)
        self.set_live(self.live)

    async def wait_stable(self) -> None:
        """Wait until all live schedulers agree on the ring and have copied their records."""
        for node in self.nodes:
            if node.node_id in self.live:
                while not node.server.is_stable:  # noqa: ASYNC110
                    await trio.sleep(0.05)
                await node.server.wait_synced()


@asynccontextmanager
async def open_cluster(count: int) -> AsyncIterator[Cluster]:
    """Run a cluster of `count` schedulers that agree on the ring."""
    async with trio.open_nursery() as nursery:
        cluster = Cluster(nursery)
        for _ in range(count):
            cluster.add()
        await cluster.wait_stable()
        yield cluster
        nursery.cancel_scope.cancel()
