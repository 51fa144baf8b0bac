"""Finds a task, gets its content to this node, and tells the replicas what the node has.

A task can be deleted, expire, or get other content while this node is away, or without a message to
this node. So the record counts, and not this node's copy (`find_current`).

Small content comes with the answer to the first question (`inline_fetch`). All other content is
downloaded (`fetch`).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio

from gossipcache.dht.records.mutations import TaskRecord
from gossipcache.errors import Conflict, IntegrityError, TaskNotFound, TimedOut
from gossipcache.model.ids import NodeId, TaskId, derive_task_id
from gossipcache.model.timeouts import RPC_RETRY_INTERVAL_S
from gossipcache.node.content.availability import deleted, why_absent
from gossipcache.node.content.eviction import drop_if_over, make_room, set_aside
from gossipcache.node.context import NodeContext, ProgressTracker, matches_query
from gossipcache.protocol.manifest import SignedManifest, is_digest_cid
from gossipcache.protocol.swarm import ParentSource
from gossipcache.requests import TaskQuery
from gossipcache.transfer.download.manager import DownloadHandle
from gossipcache.transfer.download.progress import DownloadProgress, DownloadResult
from gossipcache.transfer.store.index import StoredTask, coming_id
from gossipcache.transfer.store.store import Store, same_pieces

SETTLE_S = 5.0
"""While schedulers come or go, a missing record is looked for again for this long."""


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
        return stored.is_expired(services.records.clock.confirmed_time())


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
            f"digest or publisher mismatch for {query.cid!r}: "
            f"found {found.manifest.digest}, published by {found.publisher.hex()}",
            "omit --digest and --publisher to accept the current content",
        )
    return record.manifest


async def read_record(
    services: NodeContext, query: TaskQuery, timeout_s: float
) -> TaskRecord | None:
    """The record of the task. While the ring changes, a missing record is looked for again."""
    deadline = trio.current_time() + min(timeout_s, SETTLE_S)
    while True:
        is_settled = services.records.is_stable
        task_id = derive_task_id(query.cid, query.tag)
        record = await services.records.read(task_id, timeout_s=timeout_s)
        if record is not None or is_settled or trio.current_time() >= deadline:
            return record
        await trio.sleep(RPC_RETRY_INTERVAL_S)


# The content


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
    services.downloads.check_no_version_conflict(signed)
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
        meter.set_waiting_for(progress.waits_for)


def _by_name(services: NodeContext, bytes_by_source: Mapping[NodeId, int]) -> dict[str, int]:
    """Bytes for each source, by its name, or by its id if two have one name."""
    named: dict[str, int] = {}
    for node, count in bytes_by_source.items():
        name = services.get_member_name(node)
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
