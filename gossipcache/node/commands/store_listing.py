"""List and look up the tasks in this node's store."""

from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter

from msgspec.structs import replace

from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.reads import select_reachable
from gossipcache.model.ids import TaskId
from gossipcache.model.results import LocalEntry, StoreLookup
from gossipcache.node.references.pins import PinTable
from gossipcache.node.spread.census import ShardCensus
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Blob, Reference
from gossipcache.transfer.store.store import Store


@dataclass
class StoreLister:
    """Describes the content of this node."""

    records: RecordClient
    store: Store
    catalog: Catalog
    pin_table: PinTable
    census: ShardCensus

    def list_tasks(self, prefix: str = "") -> tuple[LocalEntry, ...]:
        """Describe the current content of each stored task under `prefix`, by cid and tag."""
        catalog, tasks = self.catalog, []
        for item in catalog.list_unexpired(self.records.clock.confirmed_time(), prefix):
            blob = catalog.find_blob(item.blob_id)
            if blob is not None:
                last_use = catalog.get_last_use(blob)
                tasks.append(_describe_task(item, blob, last_use, item.task_id in self.pin_table))
        return tuple(sorted(tasks, key=attrgetter("name", "tag")))

    async def add_shards(self, entries: Sequence[LocalEntry]) -> list[LocalEntry]:
        """Make the spread directories among `entries` count their shards as their pieces."""
        census, counted = self.census, []
        heads = {task_id.hex(): task_id for task_id in self.catalog.spread_tasks}
        for entry in entries:
            task_id = heads.get(entry.entry_id)
            head = None if task_id is None else self.catalog.find_current(task_id)
            if head is None or not head.is_spread:
                counted.append(entry)
            elif entry.complete and (shards := await census.try_list_shards(head)):
                total, count = len(shards), len(census.select_stored(shards))
                counted.append(
                    replace(entry, pieces=total, pieces_present=count, complete=count == total)
                )
            else:
                counted.append(replace(entry, pieces_present=0, complete=False))
        return counted

    async def look_up(self, hex_ids: Sequence[str]) -> StoreLookup:
        """Report which of these tasks are stored, and which others were deleted."""
        catalog, task_ids = self.catalog, [TaskId(bytes.fromhex(text)) for text in hex_ids]
        digests, superseded = dict[str, str](), dict[str, tuple[str, ...]]()
        imported: list[str] = []
        for task_id in task_ids:
            for item in catalog.get_references(task_id):
                if item.state != "patch" and catalog.has_complete_blob(item.blob_id):
                    key, digest = task_id.hex(), item.signed.manifest.digest
                    if item.is_original and not item.is_spread:
                        imported.append(key)
                    if item.is_current:
                        digests[key] = digest
                    else:
                        superseded[key] = (*superseded.get(key, ()), digest)
        missing = [task_id for task_id in task_ids if task_id.hex() not in digests]
        reads = select_reachable(
            await self.records.read_many(missing, self.records.short_timeout_s)
        )
        deleted = (
            key.hex() for key, read in reads.items() if read.record and read.record.tombstone
        )
        quota_bytes = self.store.quota.limit_bytes
        return StoreLookup(digests, quota_bytes, tuple(deleted), superseded, tuple(imported))


def _describe_task(
    reference: Reference, blob: Blob, last_use: float, is_pinned: bool
) -> LocalEntry:
    manifest = reference.signed.manifest
    return LocalEntry(
        name=manifest.cid,
        tag=manifest.tag,
        entry_id=reference.task_id.hex(),
        size=manifest.reported_size,
        pieces=manifest.piece_count,
        pieces_present=blob.have.count,
        complete=blob.is_complete,
        pinned=is_pinned,
        last_use=int(last_use),
        expires_at=reference.expires_at,
        retention=reference.retention,
    )
