"""Keep the *parts* of a pinned or pushed name: the members of an index, or a directory's shards."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from gossipcache.errors import GossipcacheError, NoSpace
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.model.units import format_size
from gossipcache.node.fetch.fetcher import Fetcher
from gossipcache.node.names.handover import Handover
from gossipcache.node.names.indexes import MAX_CONCURRENT_MEMBERS, IndexService
from gossipcache.node.names.resolver import Resolver
from gossipcache.node.progress import ProgressTracker
from gossipcache.node.references.pins import PinTable
from gossipcache.node.space.manager import Priority
from gossipcache.node.spread.census import ShardCensus, sum_sizes
from gossipcache.node.spread.shards import rename_error
from gossipcache.protocol.manifest import Manifest, SignedManifest
from gossipcache.protocol.spread import Shard
from gossipcache.requests import TaskQuery
from gossipcache.system.concurrency import map_concurrent
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference

MAX_CONCURRENT_SHARDS = 4


class DirectoryTooLarge(NoSpace):
    """A machine has no room for all shards of a directory, so none was downloaded."""


@dataclass
class PartKeeper:
    """Lists the parts of a name, and downloads those of the pinned ones."""

    catalog: Catalog
    pin_table: PinTable
    fetcher: Fetcher
    resolver: Resolver
    handover: Handover
    indexes: IndexService
    census: ShardCensus

    async def list_parts(self, signed: SignedManifest, *, local: bool = False) -> list[TaskQuery]:
        """Return the other entries that make up the content of a version. Most have none."""
        if signed.manifest.is_spread:
            return [shard.query for shard in await self.census.list_shards(signed)]
        return list(map(TaskQuery, await self.indexes.list_current_members(signed, local=local)))

    async def load_retained(self) -> None:
        """Find the parts of the pinned names after a restart."""
        for task_id in self.pin_table.list_task_ids():
            for item in filter(self.pin_table.is_pinned, self.catalog.get_references(task_id)):
                with suppress(GossipcacheError):
                    parts = await self.list_parts(item.signed, local=True)
                    self.pin_table.set_members(task_id, (part.task_id for part in parts))

    async def retain(self, reference: Reference, tracker: ProgressTracker | None = None) -> int:
        """Download the parts of a version, which then stay while its name is pinned.

        Returns the number of bytes that came from other nodes. Raises `DirectoryTooLarge`.
        """
        if reference.is_spread:
            return await self._retain_shards(reference, tracker or ProgressTracker())
        parts = await self.list_parts(reference.signed)
        self.pin_table.set_members(reference.task_id, (part.task_id for part in parts))

        async def fetch(part: TaskQuery) -> int:
            member, inline = await self.resolver.resolve(part, fetch_inline=True)
            received_bytes = await self._fetch(member)
            return member.size if inline else received_bytes

        return sum(await map_concurrent(parts, fetch, limit=MAX_CONCURRENT_MEMBERS))

    async def _retain_shards(self, head: Reference, tracker: ProgressTracker) -> int:
        manifest, finder = head.signed.manifest, self.census.finder
        shards = await self.census.list_shards(head)
        missing = [
            shard
            for shard in shards
            if not self.catalog.has_complete_blob(shard.blob_id)
            or not self.catalog.is_referenced(shard.blob_id, shard.task_id)
        ]
        await self._reserve(head, shards)
        tracker.start_phase("export", sum_sizes(missing))
        await finder.resolve(missing)

        async def fetch(shard: Shard) -> int:
            try:
                received_bytes = await self._fetch(await finder.get_reference(shard, manifest))
            except GossipcacheError as error:
                rename_error(error, shard, manifest)
                raise
            tracker.done_bytes += shard.size
            return received_bytes

        sizes = await map_concurrent(missing, fetch, limit=MAX_CONCURRENT_SHARDS)
        self.pin_table.set_members(head.task_id, (shard.task_id for shard in shards))
        return sum(sizes)

    async def _reserve(self, head: Reference, shards: Sequence[Shard]) -> None:
        """Keep the shards from eviction, and those of the older version too if both fit."""
        pin_table, new = self.pin_table, [shard.task_id for shard in shards]
        older = pin_table.get_members(head.task_id)
        needed_bytes = sum_sizes(shards) - sum_sizes(self.census.select_stored(shards))
        room_bytes = 0
        for kept in (older.union(new), frozenset(new)):
            pin_table.set_members(head.task_id, kept)  # What they occupy is then no room.
            if not needed_bytes:
                return
            machine = await self.handover.poll_machine(self.census.members.node_id)
            if machine is None or needed_bytes <= machine.room_bytes:
                return
            room_bytes = machine.room_bytes
        pin_table.set_members(head.task_id, older if self._are_stored(older) else ())
        raise make_too_large_error(head.signed.manifest, needed_bytes, room_bytes)

    def _are_stored(self, task_ids: Iterable[TaskId]) -> bool:
        references = map(self.catalog.find_current, task_ids)
        return all(item and self.catalog.has_complete_blob(item.blob_id) for item in references)

    async def _fetch(self, part: Reference) -> int:
        download = await self.fetcher.fetch_blob(part, Priority.KEEP)
        return sum(download.bytes_by_source.values())

    async def find_full_nodes(
        self, versions: Iterable[SignedManifest], nodes: Sequence[NodeId]
    ) -> dict[NodeId, GossipcacheError]:
        """Return the error for each node that cannot take the shards of the spread `versions`.

        A node counts the shards that it has cached as room, so it may still turn out to be full.
        """
        heads = [signed for signed in versions if signed.manifest.is_spread]
        if not heads:
            return {}
        tables = [await self.census.list_shards(head) for head in heads]
        shards = list(dict.fromkeys(shard for table in tables for shard in table))
        shares = (await self.census.find_copies(shards)).group_by_node()
        machines = await map_concurrent(nodes, self.handover.poll_machine)
        errors: dict[NodeId, GossipcacheError] = {}
        for node, machine in zip(nodes, machines, strict=True):
            held_bytes = sum_sizes(shares.get(node, ()))
            needed_bytes = sum_sizes(shards) - held_bytes
            if machine is not None and needed_bytes:
                room_bytes = min(machine.room_bytes, max(0, machine.quota_bytes - held_bytes))
                if needed_bytes > room_bytes:
                    errors[node] = make_too_large_error(heads[0].manifest, needed_bytes, room_bytes)
        return errors


def make_too_large_error(name: Manifest | TaskQuery, needed_bytes: int, room_bytes: int) -> NoSpace:
    return DirectoryTooLarge(
        f"cannot keep all of {name.display_name}: it needs another"
        f" {format_size(needed_bytes)}, and there is room for {format_size(room_bytes)}",
        "raise the quota or free up space; reading it needs neither a pin nor a push",
    )
