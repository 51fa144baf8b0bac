"""Decide which shards a spread import reuses, which it writes, and where they go."""

from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial

import trio
from msgspec.structs import replace
lazy import numpy as np

from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.mutations import is_takeover
from gossipcache.dht.records.proposer import make_quorum_lost_error
from gossipcache.dht.records.reads import Confirmed
from gossipcache.errors import (
    GossipcacheError,
    NoSpace,
    UsageError,
)
from gossipcache.model.ids import SHARD_CLAIM_PREFIX, SHARD_PREFIX, BlobId, NodeId, is_digest_cid
from gossipcache.model.results import StorageMachine
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S
from gossipcache.node.members import Members
from gossipcache.node.names.handover import Handover
from gossipcache.node.names.nesting import check_no_names_inside
from gossipcache.node.names.publication import build_condition
from gossipcache.node.names.publisher import Publisher
from gossipcache.node.names.sweeper import WRITE_SWEEP_TIMEOUT_S, list_all_tasks
from gossipcache.node.names.write_plan import check_publishable
from gossipcache.node.references.reconciler import list_live_references
from gossipcache.node.spread.claims import ShardClaims
from gossipcache.node.spread.parts import make_too_large_error
from gossipcache.node.spread.shard_placement import (
    ShardDemand,
    ShardPlacement,
    choose_shard_size,
    place_shards,
)
from gossipcache.node.spread.shards import ShardFinder, read_start
from gossipcache.node.spread.sweeper import ShardSweeper
from gossipcache.protocol.listing import Listing, decode_listing, hash_listing
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.spread import OFFSET_BYTES, Head, Shard, decode_head
from gossipcache.requests import ImportRequest, TaskQuery
from gossipcache.system.env import Env
from gossipcache.transfer.store.rows import Reference
from gossipcache.transfer.store.store import Store

# It needs numpy, which `send` does not install on its hosts.
lazy from gossipcache.node.spread.content_plan import ContentPlan

MAX_OTHER_TAGS = 3
"""How many other tags of the name are searched for content, starting with the newest."""
BASE_TIMEOUT_S = 60.0

type _ContentPlan = ContentPlan
"""A field that named the class itself would load its module."""


@dataclass
class SpreadPlan:
    """What an import will do."""

    listing: Listing
    encoded_listing: bytearray
    digest: str
    same_content: SignedManifest | None
    """The name's version, if it is spread and has this listing."""
    content: _ContentPlan
    demand: ShardDemand
    placement: ShardPlacement
    holders: dict[Shard, Sequence[NodeId]]
    """The holders of the existing shards that a new one may turn out to equal."""
    machine_count: int

    @property
    def wanted(self) -> bytes:
        """The bitmap of the files that the client has to send."""
        return np.packbits(self.content.is_new, bitorder="little").tobytes()


@dataclass
class SpreadPlanner:
    """Compares a listing with the versions that the cluster has, and with its room."""

    env: Env
    members: Members
    records: RecordClient
    store: Store
    handover: Handover
    publisher: Publisher
    finder: ShardFinder
    claims: ShardClaims
    sweeper: ShardSweeper

    async def plan(self, request: ImportRequest, encoded: bytearray) -> SpreadPlan:
        """Plan the import of an encoded listing. Raises what the import would, if that is known."""
        listing = await self.env.workers.run(partial(decode_listing, encoded))
        if not listing.content_size:
            raise UsageError(f"cannot spread {request.path}: it has no data", "omit `spread`")
        with suppress(NoSpace):
            return await self._plan_with_present_room(request, listing, encoded)
        await self.sweeper.sweep(WRITE_SWEEP_TIMEOUT_S)
        return await self._plan_with_present_room(request, listing, encoded)

    async def _plan_with_present_room(
        self, request: ImportRequest, listing: Listing, encoded: bytearray
    ) -> SpreadPlan:
        name, run = get_directory_name(request), self.env.workers.run
        versions = await self._read_versions(name)
        live = versions[0].signed if versions else None
        digest = f"tree:{await run(partial(hash_listing, encoded))}"
        is_same = live is not None and live.manifest.is_spread and live.manifest.digest == digest
        if not is_same:
            await self._check_writable(request, live)
        machines = await self.handover.list_machines()
        content = await run(partial(ContentPlan, listing))
        holders: dict[Shard, Sequence[NodeId]] = {}
        for base in [*versions, *await self._read_other_tags(name)]:
            if base.is_spread and content.unplaced_bytes:
                keeps_sparse = is_same and base is versions[0]
                holders |= await self._reuse(content, base, machines, keeps_sparse=keeps_sparse)
        if request.pin:
            self._check_room_for_pin(
                request, content.unplaced_bytes, content.reused_shards, machines
            )
        copies = _choose_copies(request, live)
        quota_bytes = min([self.store.quota.limit_bytes, *(item.quota_bytes for item in machines)])
        shard_bytes = choose_shard_size(listing.content_size, copies, len(machines), quota_bytes)
        new_sizes = await run(partial(content.cut, shard_bytes))
        head_bytes = 0 if is_same else len(encoded) + OFFSET_BYTES * len(content.is_new)
        leftovers = await self._list_leftovers(name.cid)
        demand = ShardDemand(
            new_sizes,
            reused={shard: holders[shard] for shard in content.reused_shards},
            leftovers={shard: nodes for shard, nodes in leftovers.items() if shard not in holders},
            copies=copies,
            head_bytes=head_bytes,
        )
        return SpreadPlan(
            listing,
            encoded,
            digest,
            live if is_same else None,
            content,
            demand,
            await run(partial(place_shards, demand, machines)),
            leftovers | holders,
            len(machines),
        )

    def _check_room_for_pin(
        self,
        request: ImportRequest,
        new_bytes: int,
        reused: Iterable[Shard],
        machines: Sequence[StorageMachine],
    ) -> None:
        is_stored = self.store.catalog.has_complete_blob
        needed_bytes = new_bytes + sum(item.size for item in reused if not is_stored(item.blob_id))
        for machine in machines:
            if machine.is_local and needed_bytes > machine.room_bytes:
                raise make_too_large_error(
                    get_directory_name(request), needed_bytes, machine.room_bytes
                )

    async def _read_versions(self, name: TaskQuery) -> list[Reference]:
        """Return the current version of a name and its previous one, as far as they exist."""
        read = await self.records.read(name.task_id, timeout_s=LOOKUP_TIMEOUT_S)
        if not isinstance(read, Confirmed):
            raise make_quorum_lost_error()
        return list_live_references(read, self.records.clock.now())

    async def _read_other_tags(self, name: TaskQuery) -> list[Reference]:
        listed = await list_all_tasks(self.records, name.cid, only_spread=True)
        # The listing is by prefix, so it has longer names too.
        same_name = [task for task in listed if task.name.cid == name.cid]
        others = [task for task in same_name if task.name.tag != name.tag]
        others.sort(key=lambda task: task.version, reverse=True)
        versions = []
        for task in others[:MAX_OTHER_TAGS]:
            versions += (await self._read_versions(TaskQuery(name.cid, task.name.tag)))[:1]
        return versions

    async def _check_writable(self, request: ImportRequest, live: SignedManifest | None) -> None:
        """Raise now what `Publisher` would raise after all the work, for new content."""
        name = get_directory_name(request)
        if live is None:
            self.members.check_write_permission(name, None, "create")
            await self.publisher.check_new_name(name.cid, name.tag)
        else:
            condition = build_condition(request.replace, request.if_digest, request.if_version)
            other = replace(live.manifest, size=live.manifest.size + 1)
            check_publishable(self.members, other, live, condition)
        await check_no_names_inside(self.records, name.cid, name.tag)

    async def _reuse(
        self,
        content: ContentPlan,
        base: Reference,
        machines: Sequence[StorageMachine],
        *,
        keeps_sparse: bool,
    ) -> dict[Shard, Sequence[NodeId]]:
        """Take what `content` needs from `base`, and return the holders of its usable shards."""
        # We would sign the digests in a peer's listing without having checked them.
        if is_takeover(self.members.trust, self.members.node_id, base.signed):
            return {}
        head = await self._try_read_head(base)
        if head is None:
            return {}
        shards = [item for item in head.table.list_distinct() if self.claims.may_claim(item.owner)]
        found = await self.finder.find_holders(shards)
        # The schedulers still list a machine that has just died.
        responsive = {NodeId(bytes.fromhex(machine.id)) for machine in machines}
        usable: dict[Shard, Sequence[NodeId]] = {
            shard: nodes for shard, nodes in found.items() if responsive.intersection(nodes)
        }
        match = await self.env.workers.run(partial(content.find_in, head))
        del head  # Its listing may take as much memory as the next step.
        await self.env.workers.run(partial(content.reuse, match, usable, keeps_sparse=keeps_sparse))
        return usable

    async def _try_read_head(self, base: Reference) -> Head | None:
        """Return None if a version is unavailable. Its files are then stored again."""
        catalog = self.store.catalog
        with trio.move_on_after(BASE_TIMEOUT_S), suppress(GossipcacheError, OSError):
            is_stored = catalog.has_complete_blob(base.blob_id)
            if not (is_stored or await self.publisher.find_holders(base.signed)):
                return None
            reader = self.finder.blobs.create(base, linger_s=0)
            async with AsyncExitStack() as stack:
                await reader.open(stack, fetch_all=True, needs_digest=False, bypass_store=False)
                data = await read_start(reader, base.size)
            return await self.env.workers.run(partial(decode_head, data, base.signed.manifest))
        return None

    async def _list_leftovers(self, owner: str) -> dict[Shard, Sequence[NodeId]]:
        """Return the shards that were written since the oldest claim, with their holders."""
        claims = await list_all_tasks(self.records, SHARD_CLAIM_PREFIX + owner)
        versions = [item.version for item in claims if item.name.cid == SHARD_CLAIM_PREFIX + owner]
        if not versions:
            return {}
        leftovers: dict[Shard, Sequence[NodeId]] = {}
        for task in await list_all_tasks(self.records, SHARD_PREFIX + owner):
            if task.name.cid == SHARD_PREFIX + owner and task.version >= min(versions):
                with suppress(ValueError):
                    blob_id = BlobId(bytes.fromhex(task.name.tag))
                    leftovers[Shard(owner, blob_id, task.size)] = task.holders
        return leftovers


def _choose_copies(request: ImportRequest, live: SignedManifest | None) -> int:
    """Return the copies that were asked for, or else at least those of the replaced version."""
    if request.copies:
        return request.copies
    inherited = 1 if live is None else live.manifest.copies
    return max(request.min_copies, inherited)


def get_directory_name(request: ImportRequest) -> TaskQuery:
    if request.cid is None or is_digest_cid(request.cid):
        raise UsageError(
            f"cannot spread {request.path}: a digest cannot be its name", "give it a `name`"
        )
    return TaskQuery(request.cid, request.tag)
