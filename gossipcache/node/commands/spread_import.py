"""`import --spread` of a directory: store what is new as shards, and then publish its head.

The client hashes the files and sends two requests, each of which starts with the listing. The first
learns which files the cluster lacks, and fails early if they cannot fit. The second has just those
files; see `protocol.tree_stream`. We check each against its digest, so a client that makes a false
claim harms only its own import.

Only a few shards are on this machine at a time, beyond its own share.
"""

import dataclasses
import math
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack, aclosing
from dataclasses import dataclass
from functools import partial
from itertools import compress

import trio
from msgspec.structs import replace

from gossipcache.errors import (
    BaseUnusable,
    Conflict,
    GossipcacheError,
    NodeUnreachable,
    NoSpace,
    TimedOut,
    make_source_changed_error,
)
from gossipcache.model.hints import LONGER_TIMEOUT_HINT
from gossipcache.model.ids import NodeId
from gossipcache.model.results import ImportResult, SpreadSummary
from gossipcache.node.commands.import_ import Importer
from gossipcache.node.commands.spread_plan import SpreadPlan, SpreadPlanner, get_directory_name
from gossipcache.node.copies.replicator import CopyGoal
from gossipcache.node.members import Members
from gossipcache.node.names.publication import Publication
from gossipcache.node.names.publisher import Publisher
from gossipcache.node.progress import ProgressTracker
from gossipcache.node.space.manager import Priority, SpaceManager
from gossipcache.node.spread.claims import ShardClaims
from gossipcache.node.spread.import_stream import ImportStream
from gossipcache.node.spread.shard_copies import copy_shards
from gossipcache.protocol.messages.records import IfAbsentOrSame, IfVersion
from gossipcache.protocol.spread import Shard, encode_head
from gossipcache.protocol.tree_stream import FileHasher
from gossipcache.requests import ImportRequest, PinRequest
from gossipcache.system.concurrency import leaf_exceptions
from gossipcache.system.env import Env
from gossipcache.system.filesystem import Buffer, decode_path
from gossipcache.transfer.ingest.file import IngestResult, StreamIngester
from gossipcache.transfer.store.files import Staging
from gossipcache.transfer.store.store import Store

MIN_HEAD_COPIES = 2
"""No file can be found without the head, so it should outlast one machine in any case."""


@dataclass
class SpreadImporter:
    """Runs the imports of spread directories."""

    env: Env
    members: Members
    store: Store
    space: SpaceManager
    publisher: Publisher
    claims: ShardClaims
    planner: SpreadPlanner
    importer: Importer

    async def list_wanted_files(self, request: ImportRequest, body: AsyncIterator[Buffer]) -> bytes:
        """Return the bitmap of the files that `import_directory` needs. Raises what that does."""
        stream = ImportStream(body)
        encoded = await stream.read_listing()
        await stream.finish()
        return (await self.planner.plan(request, encoded)).wanted

    async def import_directory(
        self, request: ImportRequest, body: AsyncIterator[Buffer], tracker: ProgressTracker
    ) -> ImportResult:
        """Store a directory on several machines, and publish it once each shard has its copies.

        Raises:
            BaseUnusable: The stream does not have the files that are needed by now.
            NoSpace: The cluster has no room.
            QuorumLost: Too many schedulers are offline.
            Conflict, NotPermitted, SourceChanged, TimedOut, UsageError
        """
        started_at, stream = trio.current_time(), ImportStream(body)
        with trio.move_on_after(request.timeout_s or math.inf):
            tracker.start_phase("import", 0)
            plan = await self.planner.plan(request, await stream.read_listing())
            wanted = plan.wanted
            if await stream.read(len(wanted)) != wanted:
                raise _make_outdated_error()
            name = get_directory_name(request)
            owners = [name.cid, *(shard.owner for shard in plan.demand.reused)]
            async with self.claims.claim(name, owners) as write:
                write.keeps_claims = True
                try:
                    result = await _SpreadWrite(self, request, plan, tracker).run(stream)
                except NoSpace, Conflict:
                    write.keeps_claims = False  # The same command would fail again.
                    raise
                write.keeps_claims = False
            return replace(result, seconds=trio.current_time() - started_at)
        raise TimedOut(
            f"cannot import {request.path}: timed out after {request.timeout_s:g} s",
            f"{LONGER_TIMEOUT_HINT}; the same command resumes",
        )


@dataclass
class _SpreadWrite:
    """Steps 2 and 3 of `claims`, for one import."""

    services: SpreadImporter
    request: ImportRequest
    plan: SpreadPlan
    tracker: ProgressTracker

    def __post_init__(self) -> None:
        self._publisher = self.services.publisher
        self._name = get_directory_name(self.request)
        self._copies = self.plan.demand.copies
        self._fewest_copies = self._copies
        """The number of copies of the shard that has the fewest."""
        self._new_shards: list[Shard] = []

    async def run(self, stream: ImportStream) -> ImportResult:
        started_at, plan = trio.current_time(), self.plan
        await self._keep_reused_shards()
        await self._write_new_shards(stream)
        item = await self._publish_head()
        if self.request.pin:
            await self.services.importer.pins.pin(PinRequest(self._name), self.tracker)
        result = self._publisher.build_result(item, started_at)
        new_files = int(plan.content.is_new.sum())
        summary = SpreadSummary(len(plan.content.is_new), new_files, sum(plan.demand.new_sizes))
        return replace(
            result,
            already_present=result.already_present and not new_files,
            copies=min(result.copies, self._fewest_copies),
            spread=summary,
        )

    async def _keep_reused_shards(self) -> None:
        chosen = self.plan.placement.reused
        renewed = await self.services.claims.renew(list(chosen), self._copies)
        manifests = [signed for signed in renewed if signed is not None]
        if len(manifests) < len(chosen):
            raise _make_outdated_error()
        placed = zip(manifests, chosen.values(), strict=True)
        for goal in await copy_shards(self._publisher.replicator, placed, self._copies):
            self._check_copies(goal)

    def _check_copies(self, goal: CopyGoal) -> None:
        """Raise unless a shard has its copies, or one on each machine if there are too few."""
        count = len(goal.counted_holders)
        self._fewest_copies = min(self._fewest_copies, count)
        if count >= max(1, min(self._copies, self.plan.machine_count)):
            return
        cause = self._publisher.replicator.explain_shortage(goal)
        message = f"cannot spread {self._name.display_name}: a part lacks a copy ({cause})"
        if goal.failures and all(isinstance(item, NoSpace) for item in goal.failures.values()):
            raise NoSpace(message, "add machines, or free up space on them")
        raise NodeUnreachable(message, "run the same command again, which resumes")

    async def _write_new_shards(self, stream: ImportStream) -> None:
        plan, transit = self.plan, trio.Semaphore(self.plan.placement.transit_count)
        verify = self._create_verifier()
        self.tracker.total_bytes = sum(plan.demand.new_sizes)

        async def hand_over(item: Publication, staging: Staging) -> None:
            try:
                await self._publish(item)
            finally:
                await self.services.env.run_cleanup(staging.discard)
            await self._publisher.complete_copies([item], ProgressTracker())
            self._check_copies(item.outcome.goal)
            transit.release()

        try:
            async with trio.open_nursery() as nursery:
                seen: set[Shard] = set()
                for size, nodes in zip(plan.demand.new_sizes, plan.placement.new, strict=True):
                    await transit.acquire()
                    ingested, staging = await self._stage(size, stream.read_some, verify)
                    shard = Shard(self._name.cid, ingested.info.blob_id, size)
                    self._new_shards.append(shard)
                    if shard in seen:
                        await self.services.env.run_cleanup(staging.discard)
                        transit.release()
                        continue
                    seen.add(shard)
                    item = self._prepare_shard(shard, nodes, ingested, staging)
                    nursery.start_soon(hand_over, item, staging)
                await stream.finish()
        except* (GossipcacheError, OSError) as errors:
            raise leaf_exceptions(errors)[0] from None

    def _create_verifier(self) -> Callable[[memoryview], None]:
        """Return a function that takes the new files' data, and raises `SourceChanged`."""
        listing, is_new = self.plan.listing, self.plan.content.is_new
        hasher = FileHasher(file.size for file in compress(listing.files(), is_new))
        files = compress(listing.files(), is_new)

        def verify(data: memoryview) -> None:
            for digest, file in zip(hasher.update(data), files, strict=False):
                if digest != file.digest:
                    assert self.request.path is not None
                    raise make_source_changed_error(self.request.path / decode_path(file.path))
            self.tracker.done_bytes += len(data)

        return verify

    async def _stage(
        self,
        size: int,
        read_some: Callable[[int], Awaitable[memoryview]],
        verify: Callable[[memoryview], None] = lambda _data: None,
    ) -> tuple[IngestResult, Staging]:
        """Write `size` bytes to the store, for the caller to commit or discard."""
        services = self.services
        env, leaf_size = services.env, services.importer.config.leaf_size_bytes
        staging, cleanup = services.store.stage(), ExitStack()
        cleanup.callback(staging.discard)
        try:
            ingester = await env.workers.run(
                lambda: StreamIngester(
                    env.disk, staging, want_sha256=False, full_leaf_size=leaf_size
                )
            )
            cleanup.callback(ingester.close)

            def feed(data: memoryview) -> None:
                ingester.feed(data)  # It raises `NoSpace` before it has taken anything.
                verify(data)

            while size:
                data = await read_some(size)
                write = partial(env.workers.run, partial(feed, data))
                await services.space.retry_with_room(write, Priority.KEEP)
                size -= len(data)
            ingested = await env.workers.run(ingester.finish)
        except BaseException:
            await env.run_cleanup(cleanup.close)
            raise
        return ingested, staging

    def _prepare_shard(
        self, shard: Shard, chosen: Sequence[NodeId], ingested: IngestResult, staging: Staging
    ) -> Publication:
        me, query = self.services.members.node_id, shard.query
        present = [node for node in self.plan.holders.get(shard, ()) if node != me]
        request = ImportRequest(cid=query.cid, tag=query.tag, copies=self._copies, replace=True)
        item = self.services.importer.prepare(request, ingested, staging)
        return dataclasses.replace(item, holders=list(dict.fromkeys([*present, *chosen])))

    async def _publish_head(self) -> Publication:
        plan, request, run = self.plan, self.request, self.services.env.workers.run
        shards, offsets = await run(partial(plan.content.finish, self._new_shards))
        parts = encode_head(shards, plan.encoded_listing, offsets)
        size = sum(map(len, parts))
        async with aclosing(_iter_async(parts)) as chunks:
            ingested, staging = await self._stage(size, ImportStream(chunks).read_some)
        try:
            head = dataclasses.replace(
                ingested,
                digest=plan.digest,
                listing_size=size,
                listed_size=plan.listing.content_size,
            )
            request = replace(request, spread=False, copies=self._copies)
            item = self.services.importer.prepare(request, head, staging)
            if plan.same_content is not None and isinstance(item.condition, IfAbsentOrSame):
                # Files that were lost are in other shards now, which is no change for the user.
                version = IfVersion(plan.same_content.manifest.generation)
                item = dataclasses.replace(item, condition=version)
            await self._publish(item)
        finally:
            await self.services.env.run_cleanup(staging.discard)
        await self._publisher.complete_copies([item], self.tracker)
        goal = item.outcome.goal
        spare = CopyGoal(goal.signed, MIN_HEAD_COPIES, list(goal.holders))
        await self._publisher.replicator.ensure_copies([spare], is_import=True)
        return item

    async def _publish(self, item: Publication) -> None:
        await self._publisher.publish([item], ProgressTracker())
        if item.error is not None:
            raise item.error


async def _iter_async(parts: Iterable[Buffer]) -> AsyncGenerator[Buffer]:
    for part in parts:
        yield part


def _make_outdated_error() -> BaseUnusable:
    return BaseUnusable("cannot reuse the stored files: they have changed meanwhile", "try again")
