"""Removes copies from this node: those of deleted, expired or replaced tasks, and those that are
unused, exceed the quota, or leave less than `store.min_free` on the disk.

Replaced content is set aside for a while, under a name that only this node knows. The new content
often has much in common with it, and this part is then copied and does not travel
(`transfer/download/dedup.py`). Replaced content goes when the new content is complete here,
when its room is needed, or after an hour. A node that follows the task can still give the replaced
content to its users. So it stays there until the new content is complete, or nothing else can make
room.

Before a complete copy goes, other nodes must show theirs (`may_drop`). Otherwise a peer could have
the only copy dropped by announcing another one.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from math import inf
from typing import TypeVar

import msgspec
import trio

from gossipcache.dht.records.mutations import TaskRecord
from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NoSpace,
    TaskNotFound,
    TimedOut,
    from_os_error,
)
from gossipcache.model.ids import NodeId, TaskId, derive_task_id
from gossipcache.model.results import GcResult
from gossipcache.model.timeouts import RPC_RETRY_INTERVAL_S, RPC_TIMEOUT_S
from gossipcache.net.interface import Peer
from gossipcache.node.context import NodeContext
from gossipcache.protocol.manifest import SignedTombstone, sign_manifest
from gossipcache.protocol.messages.replication import (
    NONCE_BYTES,
    StorageProofRequest,
    StorageProofResponse,
)
from gossipcache.system.concurrency import log_errors
from gossipcache.transfer.store.index import EARLIER, StoredTask
from gossipcache.transfer.store.store import Eviction, RemovalReason, Store

NEW_COPY_WAIT_S = 3.0
"""How long to wait for another copy. A new copy counts when it is durable and announced."""
PARTS = 32
"""A holder shows so many parts of its copy."""
PART_BYTES = 1024
SPARE_HOLDERS = 7
"""So many more holders than needed are asked."""
KEPT_S = 3600
MAX_REFUSED_EVICTIONS = 8
"""A command whose content already fits stops evicting for `min_free` after this many refusals.
Each costs a request, and a nearly full disk may hold nothing but last copies. `gc` tries all."""
R = TypeVar("R")


async def make_room(services: NodeContext, size_bytes: int, *, is_wanted: bool = False) -> None:
    """Evict until `size_bytes` more fit into the quota and leave `min_free` on the disk.

    Superseded content is evicted first, and nothing is evicted for content that could never fit.
    The caller still has to handle `NoSpace`.

    `is_wanted`: the space is for an import or a wanted copy, not for cache. Only then may a last
    copy be evicted, and only one that exceeds the share of its publisher.
    """
    store, backoff = services.store, services.eviction_backoff
    is_backing_off = trio.current_time() < backoff.retry_at

    def needs_eviction() -> bool:
        if is_backing_off and store.budget.has_room(size_bytes):
            return False
        if store.disk_shortfall_bytes(size_bytes) <= 0:
            return store.excess_bytes(size_bytes) > 0
        return size_bytes <= store.used_bytes + store.budget.free_bytes()

    if size_bytes > store.quota_bytes:
        return
    await drop_needless(services, size_bytes)
    if await services.env.workers.run(needs_eviction):
        result = await _evict_some(
            services, size_bytes, is_wanted=is_wanted, max_refusals=MAX_REFUSED_EVICTIONS
        )
        if not result.removed:
            # A disk can stay below `min_free` indefinitely, and each attempt scans all tasks.
            backoff.retry_at = trio.current_time() + services.config.store.gc_interval_s


async def with_room(services: NodeContext, work: Callable[[], Awaitable[R]]) -> R:
    """Run an import's `work`. If the store is full, evict and retry once."""
    try:
        return await work()
    except NoSpace as full:
        if not full.required_bytes:
            raise
        wanted_bytes = full.required_bytes
    await make_room(services, wanted_bytes, is_wanted=True)
    return await work()


async def gc(services: NodeContext, *, dry_run: bool) -> GcResult:
    """Evict tasks that have expired, are idle, or exceed the quota or `min_free`."""
    store = services.store
    has_ttl = any(one.expires_at is not None for one in store.tasks(unpublished=True))
    if has_ttl or services.config.store.idle_ttl_s is not None:
        with suppress(TimedOut):
            await services.records.sync_clock(RPC_TIMEOUT_S)
    if not dry_run:
        await drop_needless(services)
    return await _evict_some(services, dry_run=dry_run)


async def _evict_some(
    services: NodeContext,
    need_bytes: int = 0,
    *,
    dry_run: bool = False,
    is_wanted: bool = False,
    max_refusals: float = inf,
) -> GcResult:
    """Evict expired and idle tasks, then the least recently used until `need_bytes` fit.

    They fit if the quota holds and `min_free` remains on the disk.

    A complete copy stays unless enough other copies remain, the task has expired, or the space
    `is_wanted` and the publisher exceeds a share of the store (`Shares`). If a removal fails,
    we try the next task, and raise the `OSError` only if there is still too little space.
    """
    failure: OSError | None = None
    removed: dict[str, None] = {}
    kept: set[TaskId] = set()
    freed_bytes = 0
    expired = await find_expired(services)
    if not dry_run:
        await _drop_deleted(services)
    store, run = services.store, services.env.workers.run
    measure_shortfall = partial(store.disk_shortfall_bytes, need_bytes)
    shortfall_bytes = await run(measure_shortfall)
    now = services.records.clock.confirmed_time()
    for proposal in store.evictable(now, need_bytes, is_disk_low=shortfall_bytes > 0):
        is_over_quota = store.excess_bytes(need_bytes) > (freed_bytes if dry_run else 0)
        if proposal.reason == "share" and not (is_wanted and is_over_quota):
            break
        if proposal.reason not in ("expired", "idle") and not is_over_quota:
            if shortfall_bytes <= 0:
                break
            if len(kept) >= max_refusals and await run(partial(store.budget.has_room, need_bytes)):
                break
        stored = services.store.find(proposal.task_id)
        if stored is None or proposal.task_id.hex() in removed:
            continue
        if proposal.reason == "expired" and stored.manifest_name not in expired:
            continue
        reason = await _justify_eviction(services, proposal, stored, dry_run=dry_run)
        if reason is None:
            kept.add(proposal.task_id)
            continue
        try:
            if not dry_run and not await evict(services, stored, reason):
                continue
        except OSError as error:
            failure = error
            continue
        freed_bytes += proposal.freed_bytes
        removed[proposal.task_id.hex()] = None
        kept.discard(proposal.task_id)
        if shortfall_bytes > 0:
            # Neither figure suffices alone: a hard link may keep the blocks allocated, and
            # copy-on-write file systems report freed blocks late.
            shortfall_bytes -= 0 if stored.linked else proposal.freed_bytes
            shortfall_bytes = min(shortfall_bytes, await run(measure_shortfall))
    if not dry_run and services.store.excess_bytes(need_bytes) > 0:
        for task_id in services.store.earlier():  # These are followed.
            await drop_earlier(services, task_id)
    if failure is not None and services.store.excess_bytes(need_bytes) > 0:
        raise failure
    return GcResult(tuple(removed), freed_bytes, len(kept), dry_run)


async def find_expired(services: NodeContext) -> set[bytes]:
    """Return the manifest names of the stored tasks whose expiry the schedulers confirm.

    The stored expiry time alone proves nothing, because this node may have missed a renewal.
    """
    store, clock = services.store, services.records.clock
    now = clock.confirmed_time()
    candidates = {one.task_id: one for one in store.tasks() if one.is_expired(now)}
    expired: set[bytes] = set()
    for task_id, record in (await services.records.read_many(list(candidates))).items():
        stored = candidates[task_id]
        if record and record.manifest and record.manifest.hash == stored.manifest_name:
            await take_renewal(services, stored, record)
        elif stored.is_expired(clock.confirmed_time()):
            expired.add(stored.manifest_name)
    return expired


async def _drop_deleted(services: NodeContext) -> None:
    """Drops the earlier content of tasks that were deleted. Nobody tells this node of a deletion if
    it holds nothing else of the task."""
    if earlier := services.store.earlier():
        for record in (await services.records.read_many(list(earlier))).values():
            if record is not None and record.tombstone is not None:
                await apply_tombstone(services, record.tombstone)


async def _justify_eviction(
    services: NodeContext, proposal: Eviction, stored: StoredTask, *, dry_run: bool
) -> RemovalReason | None:
    """Return the reason that permits this eviction, or None if the copy must stay."""
    if proposal.reason == "expired":
        return "expired"
    if proposal.task_id in services.followed_tasks or stored.suspect:
        return None
    if not stored.complete:
        return "incomplete"
    if dry_run:
        return "spare"
    others = stored.copies
    if proposal.reason in ("spare", "share"):
        if not services.store.shares.are_exceeded(stored.key, stored.invite):
            return None  # Enough other copies have gone.
        if proposal.reason == "share":
            return "publisher_quota"
        others = 1
    try:
        if await may_drop(services, proposal.task_id, others=others):
            checked = services.store.require(proposal.task_id)  # `may_drop` may have found damage.
            return "spare" if checked.complete else "incomplete"
        # Other nodes may have replaced the content a moment ago. Then nobody needs this copy.
        if not await drop_if_over(services, proposal.task_id):
            return None
        await drop_earlier(services, proposal.task_id)
        return (
            "expired"
            if stored.is_expired(services.records.clock.confirmed_time())
            else "superseded"
        )
    except GossipcacheError:
        return None


async def evict(services: NodeContext, stored: StoredTask, reason: RemovalReason) -> bool:
    """Removes a task, unless it is gone, replaced, pinned or in use by now."""
    task_id, name = stored.task_id, stored.manifest_name
    evicted = await services.env.workers.run(lambda: services.store.evict(task_id, reason, name))
    if evicted:
        services.announcer.withdraw(task_id)
    return evicted


# Copies that the record has overtaken


async def drop_if_over(services: NodeContext, task_id: TaskId) -> bool:
    """Reads the record of the task. Drops this node's copy if the task was deleted or replaced. Of
    replaced content, what is being fetched is dropped later: somebody still wants the rest.

    Returns whether the generation of this copy is over. Raises `TimedOut`, `Conflict`.
    """
    stored = services.store.find(task_id)
    if stored is None:
        return False
    try:
        timeout_s = services.config.records.request_timeout_s
        record = await services.records.read(task_id, timeout_s=timeout_s)
    except TimedOut:
        record = services.records.get_cached(task_id)
        if record is None or record.generation <= stored.generation:
            raise
    if record is None:
        # The record of an expired task reads as none. `gc` removes the copy. If the schedulers have
        # lost the record, this copy may be the last one.
        return stored.is_expired(services.records.clock.confirmed_time())
    if record.generation < stored.generation:
        return False
    if record.tombstone is not None:
        await apply_tombstone(services, record.tombstone)
        return True
    if not _replaces(record, stored):
        await take_renewal(services, stored, record)
        return False
    if services.downloads.get_active_manifest(task_id) is None:
        await set_aside(services, stored)
    return True


def _replaces(record: TaskRecord, stored: StoredTask) -> bool:
    """Whether the record names other content than `stored`, or a later generation. (Replicas forget
    an expired first generation. So other content can have the same generation.)"""
    if record.generation > stored.generation:
        return True
    standing = record.manifest
    return standing is not None and standing.manifest.digest != stored.signed.manifest.digest


async def take_renewal(services: NodeContext, stored: StoredTask, record: TaskRecord) -> None:
    """Notes that a later import made the task live longer, or asked for more copies."""
    standing = record.manifest
    if (
        standing is not None
        and standing.hash == stored.manifest_name
        and standing.manifest.retention != stored.signed.manifest.retention
    ):
        with suppress(TaskNotFound):
            await services.env.workers.run(lambda: services.store.renew(standing))


async def apply_tombstone(services: NodeContext, tombstone: SignedTombstone) -> None:
    """Drops this node's copy and remembers the deletion. Both are durable on return."""
    await services.env.workers.run(lambda: services.store.remember_tombstone(tombstone))
    await drop_earlier(services, tombstone.task_id, "deleted")
    note_gone(services, tombstone.task_id)


# Removing copies


async def drop_here(services: NodeContext, stored: StoredTask, reason: RemovalReason) -> None:
    """Removes this node's copy, unless an import has replaced it. The replicas are told soon."""
    await _remove(services, stored, reason)
    note_gone(services, stored.task_id)


async def _remove(services: NodeContext, stored: StoredTask, reason: RemovalReason) -> None:
    store = services.store

    def remove() -> None:
        found = store.find(stored.task_id)
        if found is not None and found.manifest_name == stored.manifest_name:
            store.remove(stored.task_id, reason)

    await services.env.workers.run(remove)


def note_gone(services: NodeContext, task_id: TaskId) -> None:
    """If the task is no longer here, ends its download, and tells the replicas soon."""
    if services.store.find(task_id) is None:
        services.downloads.cancel_if_deleted(task_id)
        services.announcer.withdraw(task_id)


async def set_aside(services: NodeContext, stored: StoredTask) -> None:
    """Keeps replaced content for a while. Incomplete content is dropped, and so is small content,
    since fetching takes no longer than copying."""
    task_id = stored.task_id
    is_small = stored.packed and task_id not in services.followed_tasks
    if is_small or not stored.complete:
        await drop_here(services, stored, "superseded")
        return
    cid, until = f"{EARLIER}{task_id.hex()}", int(services.records.clock.now()) + KEPT_S
    manifest = msgspec.structs.replace(
        stored.signed.manifest,
        cid=cid,
        tag="",
        task_id=derive_task_id(cid, ""),
        expires_at=until if stored.expires_at is None else min(until, int(stored.expires_at)),
        copies=1,
    )
    signed = sign_manifest(manifest, services.identity)
    try:
        await services.env.workers.run(lambda: services.store.set_aside(stored, signed))
    except (GossipcacheError, OSError):  # The disk is full, or the copy is damaged or gone.
        await drop_here(services, stored, "superseded")
    else:
        note_gone(services, task_id)


async def drop_earlier(
    services: NodeContext, task_id: TaskId, reason: RemovalReason = "superseded"
) -> None:
    """Removes the replaced content of a task, if any is set aside."""
    earlier = services.store.earlier().get(task_id)
    if earlier is not None:
        await _remove(services, earlier, reason)


async def drop_needless(services: NodeContext, need_bytes: int = 0) -> None:
    """Removes replaced content after its time. If `need_bytes` more do not fit into the store, all
    replaced content of tasks that nobody follows is removed."""
    store = services.store
    if not (earlier := store.earlier()):
        return
    shortfall_bytes = await services.env.workers.run(lambda: store.disk_shortfall_bytes(need_bytes))
    is_full = shortfall_bytes > 0 or store.excess_bytes(need_bytes) > 0
    for task_id, stored in earlier.items():
        newest = store.find(task_id)
        is_useless = newest is not None and newest.complete
        is_over = is_full or stored.is_expired(services.records.clock.confirmed_time())
        if is_useless or (is_over and task_id not in services.followed_tasks):
            with log_errors(services.metrics, "removing superseded content"):
                await drop_earlier(services, task_id)


# The copies of others


async def may_drop(services: NodeContext, task_id: TaskId, *, others: int = 1) -> bool:
    """Whether this node may drop its complete copy: `others` nodes have shown theirs, and the
    replicas allow it (`SchedulerClient.request_eviction`). A damaged copy may always go."""
    if not await services.env.workers.run(lambda: _is_whole(services.store, task_id)):
        return True
    shown = await shown_copies(services, task_id, others)
    if len(shown) < others:
        return False
    return await services.announcer.request_eviction(task_id, shown, RPC_TIMEOUT_S)


async def has_other_copies(services: NodeContext, task_id: TaskId, others: int = 1) -> bool:
    """`may_drop`, but waits a little for copies that are new."""
    give_up_at = trio.current_time() + NEW_COPY_WAIT_S
    while not await may_drop(services, task_id, others=others):
        if trio.current_time() >= give_up_at:
            return False
        await trio.sleep(RPC_RETRY_INTERVAL_S)
    return True


def _is_whole(store: Store, task_id: TaskId) -> bool:
    """Whether the copy of this node is complete. Reads all of the copy if its file was changed from
    outside: a new time alone is such a change, and does no damage."""
    with suppress(IntegrityError, OSError):
        store.open_data(store.require(task_id).signed).close()
        return True
    store.verify(task_id)
    return store.require(task_id).complete


async def shown_copies(services: NodeContext, task_id: TaskId, count: int) -> list[NodeId]:
    """Up to `count` other nodes that have proved their complete copy.

    The question chooses small parts of the content at random. The answer is a digest of them that
    is bound to the node that gives it. Raises `NodeUnreachable`, `TaskNotFound`, and
    `IntegrityError` if this node's own copy is damaged.
    """
    known = await services.announcer.find_holders(task_id, RPC_TIMEOUT_S)
    holders = [
        one.node_id for one in known.online if one.complete and one.node_id != services.node_id
    ]
    if len(holders) < count:
        return []
    stored = services.store.require(task_id)
    question = StorageProofRequest(
        task_id=task_id,
        manifest_name=stored.manifest_name,
        nonce=services.env.entropy(NONCE_BYTES),
    )
    parts = await services.env.workers.run(lambda: _parts(services.store, question))
    shown: list[NodeId] = []

    async def ask(node: NodeId) -> None:
        try:
            answer = await services.transport.request(
                node, question, StorageProofResponse, RPC_TIMEOUT_S
            )
        except GossipcacheError:
            return
        if answer.digest != _digest(question, node, parts):
            services.metrics.count("storage_proof_failures")
        elif len(shown) < count:
            shown.append(node)
            if len(shown) == count:
                nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        asked = services.env.rng.sample(holders, min(len(holders), count + SPARE_HOLDERS))
        # Many others can pretend to have the content, so that chance finds only these.
        publisher = [stored.signed.publisher] if stored.signed.publisher in holders else []
        for node in dict.fromkeys((*publisher, *asked)):
            nursery.start_soon(ask, node)
    return shown


async def handle_storage_proof(
    services: NodeContext, _peer: Peer, question: StorageProofRequest
) -> StorageProofResponse:
    """Answers `StorageProofRequest`. Raises `TaskNotFound` if this node has not all of the
    content."""
    parts = await services.env.workers.run(lambda: _parts(services.store, question))
    return StorageProofResponse(digest=_digest(question, services.node_id, parts))


def _parts(store: Store, question: StorageProofRequest) -> bytes:
    task_id = TaskId(question.task_id)
    stored = store.find(task_id)
    if stored is None or not stored.complete or stored.manifest_name != question.manifest_name:
        raise TaskNotFound("this node has no complete copy")
    found = bytearray()
    try:
        with store.using(task_id), closing(store.open_complete(stored.signed)) as file:
            for number in range(PARTS):
                drawn = hashlib.blake2b(question.nonce + bytes((number,)), digest_size=8).digest()
                found += file.read_at(int.from_bytes(drawn) % max(1, stored.size), PART_BYTES)
    except OSError as error:
        raise from_os_error(error) from error
    return bytes(found)


def _digest(question: StorageProofRequest, node: NodeId, parts: bytes) -> bytes:
    return hashlib.blake2b(question.nonce + node + parts, digest_size=32).digest()
