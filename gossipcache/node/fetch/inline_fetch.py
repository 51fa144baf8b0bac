"""Fetch small blobs in batches over the control connection, instead of downloading each one.

A blob that is too large for one response is only offered; see `inline_parts`.
"""

from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from itertools import islice

import trio

from gossipcache.dht.membership.service import MembershipService
from gossipcache.dht.records.client import RecordClient
from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import BlobId, NodeId, TaskId
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.node.fetch.inline_parts import (
    MAX_WINDOW_PARTS,
    InlinePartClient,
    InlinePartServer,
    PartSource,
)
from gossipcache.node.members import Members
from gossipcache.protocol.digests import has_digest
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.records import MAX_TASKS_PER_MESSAGE
from gossipcache.protocol.messages.transfer import (
    MAX_INLINE_BLOB_BYTES,
    MAX_INLINE_CONTENT_BYTES,
    InlineContentEntry,
    InlineContentRequest,
    InlineContentResponse,
    InlinePartRequest,
    InlineRangesRequest,
)
from gossipcache.system.concurrency import for_each_concurrent, run_with_background
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.download.start_queues import HolderFinder
from gossipcache.transfer.limits import TransferLimits
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.committer import NewBlob
from gossipcache.transfer.store.integrity import match_content
from gossipcache.transfer.store.rows import Reference
from gossipcache.transfer.store.store import Store

HEDGE_DELAY_S = 0.1
"""How long to wait for a response before also asking the next node."""
SILENCE_POLL_INTERVAL_S = 0.5
MAX_NODES_PER_TASK = 5
_ENTRY_OVERHEAD_BYTES = 80

SuggestHolders = Callable[[TaskId, NodeId], tuple[NodeId, ...]]
"""Returns some complete holders of a task for a requester, or none if we are not its replica."""


@dataclass(frozen=True, slots=True)
class InlineContent:
    """A small blob that has been verified against its manifest."""

    data: bytes
    blob: NewBlob
    source: NodeId


def is_inline_size(reference: Reference) -> bool:
    return reference.size <= MAX_INLINE_CONTENT_BYTES and reference.signed.manifest.kind != "tree"


def needs_parts(reference: Reference) -> bool:
    """Return whether a blob is fetched inline, but does not fit in one response."""
    if not MAX_INLINE_CONTENT_BYTES < reference.size <= MAX_INLINE_BLOB_BYTES:
        return False  # This comes first, because a manifest is slow to decode.
    manifest = reference.signed.manifest
    # A download can share several pieces between its parents, or apply a patch.
    return not (manifest.kind == "tree" or manifest.size > manifest.piece_size or manifest.patches)


@dataclass
class InlineFetcher:
    """Requests small blobs from other nodes, and serves their requests."""

    env: Env
    metrics: Metrics
    transport: RpcTransport
    membership: MembershipService
    members: Members
    records: RecordClient
    store: Store
    catalog: Catalog
    limits: TransferLimits
    part_server: InlinePartServer
    suggest_holders: SuggestHolders
    find_holders: HolderFinder

    def __post_init__(self) -> None:
        self.part_client = InlinePartClient(self.transport, self.limits)
        self.transport.register_handler(InlineContentRequest, self._handle_request)
        self.transport.register_handler(InlinePartRequest, self.part_server.handle_request)
        self.transport.register_handler(InlineRangesRequest, self.part_server.handle_ranges)

    async def fetch_parts(self, source: PartSource, reference: Reference) -> InlineContent | None:
        """Fetch a blob that was offered in parts. Return None if it has to be downloaded."""
        zone, zone_of = self.membership.me.zone, self.membership.zone_of
        if zone_of(source.holder) != zone and zone in map(zone_of, source.others):
            return None
        holder = source.holder

        async def replace_silent_holder() -> None:
            nonlocal holder
            holder = await self._wait_for_replacement(source.holder, reference.task_id)
            first_attempt.cancel()

        with trio.CancelScope() as first_attempt:
            fetch = partial(self._fetch_parts_from, source, reference)
            return await run_with_background(replace_silent_holder, fetch)
        # We move only once, because it may be our own link that is slow.
        return await self._fetch_parts_from(PartSource(holder, ()), reference)

    async def _fetch_parts_from(
        self, source: PartSource, reference: Reference
    ) -> InlineContent | None:
        try:
            data = await self.part_client.fetch(source, reference.blob_id, reference.size)
        except GossipcacheError:
            return None
        entry = InlineContentEntry(reference.blob_id, data, ())
        return self.verify_entry(reference.signed, source.holder, entry)

    async def _wait_for_replacement(self, holder: NodeId, task_id: TaskId) -> NodeId:
        """Wait until `holder` is silent, and return a node that has the task and is not slow."""
        zone, zone_of = self.membership.me.zone, self.membership.zone_of
        is_slow = self.transport.round_trips.is_slow
        while True:
            await trio.sleep(SILENCE_POLL_INTERVAL_S)
            if not self.part_client.is_silent(holder):
                continue
            holders = await self.find_holders(task_id)
            others = [node for node in holders if node != holder and not is_slow(node)]
            if others and self.part_client.is_silent(holder):
                nearby = [node for node in others if zone_of(node) == zone]
                return self.env.rng.choice(nearby or others)

    async def fetch_from_node(
        self, node: NodeId, references: Sequence[Reference], on_progress: Callable[[], None]
    ) -> dict[BlobId, InlineContent]:
        """Request blobs from a node that is expected to have them, omitting those that it lacks.

        `on_progress` is called whenever a blob has arrived.
        """
        by_blob = {item.blob_id: item for item in references}
        found: dict[BlobId, InlineContent] = {}
        offered: list[Reference] = []

        async def fetch_offered(reference: Reference) -> None:
            content = await self.fetch_parts(PartSource(node, ()), reference)
            if content is not None:
                found[reference.blob_id] = content
                on_progress()

        async with aclosing(self.request_entries(node, by_blob, by_task=False)) as entries:
            async for key, entry in entries:
                reference = by_blob[BlobId(key)]
                content = self.verify_entry(reference.signed, node, entry)
                if content is not None:
                    found[reference.blob_id] = content
                    await self.throttle_download(reference.size)
                    on_progress()
                elif entry.blob_id == reference.blob_id and needs_parts(reference):
                    offered.append(reference)
        await for_each_concurrent(offered, fetch_offered, limit=MAX_WINDOW_PARTS)
        return found

    async def request_entries(
        self, node: NodeId, ids: Iterable[bytes], *, by_task: bool
    ) -> AsyncGenerator[tuple[bytes, InlineContentEntry]]:
        """Yield each id with the node's response to it, stopping at the first failed request."""
        remaining = deque(ids)
        while remaining:
            batch = tuple(islice(remaining, MAX_TASKS_PER_MESSAGE))
            request = InlineContentRequest(ids=batch, by_task=by_task)
            try:
                if by_task:  # A search moves on to the next node.
                    response = await self.transport.request(
                        node, request, InlineContentResponse, RPC_TIMEOUT_S
                    )
                else:
                    response = await self.members.request_while_alive(
                        node, request, InlineContentResponse
                    )
            except GossipcacheError:
                return
            if not response.contents:
                return
            for entry in response.contents[: len(batch)]:
                yield remaining.popleft(), entry

    async def throttle_download(self, size_bytes: int) -> None:
        await self.limits.throttle(self.limits.download, size_bytes)

    def verify_entry(
        self, signed: SignedManifest, source: NodeId, entry: InlineContentEntry
    ) -> InlineContent | None:
        manifest, data = signed.manifest, entry.data
        if data is None or entry.blob_id != signed.blob_id:
            return None
        tree = match_content(manifest.blob, data)
        if tree is None or not has_digest(data, manifest.digest):
            self.metrics.inline_files_rejected.inc()
            return None
        self.metrics.inline_received_bytes.inc(len(data))
        self.metrics.received.add(len(data))
        return InlineContent(data, NewBlob(manifest.blob, tree, data, (manifest.digest,)), source)

    # Serving

    async def _handle_request(
        self, peer: Peer, request: InlineContentRequest
    ) -> InlineContentResponse:
        """Respond with as many of the blobs as fit in a message, within the upload limits."""
        limits, metrics = self.limits, self.metrics
        page = self._select_page(request)
        stored = [reference for _, reference in page if reference is not None]
        sent_whole = [reference for reference in stored if not needs_parts(reference)]
        found: dict[BlobId, bytes] = {}
        if sent_whole:
            async with limits.upload_slot(peer.node_id):
                page_bytes = sum(reference.size for reference in sent_whole)
                await limits.throttle(limits.upload, page_bytes)
                found = await self.env.workers.run(lambda: self.read_small_blobs(sent_whole))
            size = sum(map(len, found.values()))
            metrics.inline_sent_bytes.inc(size)
            metrics.sent.add(size)

        def try_offer(reference: Reference) -> bool:
            return needs_parts(reference) and self.part_server.try_offer(reference, peer.node_id)

        def build_entry(key: bytes, reference: Reference | None) -> InlineContentEntry:
            if reference is not None and reference.blob_id in found:
                return InlineContentEntry(reference.blob_id, found[reference.blob_id], ())
            holders = self.suggest_holders(TaskId(key), peer.node_id) if request.by_task else ()
            if reference is not None and try_offer(reference):
                return InlineContentEntry(reference.blob_id, None, holders)
            return InlineContentEntry(None, None, holders)

        return InlineContentResponse(contents=tuple(build_entry(*item) for item in page))

    def _select_page(self, request: InlineContentRequest) -> list[tuple[bytes, Reference | None]]:
        catalog, remaining_bytes = self.catalog, MAX_INLINE_CONTENT_BYTES
        page: list[tuple[bytes, Reference | None]] = []
        for key in request.ids:
            if request.by_task:
                reference = catalog.find_current(TaskId(key))
            else:
                reference = catalog.find_referrer(BlobId(key))
            if reference is not None and not self._can_serve(reference):
                reference = None
            remaining_bytes -= _ENTRY_OVERHEAD_BYTES
            if reference is not None and not needs_parts(reference):
                remaining_bytes -= reference.size
            if page and remaining_bytes < 0:
                break
            page.append((key, reference))
        return page

    def _can_serve(self, reference: Reference) -> bool:
        return (
            (reference.size <= MAX_INLINE_CONTENT_BYTES or needs_parts(reference))
            and self.catalog.has_complete_blob(reference.blob_id)
            and not reference.is_expired(self.records.clock.confirmed_time())
        )

    def read_small_blobs(self, references: Iterable[Reference]) -> dict[BlobId, bytes]:
        """Read and verify small blobs, omitting those that are gone or corrupt. This blocks."""
        found: dict[BlobId, bytes] = {}
        for blob_id in dict.fromkeys(item.blob_id for item in references):
            try:
                found[blob_id] = self.store.reader.read_small(blob_id)
            except GossipcacheError, OSError:
                self.metrics.piece_read_errors.inc()
        return found


class InlineSearch:
    """A search for the content of tasks whose records have not been read yet.

    A holder responds with its current content. A replica without it suggests holders, which are
    asked next. Pass the manifests to `verify` to obtain the results.
    """

    def __init__(self, fetcher: InlineFetcher, task_ids: Iterable[TaskId]) -> None:
        self._fetcher = fetcher
        self._missing = dict.fromkeys(task_ids)
        self._entries: dict[TaskId, tuple[NodeId, InlineContentEntry]] = {}
        self._tried: dict[TaskId, list[NodeId]] = {task_id: [] for task_id in self._missing}
        self._suggested: dict[TaskId, tuple[NodeId, ...]] = {}
        self._in_flight: dict[TaskId, NodeId] = {}
        self._ready = dict(self._missing)
        """The tasks for which the next node may be asked."""
        self._request_count = 0
        self._progress = trio.Event()
        self.finished = trio.Event()
        """Set once all content has arrived, or no node is left to ask."""

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while self._missing:
                self._progress = trio.Event()
                for node, task_ids in self._plan_requests().items():
                    self._request_count += 1
                    nursery.start_soon(self._request_from, node, task_ids)
                if not self._request_count:
                    break
                with trio.move_on_after(HEDGE_DELAY_S) as scope:
                    await self._progress.wait()
                if scope.cancelled_caught:
                    self._ready |= dict.fromkeys(self._in_flight)
                    self._in_flight.clear()
            nursery.cancel_scope.cancel()
        self.finished.set()

    def verify(self, task_id: TaskId, signed: SignedManifest) -> InlineContent | None:
        """Return the content that was received for a task, if it is the blob of `signed`."""
        received = self._entries.get(task_id)
        return None if received is None else self._fetcher.verify_entry(signed, *received)

    def find_offer(self, task_id: TaskId, blob_id: BlobId) -> PartSource | None:
        """Return where a task's blob was offered in parts, if it was."""
        if task_id not in self._entries:
            return None
        node, entry = self._entries[task_id]
        if entry.blob_id != blob_id or entry.data is not None:
            return None
        holders = filter(self._fetcher.membership.is_alive, self._suggested.get(task_id, ()))
        return PartSource(node, tuple(other for other in holders if other != node))

    def _plan_requests(self) -> dict[NodeId, list[TaskId]]:
        by_node: dict[NodeId, list[TaskId]] = {}
        ready, self._ready = self._ready, {}
        for task_id in ready:
            if task_id not in self._missing or task_id in self._in_flight:
                continue
            node = self._choose_node(task_id)
            if node is not None:
                self._tried[task_id].append(node)
                self._in_flight[task_id] = node
                by_node.setdefault(node, []).append(task_id)
        return by_node

    def _choose_node(self, task_id: TaskId) -> NodeId | None:
        """Prefer suggested holders, first those in our zone, and otherwise ask the replicas."""
        fetcher, tried = self._fetcher, self._tried[task_id]
        replicas = fetcher.members.get_record_replicas(task_id)
        if not tried and fetcher.members.node_id in replicas:
            self._suggested[task_id] = fetcher.suggest_holders(task_id, fetcher.members.node_id)
        membership, zone = fetcher.membership, fetcher.membership.me.zone
        suggested = self._suggested.get(task_id, ())
        for node in sorted(suggested, key=lambda n: membership.zone_of(n) != zone) or replicas:
            if node not in tried and node != fetcher.members.node_id and membership.is_alive(node):
                return node if len(tried) < MAX_NODES_PER_TASK else None
        return None

    async def _request_from(self, node: NodeId, task_ids: list[TaskId]) -> None:
        fetcher, unanswered = self._fetcher, dict.fromkeys(task_ids)
        try:
            async with aclosing(fetcher.request_entries(node, task_ids, by_task=True)) as entries:
                async for key, entry in entries:
                    task_id = TaskId(key)
                    if entry.blob_id is not None:
                        if entry.data is not None:
                            await fetcher.throttle_download(len(entry.data))
                        self._entries[task_id] = node, entry
                        self._missing.pop(task_id, None)
                    if entry.holders:
                        self._suggested[task_id] = entry.holders
                    del unanswered[task_id]
                    self._finish_request(task_id, node)
        finally:
            self._request_count -= 1
            for task_id in unanswered:
                self._finish_request(task_id, node)
            self._progress.set()

    def _finish_request(self, task_id: TaskId, node: NodeId) -> None:
        if self._in_flight.get(task_id) == node:
            del self._in_flight[task_id]
        self._ready[task_id] = None
        self._progress.set()
