"""Finds a task, gets its content to this node, and tells the replicas what the node has.

A task can be deleted, expire, or get other content while this node is away, or without a message to
this node. So the record counts, and not this node's copy (`find_current`).

Small content comes with the answer to the first question (`find_one`, `keep`). All other content is
downloaded (`fetch`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice

import trio

from gossipcache.dht.records.mutations import TaskRecord
from gossipcache.errors import Conflict, GossipcacheError, IntegrityError, TaskNotFound, TimedOut
from gossipcache.model.ids import NodeId, TaskId, derive_task_id
from gossipcache.net.interface import Peer
from gossipcache.node.content.availability import deleted, why_absent
from gossipcache.node.content.eviction import drop_if_over, make_room, set_aside
from gossipcache.node.context import NodeContext, ProgressTracker, matches_query
from gossipcache.protocol.manifest import SignedManifest, is_digest_cid
from gossipcache.protocol.messages.records import MAX_TASKS_PER_MESSAGE
from gossipcache.protocol.messages.transfer import (
    MAX_INLINE_CONTENT_BYTES,
    InlineContentEntry,
    InlineContentRequest,
    InlineContentResponse,
)
from gossipcache.protocol.swarm import ParentSource
from gossipcache.requests import TaskQuery
from gossipcache.system.concurrency import run_with_background
from gossipcache.transfer.download.manager import DownloadHandle
from gossipcache.transfer.download.progress import DownloadProgress, DownloadResult
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.index import StoredTask, coming_id
from gossipcache.transfer.store.scrub import proven_tree
from gossipcache.transfer.store.store import Store, same_pieces

ASK_AGAIN_S = 0.2
SETTLE_S = 5.0
"""While schedulers come or go, a missing record is looked for again for this long."""
CONTENT_WAIT_S = 0.5
"""When the manifest is known, wait this long for the content. Then download it."""
CONTENT_TIMEOUT_S = 2.0
LATE_S = 0.1
"""After this long without an answer another node is asked as well."""
MAX_ASKED = 4
_NOTHING_BYTES = 80
"""Most bytes that an answer without content takes in a message."""
NameHolders = Callable[[TaskId, NodeId], tuple[NodeId, ...]]
"""Returns some complete holders of a task for this asker. None if the record is not kept here."""


# This node's copy


async def find_current(
    services: NodeContext, query: TaskQuery, *, local: bool = False
) -> StoredTask | None:
    """This node's copy of the task, which can be partial. None if there is none, or if the task was
    deleted, has expired or was replaced.

    With `local` or a pinned digest, it may be the earlier content of a followed task (`set_aside`).

    Raises `IntegrityError` if the query pins the digest, and the content does not have it.
    """
    stored = find_local(services, query)
    if stored is not None and await is_over(services, stored):
        stored = None
    task_id = derive_task_id(query.cid, query.tag)
    is_pinned = local or query.digest is not None
    if task_id in services.followed_tasks and is_pinned and (stored is None or not stored.complete):
        earlier = services.store.earlier().get(task_id)
        stored = earlier if earlier is not None and matches_query(query, earlier.signed) else stored
    if stored is None:
        return None
    if query.digest is not None and stored.complete and not stored.suspect:
        await services.env.workers.run(lambda: _check_digest(services.store, stored))
    found = services.store.find(stored.task_id)
    is_same = found is not None and found.manifest_name == stored.manifest_name
    return found if is_same else None


def find_local(services: NodeContext, query: TaskQuery) -> StoredTask | None:
    """The stored task that fits the query. The task may have expired or been replaced since; see
    `find_current`."""
    stored = services.store.find(derive_task_id(query.cid, query.tag))
    if stored is None or not stored.published or not matches_query(query, stored.signed):
        return None
    return stored


def _check_digest(store: Store, stored: StoredTask) -> None:
    """Compares the whole content with the digest in its manifest, unless that was done before.

    A download checks each piece. Only this check finds a publisher whose pieces do not add up to
    the digest. Pieces that were damaged on this disk leave the store, and are no error here.
    """
    if stored.digest_checked:
        return
    with suppress(TaskNotFound), store.using(stored.task_id):
        try:
            store.accept(stored.task_id, manifest_name=stored.manifest_name, check_digest=True)
        except IntegrityError:
            if not store.verify(stored.task_id):
                raise


async def is_over(services: NodeContext, stored: StoredTask) -> bool:
    """Return whether the task's record shows that it was deleted, replaced or has expired.

    If the record replicas do not respond, expiry is judged by their last known time.
    """
    if is_surely_valid(services, stored):
        return False
    try:
        return await drop_if_over(services, stored.task_id)
    except (Conflict, TimedOut):
        return stored.is_expired(services.records.clock.confirmed())


def is_surely_valid(services: NodeContext, stored: StoredTask) -> bool:
    """Whether the task is valid without asking other nodes: the cid is a digest of the content, and
    a scheduler would have reported a deletion."""
    return (
        stored.expires_at is None
        and is_digest_cid(stored.signed.manifest.cid)
        and services.announcer.is_confirmed(stored.task_id)
    )


# The record


async def find_manifest(
    services: NodeContext, query: TaskQuery, timeout_s: float
) -> SignedManifest:
    """The manifest in the record of the task.

    Raises `TaskNotFound` if there is none or if it does not fit the query, or `TimedOut`.
    """
    record = await read_record(services, query, timeout_s)
    if record is None:
        raise await why_absent(services, query)
    if record.manifest is None:
        raise deleted(services, query, record.tombstone)
    if not matches_query(query, record.manifest):
        found = record.manifest
        raise TaskNotFound(
            f"{query.cid!r} stands with other content than the one pinned: "
            f"{found.manifest.digest}, by {found.publisher.hex()}",
            "leave out --digest and --publisher to take what is there",
        )
    return record.manifest


async def read_record(
    services: NodeContext, query: TaskQuery, timeout_s: float
) -> TaskRecord | None:
    """The record of the task. While the ring changes, a missing record is looked for again."""
    deadline = trio.current_time() + min(timeout_s, SETTLE_S)
    while True:
        is_settled = services.records.is_settled
        task_id = derive_task_id(query.cid, query.tag)
        record = await services.records.read(task_id, timeout_s=timeout_s)
        if record is not None or is_settled or trio.current_time() >= deadline:
            return record
        await trio.sleep(ASK_AGAIN_S)


# The content


@dataclass(frozen=True, slots=True)
class Small:
    """The whole content of a task, verified by its manifest."""

    signed: SignedManifest
    data: bytes
    tree: DigestTree
    source: NodeId


async def find_one(
    services: NodeContext, query: TaskQuery, timeout_s: float
) -> tuple[SignedManifest, Small | None]:
    """The manifest of a task. Also its content, if this is small and came with the first questions.
    Raises the errors of `find_manifest`."""
    question = Question(services, (derive_task_id(query.cid, query.tag),))

    async def find() -> SignedManifest:
        signed = await find_manifest(services, query, timeout_s)
        if may_be_small(signed):
            with trio.move_on_after(CONTENT_WAIT_S):
                await question.over.wait()
        return signed

    signed = await run_with_background(question.ask, find)
    return signed, question.proven(signed) if may_be_small(signed) else None


async def keep(services: NodeContext, found: Mapping[TaskId, Small]) -> dict[TaskId, Small]:
    """Stores this content durably, and announces it. Returns what is stored now.

    Leaves out tasks that are being downloaded or are known to be deleted. Raises `NoSpace`.
    """
    await make_room(services, sum(len(one.data) for one in found.values()))
    kept = await services.env.workers.run(lambda: _adopted(services, found.values()))
    for task_id in kept:
        announce(services, task_id)
    return {task_id: found[task_id] for task_id in kept}


def _adopted(services: NodeContext, found: Iterable[Small]) -> list[TaskId]:
    store, replacing = services.store, list[Small]()
    packing = store.pack()
    try:
        for one in found:
            stored = store.find(one.signed.task_id)
            if stored is None:
                packing.add(one.signed, one.tree, one.data, published=True)
            elif stored.complete and stored.manifest_name != one.signed.hash:
                replacing.append(one)
        kept = store.adopt_all(packing)
    finally:
        packing.discard()
    for one in replacing:
        with suppress(Conflict, TaskNotFound):  # What is stored is later, or was deleted just now.
            _replace(services, one)
            kept.append(one.signed.task_id)
    return kept


def _replace(services: NodeContext, one: Small) -> None:
    """Stores the content in place of earlier content."""
    staging = services.store.stage()
    try:
        staging.reserve(len(one.data))
        with closing(services.env.disk.open(staging.data, "create")) as file:
            file.write_at(0, one.data)
        services.store.adopt(staging, one.signed, one.tree, published=True)
    finally:
        staging.discard()


async def fetch(
    services: NodeContext,
    signed: SignedManifest,
    *,
    meter: ProgressTracker | None = None,
    check: bool = False,
    durable: bool = True,
    swarm: ParentSource | None = None,
) -> DownloadResult:
    """Downloads the whole task into the store, and waits until it is written, or `durable`. For
    `swarm` see `DownloadManager.join`. Raises the error that ended the download."""
    async with joined(services, signed, meter=meter, check=check, swarm=swarm) as download:
        return await (download.wait_durable() if durable else download.wait_written())


@asynccontextmanager
async def joined(
    services: NodeContext,
    signed: SignedManifest,
    *,
    meter: ProgressTracker | None = None,
    check: bool = False,
    whole: bool = True,
    linger_s: float = 0.0,
    swarm: ParentSource | None = None,
) -> AsyncIterator[DownloadHandle]:
    """Takes part in the download of a task, and announces the result. With `check` the digest of
    the whole content is verified even if the cid is not this digest. For the last three see
    `DownloadManager.join`."""
    services.downloads.check_no_conflict(signed)
    if swarm is None:
        await _take_place(services, signed)
    await _make_room(services, signed)
    on_progress = partial(note_progress, services, meter)
    try:
        async with services.downloads.join(
            signed,
            on_progress=on_progress,
            check_digest=check,
            fetch_all=whole,
            linger_s=linger_s,
            swarm=swarm,
        ) as download:
            yield download
    except IntegrityError:
        stored = services.store.find(signed.task_id)
        if stored is not None and stored.have.complete and not stored.complete:
            # All pieces fit the manifest, but the whole does not: the manifest is wrong.
            await services.env.workers.run(
                lambda: services.store.remove(signed.task_id, "incomplete")
            )
            announce(services, signed.task_id)
        raise


async def _take_place(services: NodeContext, signed: SignedManifest) -> None:
    """The record names `signed`. An import of this node may have written that just now."""
    store = services.store
    coming = store.find(coming_id(signed.task_id))
    if coming is not None and same_pieces(coming.signed, signed):
        await services.env.workers.run(lambda: store.take_place(coming, signed, coming.user))


async def _make_room(services: NodeContext, signed: SignedManifest) -> None:
    """Makes room for a new task. A partial task has the room already."""
    stored = services.store.find(signed.task_id)
    if stored is not None:
        if same_pieces(stored.signed, signed):
            return
        if stored.published and stored.complete and stored.generation > signed.manifest.generation:
            # The task was replaced after `signed` was read, and this may be the only new copy.
            raise Conflict(f"cannot download {signed.manifest.cid!r}: it was replaced", "try again")
        await set_aside(services, stored)
    await make_room(services, signed.manifest.size)


def note_progress(
    services: NodeContext, meter: ProgressTracker | None, progress: DownloadProgress
) -> None:
    """Shows the progress of a download in `meter`."""
    if meter is not None:
        meter.done_bytes = progress.done_bytes
        meter.sources = _by_name(services, progress.bytes_by_source)
        meter.set_waits_for(progress.waits_for)


def _by_name(services: NodeContext, bytes_by_source: Mapping[NodeId, int]) -> dict[str, int]:
    """Bytes for each source, by its name, or by its id if two have one name."""
    named: dict[str, int] = {}
    for node, count in bytes_by_source.items():
        name = services.name_of(node)
        named[node.hex() if name in named else name] = count
    return named


def announce(services: NodeContext, task_id: TaskId) -> None:
    """Tells the replicas soon which pieces of the task are here. Waits until the pieces are
    durable, since other nodes may then drop their copies."""
    stored = services.store.find(task_id)
    if stored is not None and not stored.settled:
        return
    if stored is None or not stored.published:
        services.announcer.withdraw(task_id)
        return
    services.announcer.announce(
        task_id, stored.manifest_name, stored.have.count, stored.piece_count
    )


# Questions for small content


def may_be_small(signed: SignedManifest) -> bool:
    """Whether the content is small enough for a reply."""
    return signed.manifest.kind == "file" and signed.manifest.size <= MAX_INLINE_CONTENT_BYTES


async def find_many(services: NodeContext, task_ids: list[TaskId]) -> dict[TaskId, Small]:
    """The tasks whose record and content came with the first questions. They are not stored yet."""
    question = Question(services, task_ids)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(question.ask)
        records = await services.records.read_many(task_ids)
    found: dict[TaskId, Small] = {}
    for task_id, record in records.items():
        signed = None if record is None else record.manifest
        if signed is not None and may_be_small(signed):
            small = question.proven(signed)
            if small is not None:
                found[task_id] = small
    return found


class Question:
    """Asks for the content of some small tasks, and collects the answers.

    A replica or holder is asked. A holder answers with the content. A replica without the content
    names some holders, which are asked next. The content counts only if it fits the manifest in the
    record, which is read at the same time.
    """

    def __init__(self, services: NodeContext, task_ids: Iterable[TaskId]) -> None:
        self._services = services
        self._wanted = dict.fromkeys(task_ids)
        """Tasks whose content has not come yet."""
        self._offers: dict[TaskId, tuple[NodeId, InlineContentEntry]] = {}
        self._asked: dict[TaskId, list[NodeId]] = {task_id: [] for task_id in self._wanted}
        self._named: dict[TaskId, tuple[NodeId, ...]] = {}
        self._awaited: dict[TaskId, NodeId] = {}
        """The node whose answer is awaited before another one is asked."""
        self._open: dict[TaskId, None] = dict.fromkeys(self._wanted)
        """Tasks for which another node may be asked now."""
        self._running = 0
        self._news = trio.Event()
        self.over = trio.Event()
        """Set when all content has come, or no node is left to ask."""

    async def ask(self) -> None:
        """Asks a replica of each task first, then the holders that it named. Asks another node if
        an answer is late."""
        async with trio.open_nursery() as nursery:
            while self._wanted:
                self._news = trio.Event()
                for node, task_ids in self._next().items():
                    self._running += 1
                    nursery.start_soon(self._ask_one, node, task_ids)
                if not self._running:
                    break
                with trio.move_on_after(LATE_S) as waiting:
                    await self._news.wait()
                if waiting.cancelled_caught:
                    self._open.update(dict.fromkeys(self._awaited))
                    self._awaited.clear()
            nursery.cancel_scope.cancel()
        self.over.set()

    def _next(self) -> dict[NodeId, list[TaskId]]:
        by_node: dict[NodeId, list[TaskId]] = {}
        free, self._open = self._open, {}
        for task_id in free:
            if task_id not in self._wanted or task_id in self._awaited:
                continue
            if (node := self._next_for(task_id)) is not None:
                self._asked[task_id].append(node)
                self._awaited[task_id] = node
                by_node.setdefault(node, []).append(task_id)
        return by_node

    def _next_for(self, task_id: TaskId) -> NodeId | None:
        """The next node to ask. First this node itself, if it is a replica and may know holders.
        Then the named holders, this zone first. Other replicas if there are none."""
        services, asked = self._services, self._asked[task_id]
        is_alive, me = services.membership.is_alive, services.node_id
        if len(asked) > MAX_ASKED:
            return None
        replicas = services.record_replicas(task_id)
        if not asked and me in replicas:
            return me
        zone_of, zone = services.membership.zone_of, services.config.zone
        named = sorted(self._named.get(task_id, ()), key=lambda node: zone_of(node) != zone)
        left = [
            node
            for node in (named or replicas)
            if node not in asked and node != me and is_alive(node)
        ]
        return next(iter(left), None)

    async def _ask_one(self, node: NodeId, task_ids: list[TaskId]) -> None:
        left = deque(task_ids)
        try:
            while left and await self._ask_some(node, left):
                self._news.set()
        finally:
            self._running -= 1
            for task_id in left:
                self._answered(task_id, node)
            self._news.set()

    async def _ask_some(self, node: NodeId, left: deque[TaskId]) -> bool:
        """Removes the tasks in an answer from `left`. Returns whether there were any."""
        message = InlineContentRequest(task_ids=tuple(islice(left, MAX_TASKS_PER_MESSAGE)))
        links = self._services.transport
        try:
            answer = await links.request(node, message, InlineContentResponse, CONTENT_TIMEOUT_S)
        except GossipcacheError:
            return False
        for content in answer.contents[: len(message.task_ids)]:
            task_id = left.popleft()
            self._answered(task_id, node)
            if node == self._services.node_id and content.data is not None:
                continue  # This is earlier content, or nobody would ask.
            if content.data is not None:
                self._offers[task_id] = (node, content)
                self._wanted.pop(task_id, None)
                await self._pay(task_id, len(content.data))
            elif content.holders:
                self._named[task_id] = tuple(NodeId(one) for one in content.holders)
        return bool(answer.contents)

    def _answered(self, task_id: TaskId, node: NodeId) -> None:
        if self._awaited.get(task_id) == node:
            del self._awaited[task_id]
        self._open[task_id] = None

    async def _pay(self, task_id: TaskId, size_bytes: int) -> None:
        limits = self._services.limits
        pace = limits.download.create_limiter(task_id)
        if pace.is_limited:
            await limits.throttle(pace, size_bytes)

    def proven(self, signed: SignedManifest) -> Small | None:
        """The content that was sent for the task, if it fits the manifest `signed`."""
        source, content = self._offers.pop(signed.task_id, (None, None))
        if source is None or content is None or content.data is None:
            return None
        if content.manifest_name != signed.hash:
            return None
        metrics = self._services.metrics
        tree = proven_tree(signed, content.data)
        if tree is None:
            metrics.count("contents_bad")
            return None
        metrics.count("contents_received")
        metrics.count("content_received_bytes", len(content.data))
        return Small(signed, content.data, tree, source)


# Answers to them


async def handle_get_contents(
    services: NodeContext, name_holders: NameHolders, peer: Peer, message: InlineContentRequest
) -> InlineContentResponse:
    """Answers `InlineContentRequest` with what is stored here, within the limits of uploads."""
    limits, metrics = services.limits, services.metrics
    wanted = _fitting(services, [TaskId(task_id) for task_id in message.task_ids])
    stored = [one for one in wanted.values() if one is not None]
    found: dict[TaskId, bytes] = {}
    if stored:
        async with limits.upload_slot(peer.node_id):
            for one in stored:
                pace = limits.upload.create_limiter(one.task_id)
                if pace.is_limited:
                    await limits.throttle(pace, one.size)
            found = await services.env.workers.run(lambda: _read(services, stored))
        metrics.count("contents_sent", len(found))
        metrics.count("content_sent_bytes", sum(map(len, found.values())))

    def content(task_id: TaskId, one: StoredTask | None) -> InlineContentEntry:
        if one is not None and task_id in found:
            return InlineContentEntry(one.manifest_name, found[task_id], ())
        return InlineContentEntry(None, None, name_holders(task_id, peer.node_id))

    return InlineContentResponse(
        contents=tuple(content(task_id, one) for task_id, one in wanted.items())
    )


def _fitting(services: NodeContext, task_ids: list[TaskId]) -> dict[TaskId, StoredTask | None]:
    """As many of the first tasks as fit into one answer, with what is stored here."""
    wanted: dict[TaskId, StoredTask | None] = {}
    left_bytes = MAX_INLINE_CONTENT_BYTES
    for task_id in task_ids:
        stored = services.store.find(task_id)
        if stored is not None and not _is_to_give(services, stored):
            stored = None
        left_bytes -= _NOTHING_BYTES if stored is None else stored.size + _NOTHING_BYTES
        if wanted and left_bytes < 0:
            break
        wanted[task_id] = stored
    return wanted


def _read(services: NodeContext, stored: list[StoredTask]) -> dict[TaskId, bytes]:
    found: dict[TaskId, bytes] = {}
    with closing(services.store.open_packs()) as packs:
        for one in stored:
            try:
                found[one.task_id] = services.store.read_whole(one.signed, packs)
            except (GossipcacheError, OSError):
                services.metrics.count("piece_read_errors")
    return found


def _is_to_give(services: NodeContext, stored: StoredTask) -> bool:
    return (
        stored.complete
        and stored.published
        and not stored.suspect
        and stored.size <= MAX_INLINE_CONTENT_BYTES
        and not stored.is_expired(services.records.clock.confirmed())
    )
