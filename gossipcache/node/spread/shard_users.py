"""Tell a sweep which writes are running on this node, and which shards it still needs."""

from dataclasses import dataclass

from gossipcache.dht.records.reads import Confirmed, RecordRead
from gossipcache.model.ids import BlobId
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.node.references.reconciler import Reconciler
from gossipcache.node.spread.claims import ShardClaims
from gossipcache.node.spread.shards import ShardFinder
from gossipcache.protocol.messages.replication import ShardUseRequest, ShardUseResponse
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference


@dataclass
class ShardUseServer:
    """Answers `ShardUseRequest`."""

    transport: RpcTransport
    catalog: Catalog
    reconciler: Reconciler
    finder: ShardFinder
    claims: ShardClaims

    def __post_init__(self) -> None:
        self.transport.register_handler(ShardUseRequest, self._handle_request)

    async def _handle_request(self, _peer: Peer, request: ShardUseRequest) -> ShardUseResponse:
        used = await self._list_used_blobs() if request.blob_ids else set()
        return ShardUseResponse(
            running=tuple(filter(self.claims.is_running, request.write_ids)),
            used=tuple(blob_id for blob_id in request.blob_ids if blob_id in used),
        )

    async def _list_used_blobs(self) -> set[BlobId]:
        catalog, read_heads = self.catalog, self.finder.list_used()
        # This also restores the names whose records were lost.
        task_ids = list(dict.fromkeys([*catalog.spread_tasks, *(r.task_id for r in read_heads)]))
        reads = await self.reconciler.apply_and_replay(task_ids, LOOKUP_TIMEOUT_S)
        heads = [head for head in read_heads if not _is_deleted(head, reads[head.task_id])]
        for task_id in task_ids:
            heads += filter(self._may_have_name, catalog.get_references(task_id))
        used: set[BlobId] = set()
        for head in heads:
            used.update((await self.finder.read_table(head)).list_blob_ids())
        return used

    def _may_have_name(self, item: Reference) -> bool:
        """Return whether `item` is a head that has a name, or may get one, whatever a sweep saw."""
        is_named = item.is_current or item.is_pending
        return is_named and item.is_spread and self.catalog.has_complete_blob(item.blob_id)


def _is_deleted(head: Reference, read: RecordRead) -> bool:
    """Return whether a deletion or an expiry has ended a version, which frees it from readers."""
    if not isinstance(read, Confirmed) or read.record is None:
        return False
    return read.record.manifest is None or head.generation < read.record.deleted_version
