"""The local store: list, pin and verify its tasks, and the loops that keep it in order."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter

import trio

from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    TaskNotFound,
    normalize_error,
)
from gossipcache.model.ids import TaskId, derive_task_id
from gossipcache.model.results import (
    CorruptTask,
    LocalTask,
    StoreLookup,
    UncheckedTask,
    VerifyResult,
)
from gossipcache.node.content.availability import RECORD_TIMEOUT_S
from gossipcache.node.content.eviction import gc
from gossipcache.node.content.fetch import announce, fetch, find_local
from gossipcache.node.context import (
    LIST_FILES_HINT,
    NodeContext,
    check_local_owner,
    not_found_error,
)
from gossipcache.requests import TaskQuery
from gossipcache.system.concurrency import for_each_concurrent, log_errors, result_or_error
from gossipcache.transfer.store.index import StoredTask

_log = logging.getLogger(__name__)

REPAIRS_AT_ONCE = 16
"""Several at once, since some have to wait for nodes that do not answer."""
COMPACTION_INTERVAL_S = 24 * 3600.0
PROOF_KEPT_S = 30 * 24 * 3600.0
"""After this time only the generation of a deletion is kept, without signatures."""
LOOKUP_TIMEOUT_S = 2.0
"""Short, because a `get` waits for the lookup and the next one can find the deletion."""
DOUBT_INTERVAL_S = 2.0
"""How often the node looks for tasks whose file was changed from outside."""


def list_tasks(services: NodeContext) -> tuple[LocalTask, ...]:
    """`ls`: sorted by cid and tag."""
    return tuple(
        sorted(
            (_local_task(stored) for stored in services.unexpired_tasks()),
            key=lambda task: (task.cid, task.tag),
        )
    )


def _local_task(stored: StoredTask) -> LocalTask:
    manifest = stored.signed.manifest
    expires_at = stored.expires_at
    return LocalTask(
        cid=manifest.cid,
        tag=manifest.tag,
        task_id=stored.task_id.hex(),
        size=manifest.size,
        pieces=manifest.piece_count,
        pieces_present=stored.have.count,
        complete=stored.complete,
        pinned=stored.pinned,
        last_use=int(stored.last_use),
        expires_at=None if expires_at is None else int(expires_at),
    )


async def look_up(services: NodeContext, task_ids: Sequence[TaskId]) -> StoreLookup:
    """Report which of these tasks are stored, and which others were deleted."""
    digests, missing = dict[str, str](), list[TaskId]()
    for task_id in task_ids:
        stored = services.store.find(task_id)
        if stored is not None and stored.complete:
            digests[task_id.hex()] = stored.signed.manifest.digest
        else:
            missing.append(task_id)
    records = await services.records.read_many(missing, LOOKUP_TIMEOUT_S)
    deleted = (task_id.hex() for task_id, record in records.items() if record and record.tombstone)
    return StoreLookup(digests, services.store.quota_bytes, tuple(deleted))


async def pin(
    services: NodeContext, query: TaskQuery, *, pinned: bool, user: int | None = None
) -> None:
    """`pin` and `unpin`. Raises `TaskNotFound` if this node has nothing of the task, and
    `NotPermitted` if `user` (see `ImportRequest`) has not published it here."""
    stored = find_local(services, query)
    if stored is None:
        raise not_found_error(query, "it is not cached on this node", LIST_FILES_HINT)
    check_local_owner(services, stored.signed, "pin" if pinned else "unpin", user)
    change = services.store.pin if pinned else services.store.unpin
    await services.env.workers.run(lambda: change(stored.signed.task_id))


async def verify(services: NodeContext, query: TaskQuery | None) -> VerifyResult:
    """`verify`: hashes one task or all again, and fetches bad pieces from other holders. If this
    fails for one task, the others are still verified."""
    rotten: list[CorruptTask] = []
    unchecked: list[UncheckedTask] = []
    chosen = services.unexpired_tasks() if query is None else [_required(services, query)]
    bad_ones: list[tuple[StoredTask, tuple[int, ...]]] = []
    for stored in chosen:
        bad = await result_or_error(partial(_verify_one, services, stored.task_id))
        if isinstance(bad, GossipcacheError):
            unchecked.append(UncheckedTask(*_names(stored), bad.code, bad.message))
        elif bad:
            bad_ones.append((stored, bad))

    async def mend(found: tuple[StoredTask, tuple[int, ...]]) -> None:
        stored, bad = found
        error = await repair(services, stored)
        is_lost = isinstance(error, NodeUnreachable | IntegrityError)
        cause = "" if error is None else error.message
        rotten.append(CorruptTask(*_names(stored), bad, error is None, is_lost, cause))

    await for_each_concurrent(bad_ones, mend, limit=REPAIRS_AT_ONCE)
    in_order = attrgetter("cid", "tag")
    rotten.sort(key=in_order)
    unchecked.sort(key=in_order)
    return VerifyResult(
        len(chosen) - len(unchecked),
        _by_cid(rotten),
        _by_cid(task for task in rotten if task.repaired),
        tuple(rotten),
        tuple(unchecked),
    )


def _names(stored: StoredTask) -> tuple[str, str, str]:
    manifest = stored.signed.manifest
    return manifest.cid, manifest.tag, stored.task_id.hex()


def _by_cid(tasks: Iterable[CorruptTask]) -> dict[str, tuple[int, ...]]:
    pieces: dict[str, set[int]] = {}
    for task in tasks:
        pieces.setdefault(task.cid, set()).update(task.bad)
    return {cid: tuple(sorted(found)) for cid, found in pieces.items()}


async def _verify_one(services: NodeContext, task_id: TaskId) -> tuple[int, ...]:
    """The bad pieces, together with those that were found bad earlier and are still missing."""
    try:
        bad = await services.env.workers.run(lambda: services.store.verify(task_id))
    except TaskNotFound:
        return ()
    stored = services.store.find(task_id)
    if stored is None or not stored.damaged:
        return bad
    return tuple(stored.have.missing())


def _required(services: NodeContext, query: TaskQuery) -> StoredTask:
    stored = services.store.find(derive_task_id(query.cid, query.tag))
    if stored is None:
        raise not_found_error(query, "it is not cached on this node", LIST_FILES_HINT)
    return stored


async def repair(services: NodeContext, stored: StoredTask) -> GossipcacheError | None:
    """Fetches the missing pieces of a task. Returns the error if the task is not complete then."""
    error = await result_or_error(partial(fetch, services, stored.signed))
    if not isinstance(error, GossipcacheError):
        return None
    fields = {"task": stored.task_id, "cause": error.message}
    _log.warning("a task cannot be repaired", extra={"fields": fields})
    return error


async def keep_in_order(services: NodeContext) -> None:
    """Runs `gc` and tidies the store, for as long as the node runs."""
    compacted_at = -math.inf
    if services.store.used_bytes:
        with suppress(GossipcacheError):  # Uses are not recorded until the time is known.
            await services.records.sync_clock(RECORD_TIMEOUT_S)
    while True:
        # If holders ask for permission to drop their copies at the same moment, none may get it.
        await trio.sleep(services.config.store.gc_interval_s * services.env.rng.uniform(0.8, 1.2))
        with log_errors(services.metrics, "garbage collection"):
            await gc(services, dry_run=False)
        await services.env.workers.run(services.store.tidy)
        if trio.current_time() >= compacted_at + COMPACTION_INTERVAL_S:
            compacted_at = trio.current_time()
            before = services.records.clock.confirmed_time() - PROOF_KEPT_S
            await services.env.workers.run(partial(services.store.compact_tombstones, before))


async def scrub(services: NodeContext) -> None:
    """Verifies one task after the other, and repairs bad ones. Runs for as long as the node.

    Suspect tasks (a rebuilt index, an edited link) come first, since nobody is served from them
    until then. Then come the tasks that were not verified for `scrub_age_s`, with a pause after
    each.
    """
    failed: set[TaskId] = set()
    while True:
        before = services.records.clock.now() - services.config.store.scrub_age_s
        task_id = services.store.next_to_verify(before, failed)
        stored = None if task_id is None else services.store.find(task_id)
        if stored is not None:
            try:
                await _scrub(services, stored)
            except (GossipcacheError, OSError) as error:
                fields = {"task": stored.task_id, "cause": normalize_error(error).message}
                _log.warning("a task cannot be read back", extra={"fields": fields})
                failed.add(stored.task_id)
            if stored.suspect:
                continue
        with trio.move_on_after(services.config.store.gc_interval_s):
            await _doubt(services, failed)
        if stored is None:
            failed.clear()


async def _doubt(services: NodeContext, known: Collection[TaskId]) -> None:
    """Returns when a task is suspect that is not in `known`."""
    while True:
        await trio.sleep(DOUBT_INTERVAL_S)
        if services.store.next_suspect(known) is not None:
            return


async def _scrub(services: NodeContext, stored: StoredTask) -> None:
    task_id = stored.task_id
    bad = await services.env.workers.run(lambda: services.store.verify(task_id))
    if bad or stored.suspect:
        announce(services, task_id)
    if not bad:
        return
    services.metrics.count("pieces_corrupt", len(bad))
    fields = {"task": task_id, "pieces": len(bad)}
    _log.warning("stored pieces have rotted", extra={"fields": fields})
    if stored.complete or stored.suspect:
        await repair(services, stored)
