"""Keep the version that a snapshot shows, and say where the store has its parts.

A snapshot's node repeats a request to keep the version, to itself and to some holders. A request
lapses, so a machine that has died keeps nothing. A deletion or an expiry overrides it.
"""

from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise

from msgspec import Struct

from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import BlobId
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.node.commands.read import TaskReader
from gossipcache.node.members import Members
from gossipcache.node.names.resolver import Resolver
from gossipcache.node.references.reconciler import Reconciler
from gossipcache.node.spread.reader import SpreadReader
from gossipcache.node.spread.shards import IDLE_USE_S, ShardFinder
from gossipcache.protocol.messages.replication import KeepVersionRequest, KeepVersionResponse
from gossipcache.protocol.snapshot_table import NOT_STORED
from gossipcache.schedule.client import SchedulerClient
from gossipcache.transfer.store.rows import Reference
from gossipcache.transfer.store.store import Store

KEEP_S = IDLE_USE_S
"""How long one request keeps a version. That bridges a restart of the snapshot's node."""
RENEWAL_INTERVAL_S = 10.0


class Region(Struct, frozen=True, array_like=True, gc=False):
    """A range of a blob that the store keeps in one piece."""

    blob_id: BlobId
    offset: int
    size: int


def list_regions(reader: TaskReader) -> list[Region]:
    """Divide the content of a directory, in order."""
    if isinstance(reader.blob, SpreadReader):
        return [Region(shard.blob_id, 0, shard.size) for shard in reader.blob.table.shards]
    manifest, cuts = reader.signed.manifest, {0}
    for offset, size, _is_file in manifest.segments:
        cuts.update((offset, offset + size))
    bounds = pairwise(sorted(cuts | {manifest.size}))
    return [Region(reader.signed.blob_id, start, stop - start) for start, stop in bounds]


@dataclass
class VersionKeeper:
    """Sends and answers `KeepVersionRequest`."""

    transport: RpcTransport
    members: Members
    scheduler_client: SchedulerClient
    store: Store
    reconciler: Reconciler
    resolver: Resolver
    shards: ShardFinder

    def __post_init__(self) -> None:
        self.transport.register_handler(KeepVersionRequest, self._handle_request)

    def keep_here(self, version: Reference) -> None:
        """Keep what this node has of a version for `KEEP_S`, and all of its shards."""
        self.resolver.remember(version)
        self.reconciler.keep_version(version, KEEP_S)
        if version.is_spread:
            self.shards.note_use(version)

    async def keep(self, version: Reference) -> None:
        """Call `keep_here`, on as many holders too as the version has copies."""
        self.keep_here(version)
        with suppress(GossipcacheError):  # The next renewal tries again.
            found = await self.scheduler_client.find_holders(
                version.task_id, RPC_TIMEOUT_S, version.blob_id
            )
            others = [node for node in found.complete if node != self.members.node_id]
            # All snapshots choose the same holders, so that the others can free their copies.
            others.sort(key=lambda node: (node != version.signed.publisher, node))
            request = KeepVersionRequest(task_id=version.task_id, blob_id=version.blob_id)
            await self.members.request_all(
                others[: version.copies], request, KeepVersionResponse, RPC_TIMEOUT_S
            )

    async def _handle_request(self, _: Peer, request: KeepVersionRequest) -> KeepVersionResponse:
        for item in self.store.catalog.get_references(request.task_id):
            if item.blob_id == request.blob_id and item.is_published_version:
                self.keep_here(item)
        return KeepVersionResponse()

    def locate(self, region: Region) -> tuple[int, int]:
        """Return a place for a snapshot's table, and count the region as used.

        The file of a partial blob counts, although it may have a hole there.
        """
        blob = self.store.catalog.find_blob(region.blob_id)
        if blob is None:
            return NOT_STORED
        self.store.catalog.touch(blob.blob_id, self.reconciler.records.clock.confirmed_time())
        (number, offset, _size), *rest = blob.list_places(
            region.offset, region.offset + region.size
        )
        return NOT_STORED if rest else (number, offset)
