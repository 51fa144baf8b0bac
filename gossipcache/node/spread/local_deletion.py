"""`delete --local` of a spread directory: drop this node's shards, and then the head."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from gossipcache.errors import NotPermitted
from gossipcache.model.ids import BlobId
from gossipcache.model.results import DeleteResult
from gossipcache.node.copies.confirmations import CopyConfirmer
from gossipcache.node.names.deleter import Deleter
from gossipcache.node.references.pins import PinTable
from gossipcache.node.spread.census import ShardCensus, StoredShard
from gossipcache.protocol.messages.records import TaskName
from gossipcache.requests import DeleteRequest, TaskQuery
from gossipcache.transfer.store.rows import Reference


@dataclass
class LocalDeleter:
    """Deletes what this node has of a name, whether or not that is spread."""

    pin_table: PinTable
    confirmer: CopyConfirmer
    deleter: Deleter
    census: ShardCensus

    async def delete(
        self, request: DeleteRequest, delete_entry: Callable[[], Awaitable[DeleteResult]]
    ) -> DeleteResult:
        """Drop the shards of a name, if it has any here, and its entry through `delete_entry`.

        Raises `NotPermitted` if this node has the last copy of a shard, unless `request.force`.
        """
        query = request.task
        name, stored = TaskName(query.cid, query.tag), await self.census.list_stored_shards()
        shards = [item for item in stored.values() if item.is_used_by(name)]
        if not shards:
            return await delete_entry()
        if query != TaskQuery(query.cid, query.tag):
            await self.deleter.resolver.resolve_manifest(query, request.timeout_s)
        guarded = [
            item.reference
            for item in shards
            if not request.force and name in item.list_current_names() and self._is_complete(item)
        ]
        await self._check_other_copies(query, guarded)
        # Another name keeps what it has pinned, and its last copies even from `force`.
        required_counts = {
            item.reference: int(item.reference in guarded or self._may_be_shared(item, name))
            for item in shards
            if not self.pin_table.is_member(item.reference.task_id, apart_from=query.task_id)
        }

        async def drop(blob_ids: list[BlobId]) -> None:
            confirmed = set(blob_ids)
            task_ids = [item.task_id for item in required_counts if item.blob_id in confirmed]
            await self.deleter.drop_local_copies(task_ids)

        refused = await self.confirmer.drop_when_confirmed(required_counts, drop)
        if any(item.blob_id in refused for item in guarded):
            raise self._make_refusal(query)
        if self.census.catalog.get_references(query.task_id):
            return await delete_entry()
        return await self.deleter.drop_local_copies([])

    async def _check_other_copies(self, query: TaskQuery, guarded: Sequence[Reference]) -> None:
        """Refuse before anything is dropped, as far as the schedulers can tell."""
        copies = await self.deleter.scheduler_client.find_copies(item.task_id for item in guarded)
        for item in guarded:
            if not self.confirmer.select_holders(item, copies.get(item.task_id, ())):
                raise self._make_refusal(query)

    def _is_complete(self, shard: StoredShard) -> bool:
        return self.census.catalog.has_complete_blob(shard.reference.blob_id)

    def _may_be_shared(self, shard: StoredShard, name: TaskName) -> bool:
        is_shared = any(user.name != name or user.version == "unknown" for user in shard.users)
        return is_shared and self._is_complete(shard)

    def _make_refusal(self, query: TaskQuery) -> NotPermitted:
        return NotPermitted(
            f"cannot delete {query.cid!r} locally: this machine has the last copy of a part of it",
            "to move everything off this machine, run 'gossipcache node drain'; otherwise "
            + self.deleter.suggest_other_copy(query),
        )
