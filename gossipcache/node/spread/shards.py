"""Find the shards of a spread directory, their records and their holders."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass

import trio
from cachetools import LRUCache, TTLCache

from gossipcache.errors import EntryNotFound, GossipcacheError, NodeUnreachable
from gossipcache.model.hints import format_command
from gossipcache.model.ids import BlobId, NodeId
from gossipcache.node.fetch.blob_readers import BlobReaders
from gossipcache.node.fetch.read_blob import BufferedBlobReader
from gossipcache.node.names.indexes import select_blob
from gossipcache.node.names.resolver import Resolver
from gossipcache.protocol.manifest import Manifest, SignedManifest
from gossipcache.protocol.spread import HEADER, Shard, ShardTable, decode_table, measure_table
from gossipcache.protocol.tar import TaskByteRange
from gossipcache.schedule.client import SchedulerClient
from gossipcache.system.concurrency import count_during
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference

MAX_CACHED_SHARDS = 2**17
MAX_CACHED_REFERENCES = 2**14
REFERENCE_TTL_S = 30.0
"""A shard that is deleted and then imported again has another manifest."""
IDLE_USE_S = 60.0
"""How long a version counts as in use after a request, since one read may take several."""
MAX_USED_VERSIONS = 1024


@dataclass
class ShardFinder:
    """Looks up shards for the readers and the commands, and knows the versions that are read."""

    catalog: Catalog
    scheduler_client: SchedulerClient
    resolver: Resolver
    blobs: BlobReaders

    def __post_init__(self) -> None:
        self._tables = LRUCache[BlobId, ShardTable](MAX_CACHED_SHARDS, lambda t: len(t.shards))
        self._references = TTLCache[Shard, Reference](
            MAX_CACHED_REFERENCES, REFERENCE_TTL_S, trio.current_time
        )
        self._idle_uses = TTLCache[bytes, Reference](
            MAX_USED_VERSIONS, IDLE_USE_S, trio.current_time
        )
        self._open_uses = Counter[Reference]()

    async def read_table(self, head: Reference | SignedManifest) -> ShardTable:
        """Return the shards of a version. This downloads only the start of its head.

        Raises the errors of a read.
        """
        table = self._tables.get(head.blob_id)
        if table is not None:
            return table
        if isinstance(head, SignedManifest):
            head, _ = await self.resolver.resolve(select_blob(head))
        reader = self.blobs.create(head, linger_s=0)
        is_stored = self.catalog.has_complete_blob(head.blob_id)
        async with AsyncExitStack() as stack:
            await reader.open(
                stack, fetch_all=False, needs_digest=False, bypass_store=not is_stored
            )
            size = measure_table(await read_start(reader, HEADER.size))
            table = decode_table(await read_start(reader, size))
        self._tables[head.blob_id] = table
        return table

    async def resolve(self, shards: Sequence[Shard]) -> None:
        """Look shards up together, so that `get_reference` needs no request for each."""
        unknown = [shard for shard in shards if self._find_cached(shard) is None]
        if unknown:
            found = await self.resolver.resolve_many([shard.query for shard in unknown])
            for shard, resolution in zip(unknown, found, strict=True):
                if resolution.reference is not None:
                    self._references[shard] = resolution.reference

    async def get_reference(self, shard: Shard, directory: Manifest) -> Reference:
        """Return the reference with which to read a shard. Raises the errors of a lookup."""
        reference = self._find_cached(shard)
        if reference is None:
            try:
                reference, _ = await self.resolver.resolve(shard.query)
            except EntryNotFound as error:
                raise make_gone_error(directory) from error
            self._references[shard] = reference
        return reference

    def _find_cached(self, shard: Shard) -> Reference | None:
        reference = self._references.get(shard)
        if reference is not None and self.catalog.is_deleted(reference):
            return None
        return reference

    async def find_holders(self, shards: Sequence[Shard]) -> dict[Shard, list[NodeId]]:
        """Return the online nodes that are known to have all of each shard."""
        task_ids = {shard: shard.task_id for shard in shards}
        found = await self.scheduler_client.find_copies(task_ids.values())
        return {shard: found.get(task_id, []) for shard, task_id in task_ids.items()}

    @contextmanager
    def use(self, head: Reference) -> Iterator[None]:
        """Count a version as being read, so that its shards outlast any number of replaces."""
        try:
            with count_during(self._open_uses, head):
                yield
        finally:
            self.note_use(head)

    def note_use(self, head: Reference) -> None:
        """Count a version as being read for the next `IDLE_USE_S`."""
        self._idle_uses[head.signed.hash] = head

    def list_used(self) -> list[Reference]:
        """Return the heads of the versions that are being read, or were a moment ago."""
        return [*self._open_uses, *self._idle_uses.values()]


async def read_start(reader: BufferedBlobReader, size: int) -> bytearray:
    """Return the first `size` bytes of an open blob, or all of a shorter one."""
    part = TaskByteRange(0, min(size, reader.reference.size))
    data = bytearray()  # Joining the chunks would hold a large listing twice.
    async for chunk in reader.iter_range(part):
        data += chunk
    return data


def make_gone_error(directory: Manifest) -> NodeUnreachable:
    return NodeUnreachable(
        f"version {directory.generation} of {directory.display_name} is unavailable: a part of it"
        " is gone",
        f"if {format_command('history', directory.cid, tag=directory.tag)} shows a later version,"
        " read that; otherwise import the directory again",
    )


def rename_error(error: GossipcacheError, shard: Shard, directory: Manifest) -> None:
    """Make an error about a shard name its directory, which is all that users know."""
    part = f"a part of {directory.display_name}"
    error.message = error.message.replace(shard.query.display_name, part)
    error.args = (error.message, *error.args[1:])
