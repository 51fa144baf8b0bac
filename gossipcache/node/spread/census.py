"""Count the copies of a spread directory, and find the names to which a shard belongs.

The schedulers know only entries, so for them a spread directory is its head. Its shards carry the
name that created them, which `cp` and `mv` do not change. Only the heads connect the two.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal, NamedTuple

import trio
from msgspec.structs import replace

from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.reads import require_reachable, select_reachable
from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import SHARD_PREFIX, NodeId, TaskId, get_shard_owner
from gossipcache.model.results import ClusterEntry, NamedNode
from gossipcache.node.members import Members
from gossipcache.node.names.sweeper import list_all_tasks
from gossipcache.node.references.reconciler import create_reference, list_live_references
from gossipcache.node.spread.shards import ShardFinder
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.records import MAX_LISTED_HOLDERS, TaskName
from gossipcache.protocol.spread import Shard
from gossipcache.system.concurrency import for_each_concurrent, map_concurrent
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference

TABLE_TIMEOUT_S = 5.0
"""A directory whose table has not arrived by then counts as unavailable."""
NAMING_TIMEOUT_S = 2.0
"""The commands that name shards are about this machine, and must work without the others."""
MAX_CONCURRENT_TABLES = 16


@dataclass(frozen=True)
class ShardCopies:
    """The online nodes that have all of each shard."""

    holders: dict[Shard, list[NodeId]]

    def count_fewest(self, unreachable: Collection[NodeId] = ()) -> int:
        """Return the copies of the shard that has the fewest. There must be a shard."""
        return min(len(set(nodes).difference(unreachable)) for nodes in self.holders.values())

    def list_lost(self, unreachable: Collection[NodeId] = ()) -> list[Shard]:
        return [key for key, nodes in self.holders.items() if set(nodes).issubset(unreachable)]

    def group_by_node(self) -> dict[NodeId, list[Shard]]:
        """Return the shards of each node, starting with the node that has the most bytes."""
        shares = defaultdict[NodeId, list[Shard]](list)
        for shard, nodes in self.holders.items():
            for node in nodes:
                shares[node].append(shard)
        return dict(sorted(shares.items(), key=lambda item: (-sum_sizes(item[1]), item[0])))


class ShardUser(NamedTuple):
    """A version of a directory that lists a shard."""

    name: TaskName
    size: int
    version: Literal["current", "previous", "unknown"]
    """With "unknown", some directories were out of reach, and `name` is the shard's owner."""


class StoredShard(NamedTuple):
    """A shard on this node."""

    reference: Reference
    users: Sequence[ShardUser]
    """Current versions come first. Empty if an import is unfinished, or a sweep is due."""

    @property
    def name(self) -> TaskName:
        """The name under which users see it."""
        owner = TaskName(get_shard_owner(self.reference.cid), "")
        return self.users[0].name if self.users else owner

    def is_used_by(self, name: TaskName) -> bool:
        return any(user.name == name for user in self.users)

    def list_current_names(self) -> list[TaskName]:
        return [user.name for user in self.users if user.version != "previous"]


@dataclass
class ShardCensus:
    """Tells the commands that count copies about the shards behind a head."""

    members: Members
    records: RecordClient
    catalog: Catalog
    finder: ShardFinder

    async def list_shards(self, head: Reference | SignedManifest) -> list[Shard]:
        """Return the distinct shards of a version. Raises the errors of a read."""
        stored = self.catalog.find_reference(head.task_id, head.blob_id)
        return (await self.finder.read_table(stored or head)).list_distinct()

    async def try_list_shards(self, head: Reference | SignedManifest) -> list[Shard] | None:
        """Like `list_shards`, but return None if the head is unavailable."""
        with trio.move_on_after(TABLE_TIMEOUT_S), suppress(GossipcacheError, OSError):
            return await self.list_shards(head)
        return None

    def select_stored(self, shards: Iterable[Shard]) -> list[Shard]:
        return [shard for shard in shards if self.catalog.has_complete_blob(shard.blob_id)]

    async def has_content(self, signed: SignedManifest) -> bool:
        """Return whether this node has all of a version, which need not be spread."""
        if not self.catalog.has_complete_blob(signed.blob_id):
            return False
        if not signed.manifest.is_spread:
            return True
        shards = await self.try_list_shards(signed)
        return shards is not None and self.select_stored(shards) == shards

    async def find_copies(self, shards: Sequence[Shard]) -> ShardCopies:
        """Ask the schedulers for the holders. They may be late to learn of this node's copies."""
        me, found = self.members.node_id, await self.finder.find_holders(shards)
        holders = {key: [node for node in nodes if node != me] for key, nodes in found.items()}
        for shard in self.select_stored(shards):
            holders[shard].append(me)
        return ShardCopies(holders)

    async def is_whole(self, head: SignedManifest) -> bool:
        """Return whether each shard of a version has an online holder."""
        shards = await self.try_list_shards(head)
        return shards is not None and not (await self.find_copies(shards)).list_lost()

    async def list_lost_parts(self, signed: SignedManifest) -> list[SignedManifest]:
        """Return the shards of an unavailable version that have no holder, or else the version."""
        shards = await self.try_list_shards(signed) if signed.manifest.is_spread else None
        if shards is None or not (lost := (await self.find_copies(shards)).list_lost()):
            return [signed]
        reads = await self.records.read_many([shard.task_id for shard in lost])
        return list(filter(None, (require_reachable(read).head for read in reads.values())))

    # Listings

    async def recount_entries(self, entries: Sequence[ClusterEntry]) -> tuple[ClusterEntry, ...]:
        """Give each spread directory the copies of its scarcest part, and the holders of any."""
        listed = {
            TaskId(bytes.fromhex(entry.entry_id)): entry
            for entry in entries
            if entry.is_spread and entry.copies
        }
        if not listed:
            return tuple(entries)
        reads = select_reachable(await self.records.read_many(list(listed), TABLE_TIMEOUT_S))

        async def recount(task_id: TaskId) -> ClusterEntry:
            entry, read = listed[task_id], reads.get(task_id)
            if read is None:
                return replace(entry, copies=0, holders=())
            if read.head is None or not read.head.manifest.is_spread:  # It has just changed.
                return entry
            shards = await self.try_list_shards(create_reference(read.head, read))
            if shards is None:
                return replace(entry, copies=0, holders=())
            copies = await self.find_copies(shards)
            nodes = list(copies.group_by_node())[:MAX_LISTED_HOLDERS]
            holders = tuple(NamedNode(node.hex(), self.members.get_name(node)) for node in nodes)
            return replace(entry, copies=min(entry.copies, copies.count_fewest()), holders=holders)

        recounted = await map_concurrent(list(listed), recount, limit=MAX_CONCURRENT_TABLES)
        by_id = {entry.entry_id: entry for entry in recounted}
        return tuple(by_id.get(entry.entry_id, entry) for entry in entries)

    # The names of shards

    async def list_stored_shards(self) -> dict[TaskId, StoredShard]:
        """Return this node's shards with their users. A node without shards sends no request."""
        catalog = self.catalog
        found = map(catalog.find_current, catalog.list_tasks_by_prefix(SHARD_PREFIX))
        stored = {item.task_id: item for item in found if item is not None}
        if not stored:
            return {}
        users: dict[TaskId, list[ShardUser]] = {task_id: [] for task_id in stored}
        is_complete = False
        with trio.move_on_after(NAMING_TIMEOUT_S), suppress(GossipcacheError):
            is_complete = await self._add_users(users)
        for task_id, item in stored.items():
            owner = get_shard_owner(item.cid)
            users[task_id].sort(key=lambda user: (user.version, user.name.cid != owner, user.name))
            if not (is_complete or users[task_id]):
                users[task_id].append(ShardUser(TaskName(owner, ""), 0, "unknown"))
        return {key: StoredShard(item, users[key]) for key, item in stored.items()}

    async def _add_users(self, users: dict[TaskId, list[ShardUser]]) -> bool:
        """Append the users of each shard, and return whether every directory was available."""
        listed = await list_all_tasks(self.records, "", only_spread=True)
        reads = await self.records.read_many([task.name.task_id for task in listed])
        now_s, heads = self.records.clock.now(), list[Reference]()
        for read in map(require_reachable, reads.values()):
            heads += list_live_references(read, now_s)
        is_complete = True

        async def add(head: Reference) -> None:
            nonlocal is_complete
            manifest, shards = head.signed.manifest, await self.try_list_shards(head)
            is_complete &= shards is not None
            name = TaskName(manifest.cid, manifest.tag)
            user = ShardUser(
                name, manifest.content_size, "current" if head.is_current else "previous"
            )
            for shard in shards or ():
                if (known := users.get(shard.task_id)) is not None:
                    known.append(user)

        spread = [head for head in heads if head.is_spread]
        await for_each_concurrent(spread, add, limit=MAX_CONCURRENT_TABLES)
        return is_complete


def sum_sizes(shards: Iterable[Shard]) -> int:
    return sum(shard.size for shard in shards)
