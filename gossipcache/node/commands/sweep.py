"""Mark and sweep: delete the `indexed` tasks that no index lists.

A sweep notes the record versions of its candidates, marks the members of all other indexes, and
deletes the remaining candidates on the condition that their versions are unchanged.

Publishers do not lock it out. Instead, `protect_members` publishes the new index under a staging
name and then renews each member. If a renewal comes after the sweep has noted that member, the
deletion fails. If it comes before, the sweep finds the index: under its staging name or, because it
reads those first, under its final name.

A member that an index has listed is released from its grace period. If its record changes after
that index, another push has reused it, and it is deleted early only to save a write from failing.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio

from gossipcache.dht.records.proposer import make_quorum_lost_error
from gossipcache.errors import (
    Busy,
    Conflict,
    GossipcacheError,
    NotFound,
    NotPermitted,
    TaskNotFound,
)
from gossipcache.model.ids import INTERNAL_PREFIX, NodeId, derive_task_id
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S
from gossipcache.node.commands.delete import delete
from gossipcache.node.commands.import_ import import_file
from gossipcache.node.content.indexes import (
    MAX_CONCURRENT_MEMBERS,
    MissingMember,
    list_dependencies,
    list_members,
    parse_index,
    read_index,
    renew_member,
)
from gossipcache.node.content.sweep_queue import GRACE_PERIOD_S
from gossipcache.node.context import NodeContext, ProgressTracker, format_task_name
from gossipcache.protocol.index import InvalidIndex, compute_sha256_cid
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.records import ListedTask, TaskName
from gossipcache.requests import DeleteRequest, ImportRequest, TaskQuery
from gossipcache.system.concurrency import map_concurrent, result_or_error
from gossipcache.system.filesystem import BytesFile

_log = logging.getLogger(__name__)

STAGING_PREFIX = f"{INTERNAL_PREFIX}staged-indexes/"
FIRST_SWEEP_DELAY_S = 600.0
SWEEP_INTERVAL_S = 3600.0
INITIAL_RETRY_DELAY_S = 15.0
MARK_TIMEOUT_S = 600.0
PREVIOUS_MARK_TIMEOUT_S = 3.0
MAX_CLOCK_WAIT_S = 1.0
MAX_BLOCKED_S = 24 * 3600.0
"""How long the unreadable indexes of a peer can block sweeps. After that, they protect only the
tasks that this peer has published."""
MAX_UNREADABLE_PER_PUBLISHER = 64


@asynccontextmanager
async def protect_members(
    services: NodeContext, document: bytes, *, replaces_parent: bool = False
) -> AsyncIterator[int]:
    """Keep sweeps from deleting the members of an index that the block publishes.

    Yields the total size of the content that the index lists. Raises `MissingMember`.

    Args:
        services: The node.
        document: The index.
        replaces_parent: Whether the index is a commit that is published only if its name still
            refers to its parent. The parent's members then need no renewal.
    """
    index, own_digest = await parse_index(services, document), compute_sha256_cid(document)
    required = set(await list_members(services, index))
    if replaces_parent:
        members = required.difference((await read_index(services, TaskQuery(index.parent))).leaves)
    else:
        members = set(await list_members(services, index, with_history=True))
    name = TaskQuery(STAGING_PREFIX + services.env.entropy(16).hex())
    request = ImportRequest(None, name.cid, ttl_s=GRACE_PERIOD_S, indexed_size=0)
    await import_file(services, request, BytesFile(document), ProgressTracker())
    versions: dict[str, int] = {}

    async def renew(digest: str) -> int:
        record = await renew_member(services, digest)
        versions[digest] = 0 if record is None else record.version
        if digest not in required:
            return 0
        if record is None or record.manifest is None:
            raise MissingMember(digest)
        return record.manifest.manifest.size

    async def unstage() -> None:
        await result_or_error(partial(delete, services, DeleteRequest(name)))

    try:
        sizes = await map_concurrent(
            [*sorted(members), own_digest], renew, limit=MAX_CONCURRENT_MEMBERS
        )
        # The index must be newer than these renewals, or its deletion would take them for reuse.
        ahead_s = max(versions.values()) / 1000 - services.records.clock.now()
        await trio.sleep(min(max(0.0, ahead_s), MAX_CLOCK_WAIT_S))
        yield sum(sizes if index.files is None else (file.size for file in index.files.values()))
    except (Conflict, NotFound, NotPermitted):
        # After any other error, the write may still take effect, so the staging name has to stay.
        await unstage()
        raise
    await unstage()
    services.sweep_queue.release({digest: versions[digest] for digest in sorted(members)})


async def sweep_loop(services: NodeContext) -> None:
    """Sweep on request, and periodically on the schedulers that have records of members."""
    queue, deadline = services.sweep_queue, trio.current_time() + FIRST_SWEEP_DELAY_S
    retry_s = 0.0
    while True:
        is_requested = await queue.wakeup.wait_until(deadline)
        # With many schedulers, each takes a longer break, so that the total cost stays the same.
        interval_s = SWEEP_INTERVAL_S * max(1, len(services.membership.ring().members) / 3)
        with queue.serve_requests() as missing_bytes:
            if is_requested or retry_s or services.records.has_local_members():
                outcome = await result_or_error(
                    partial(sweep, services, missing_bytes=missing_bytes)
                )
                if isinstance(outcome, GossipcacheError):
                    _log.warning("cannot delete unused model files and layers: %s", outcome.message)
                    retry_s = min(2 * retry_s or INITIAL_RETRY_DELAY_S, interval_s)
                else:
                    retry_s = 0.0
        deadline = trio.current_time() + (retry_s or interval_s)


async def sweep(services: NodeContext, *, only: str | None = None, missing_bytes: int = 0) -> int:
    """Delete the members that no index lists, as far as this node may, and return their number.

    With `only`, the task with that digest is the only candidate, however new it is. Reused members
    are deleted only to free `missing_bytes` on this node. Raises an error and deletes nothing if a
    listing or an index is incomplete.
    """
    await services.records.sync_clock(LOOKUP_TIMEOUT_S)
    cutoff_ms = (services.records.clock.confirmed_time() - GRACE_PERIOD_S) * 1000
    queue = services.sweep_queue

    def is_member(task: ListedTask) -> bool:
        return task.retention == "indexed" and task.name.cid == task.digest and not task.name.tag

    def is_due(task: ListedTask) -> bool:
        cid, is_old = task.name.cid, task.version < cutoff_ms
        # A reused index would keep its members, so the last resort does not spare it.
        version = 0 if missing_bytes and task.kind == "index" else task.version
        return is_member(task) and (is_old or cid == only or queue.is_released(cid, version))

    def is_candidate(task: ListedTask) -> bool:
        return is_due(task) or (is_member(task) and queue.is_released(task.name.cid))

    def is_root(task: ListedTask) -> bool:
        return task.kind == "index" and not is_due(task)

    candidates = await _list_tasks(services, only or "sha256:", is_candidate)
    due = list(filter(is_due, candidates))
    reused = [task for task in candidates if not is_due(task) and _is_stored(services, task)]
    if only is None:  # A last resort is repeated only if it helps.
        queue.has_reused_members = bool(reused) and not missing_bytes
    if not (due or (missing_bytes and reused)):
        return 0
    marker = _Marker(services)
    for prefix in (STAGING_PREFIX, ""):
        roots = await _list_tasks(services, prefix, is_root)
        await map_concurrent(roots, marker.mark_task, limit=MAX_CONCURRENT_MEMBERS)
    marker.check_complete()

    async def delete_candidate(task: ListedTask) -> bool:
        publisher = NodeId(task.publisher)
        if task.name.cid in marker.marked or publisher in marker.unreadable:
            return False
        request = DeleteRequest(TaskQuery(task.name.cid), record_version=task.version)
        with suppress(Conflict, NotPermitted, TaskNotFound):
            await delete(services, request)
            queue.forget(task.name.cid)
            services.metrics.count("members_swept")
            return True
        return False

    count = sum(await map_concurrent(due, delete_candidate, limit=MAX_CONCURRENT_MEMBERS))
    for task in sorted(reused, key=lambda task: task.version):
        if missing_bytes > 0 and await delete_candidate(task):
            count, missing_bytes = count + 1, missing_bytes - task.size
            queue.has_reused_members = True
    return count


def _is_stored(services: NodeContext, task: ListedTask) -> bool:
    return services.store.index.find_current(derive_task_id(task.name.cid, "")) is not None


async def _list_tasks(
    services: NodeContext, prefix: str, is_wanted: Callable[[ListedTask], bool]
) -> list[ListedTask]:
    found: list[ListedTask] = []
    after: TaskName | None = None
    while True:
        page = await services.records.list_tasks(prefix, after)
        if page.is_degraded:
            raise make_quorum_lost_error()
        if page.unresponsive:
            raise Busy("cannot list all names: too few schedulers responded")
        found += filter(is_wanted, page.tasks)
        if (after := page.until) is None:
            return found


class _Marker:
    """The mark phase of one sweep."""

    def __init__(self, services: NodeContext) -> None:
        self._services = services
        self._failure_counts: Counter[NodeId] = Counter()
        self.marked: set[str] = set()
        self.unreadable: dict[NodeId, TaskName] = {}
        """An index that could not be read, for each publisher that has one."""

    async def mark_task(self, task: ListedTask) -> None:
        """Mark the members of an index, and those of its previous version for `rollback`."""
        task_id, publisher = derive_task_id(task.name.cid, task.name.tag), NodeId(task.publisher)
        if self._failure_counts[publisher] >= MAX_UNREADABLE_PER_PUBLISHER:
            return
        record = await self._services.records.read(task_id, timeout_s=LOOKUP_TIMEOUT_S)
        if record is None or record.manifest is None:
            return
        if not await self._mark(record.manifest, MARK_TIMEOUT_S):
            self.unreadable[publisher] = task.name
            self._failure_counts[publisher] += 1
        elif record.previous is not None:
            # Superseded content may have been evicted, so we do not insist on it.
            await self._mark(record.previous, PREVIOUS_MARK_TIMEOUT_S)

    async def _mark(self, signed: SignedManifest, timeout_s: float) -> bool:
        """Mark an index and its members, and return whether all of them are known."""
        services = self._services
        with trio.move_on_after(timeout_s):
            try:
                self.marked.update(await list_dependencies(services, signed))
            except InvalidIndex:
                pass  # Nobody can use a malformed index, so it lists nothing.
            except TaskNotFound:
                # If the name has moved on, its new content has renewed only what it has added.
                read = services.records.read_manifest(signed.task_id, timeout_s=LOOKUP_TIMEOUT_S)
                return await read is None
            except GossipcacheError:
                return False
            return True
        return False

    def check_complete(self) -> None:
        """Raise `Busy` if an index was unreadable, unless a peer has blocked us for too long."""
        queue, now = self._services.sweep_queue, trio.current_time()
        queue.blocked_since = {node: queue.blocked_since.get(node, now) for node in self.unreadable}
        for publisher, name in self.unreadable.items():
            is_trusted = self._services.policy.trust.is_trusted(publisher)
            if is_trusted or now < queue.blocked_since[publisher] + MAX_BLOCKED_S:
                raise Busy(
                    f"the index {format_task_name(name.cid, name.tag)} is unavailable",
                    "start a node that has it, or delete it",
                )
