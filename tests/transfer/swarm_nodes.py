"""Minimal nodes (store, piece server and downloader) connected by fake channels."""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, nullcontext
from pathlib import PurePath

import trio

from gossipcache.errors import EntryNotFound
from gossipcache.model.config import TransferConfig
from gossipcache.model.ids import NodeId
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.schedule import PieceNeed
from gossipcache.protocol.signing import Identity
from gossipcache.protocol.swarm import NO_CROSS_ZONE_PLAN, CrossZonePlan, ParentSource, PieceReport
from gossipcache.system.decision_log import DecisionLog
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.download.progress import DownloadResult
from gossipcache.transfer.download.runner import Downloader, PieceDemand
from gossipcache.transfer.limits import TransferLimits
from gossipcache.transfer.open_reads import OpenReads
from gossipcache.transfer.upload.server import PieceServer
from sim.storage.disk import SimDisk
from tests.fakes.channels import LinkFaults
from tests.fakes.env import fake_env
from tests.fakes.links import FakeRpcNetwork
from tests.fakes.manifests import PIECE, make_reference
from tests.transfer.samples import StoreHarness


async def find_no_holders(_task_id: bytes) -> list[NodeId]:
    return []


class SwarmNode:
    """A minimal node, identified by a one-letter `name`."""

    def __init__(
        self,
        board: FakeRpcNetwork,
        name: str,
        *,
        identity: Identity | None = None,
    ) -> None:
        self.links = board.join(identity or Identity(f"node {name}".ljust(32).encode()))
        self.node_id = self.links.me.node_id
        self.harness = StoreHarness(SimDisk(), PurePath("/home"))
        self.store = self.harness.store
        self.metrics = Metrics()
        self.config = TransferConfig(leaf_size_bytes=PIECE)
        self.limits = TransferLimits(self.config)
        env = fake_env(self.harness.disk, wall_time=lambda: self.harness.now)
        self.downloader = Downloader(
            env,
            self.config,
            self.links,
            self.store,
            self.metrics,
            DecisionLog(bytes.hex),
            self.limits,
            find_no_holders,
        )
        self.server = PieceServer(
            self.node_id,
            env,
            self.store,
            self.metrics,
            self.downloader.live_pieces,
            OpenReads(),
            self.limits,
            env.wall_time,
        )

    async def download(
        self, signed: SignedManifest, swarm: ParentSource, demand: PieceDemand | None = None
    ) -> DownloadResult:
        """Download a blob as the current version of its task."""
        return await self.downloader.download(
            make_reference(signed), lambda *_args: nullcontext(swarm), demand or PieceDemand()
        )

    def serve(self, wire: LinkFaults | None = None) -> None:
        """Start accepting piece channels."""
        self.links.wire = wire or LinkFaults()
        self.links.register_channel_handler(self.server.serve)


class FakeSwarm:
    """A `ParentSource` controlled by the test."""

    def __init__(self, *parents: NodeId) -> None:
        self._send, self._receive = trio.open_memory_channel[tuple[NodeId, ...]](16)
        self.failures: list[NodeId] = []
        self.reported: list[int] = []
        self.reports: list[PieceReport] = []
        self._send.send_nowait(parents)

    def assign(self, *parents: NodeId) -> None:
        self._send.send_nowait(parents)

    def delete(self) -> None:
        """Simulate deletion of the task."""
        self._send.close()

    async def next_parents(self) -> tuple[NodeId, ...]:
        try:
            return await self._receive.receive()
        except trio.EndOfChannel:
            raise EntryNotFound("the task was deleted") from None

    @property
    def cross_zone_plan(self) -> CrossZonePlan:
        return NO_CROSS_ZONE_PLAN

    def report_pieces(self, have: Collection[int], reports: tuple[PieceReport, ...]) -> None:
        self.reported.extend(have)
        self.reports.extend(reports)

    def report_need(self, need: PieceNeed) -> None:
        pass

    def report_failure(self, parent: NodeId) -> None:
        self.failures.append(parent)

    @asynccontextmanager
    async def session(
        self, _signed: SignedManifest, _have: Collection[int]
    ) -> AsyncIterator[ParentSource]:
        """Yield this object as the session that `DownloadManager` opens."""
        yield self
