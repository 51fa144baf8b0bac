"""Fetch small files inline, in a single response, instead of starting a download.

The content is requested concurrently with the task's record, and is accepted only if it matches the
manifest in that record.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import islice

import trio

from gossipcache.errors import Conflict, GossipcacheError, TaskNotFound
from gossipcache.model.ids import NodeId, TaskId, derive_task_id
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.net.interface import Peer
from gossipcache.node.content.eviction import make_room
from gossipcache.node.content.fetch import announce, find_manifest
from gossipcache.node.context import NodeContext
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.records import MAX_TASKS_PER_MESSAGE
from gossipcache.protocol.messages.transfer import (
    MAX_INLINE_CONTENT_BYTES,
    InlineContentEntry,
    InlineContentRequest,
    InlineContentResponse,
)
from gossipcache.requests import TaskQuery
from gossipcache.system.concurrency import run_with_background
from gossipcache.transfer.merkle import DigestTree
from gossipcache.transfer.store.index import StoredTask
from gossipcache.transfer.store.scrub import proven_tree

CONTENT_WAIT_S = 0.5
"""When the manifest is known, wait this long for the content. Then download it."""
LATE_S = 0.1
"""After this long without an answer another node is asked as well."""
MAX_ASKED = 4
_NOTHING_BYTES = 80
"""Most bytes that an answer without content takes in a message."""
NameHolders = Callable[[TaskId, NodeId], tuple[NodeId, ...]]
"""Returns some complete holders of a task for this asker. None if the record is not kept here."""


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


# Requesting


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
        replicas = services.get_record_replicas(task_id)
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
            answer = await links.request(node, message, InlineContentResponse, RPC_TIMEOUT_S)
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
            metrics.count("inline_files_rejected")
            return None
        metrics.count("inline_files_received")
        metrics.count("inline_received_bytes", len(content.data))
        return Small(signed, content.data, tree, source)


# Serving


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
        metrics.count("inline_files_sent", len(found))
        metrics.count("inline_sent_bytes", sum(map(len, found.values())))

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
        and not stored.is_expired(services.records.clock.confirmed_time())
    )
