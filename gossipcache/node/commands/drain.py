"""The `node drain` command: copy tasks to other nodes, so that this node can leave safely."""

from __future__ import annotations

import trio

from gossipcache.errors import Busy, GossipcacheError, NodeUnreachable, NoSpace, NotPermitted
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.model.results import DrainResult, UnreplicatedTask, UnreplicatedTasks
from gossipcache.model.timeouts import RPC_RETRY_INTERVAL_S, RPC_TIMEOUT_S
from gossipcache.net.interface import Peer
from gossipcache.node.content.eviction import drop_if_over, find_expired, has_other_copies
from gossipcache.node.content.fetch import announce
from gossipcache.node.content.replication import (
    able_nodes,
    answering_holders,
    other_holders,
    spread,
    why_no_more,
)
from gossipcache.node.context import (
    MAX_NAMES_IN_MESSAGE,
    NodeContext,
    ProgressTracker,
    format_task_name,
)
from gossipcache.protocol.messages.replication import SuccessorRequest, SuccessorResponse
from gossipcache.system.concurrency import for_each_concurrent
from gossipcache.transfer.store.index import StoredTask

MAX_CONCURRENT_TASKS = 64
MAX_REPLICATION_ATTEMPTS = 3
"""Each attempt adds one more copy, in case another holder is trying to drop its copy too."""
ANNOUNCE_FLUSH_TIMEOUT_S = 5.0
SUCCESSOR_SCHEDULER_TIMEOUT_S = 10.0
UNREPLICATED_CHECK_TIMEOUT_S = 2.0
MAX_CONCURRENT_CHECKS = 32


async def drain(services: NodeContext, tracker: ProgressTracker) -> DrainResult:
    """Replicate this node's tasks to other nodes, so that it can leave without losing data.

    Each task gets its configured number of copies, or one per node if there are fewer nodes.

    On success, the cluster no longer counts this node's copies and the node accepts no new ones;
    the caller should then stop it. On failure or cancellation, the node carries on as before.

    Raises:
        NoSpace: No other node can accept some tasks. The message names them.
        NotPermitted: Other members would be left without a scheduler.
        Busy: A drain is already in progress.
    """
    try:
        services.drain_lock.acquire_nowait()
    except trio.WouldBlock:
        raise Busy("a drain is already in progress") from None
    work = _DrainOperation(services, tracker)
    try:
        await _require_remaining_scheduler(services)
        result = await work.run()
        await _require_remaining_scheduler(services)  # It may have died while we were copying.
        return result
    except BaseException:
        services.drain_lock.release()
        for task_id in work.released:
            announce(services, task_id)
        raise


async def _require_remaining_scheduler(services: NodeContext) -> None:
    """Raise `NotPermitted` if other members would be left without a scheduler.

    The caller must already hold `services.drain_lock`. This ensures that if two schedulers drain
    concurrently, at least one of them learns that the other is leaving.
    """
    membership = services.membership
    # An offline peer needs a scheduler when it returns; an offline scheduler does not.
    has_dependents = any(
        member.is_live or (member.is_dead and not member.is_scheduler)
        for member in membership.members()
        if member.node_id != services.node_id
    )
    if not (membership.me.is_scheduler and has_dependents):
        return
    # A scheduler that has just joined needs a moment to copy its records.
    with trio.move_on_after(SUCCESSOR_SCHEDULER_TIMEOUT_S):
        while others := [node for node in membership.schedulers() if node != services.node_id]:
            responses = await services.request_all(
                others, SuccessorRequest(), SuccessorResponse, RPC_TIMEOUT_S
            )
            if any(response.is_staying for response in responses.values()):
                return
            await trio.sleep(RPC_RETRY_INTERVAL_S)
    raise NotPermitted(
        "cannot drain the last scheduler while other members depend on it",
        "add another scheduler first with 'gossipcache cluster invite --role scheduler', or run"
        " 'gossipcache node stop' to shut the cluster down",
    )


async def handle_successor_request(
    services: NodeContext, _peer: Peer, _request: SuccessorRequest
) -> SuccessorResponse:
    """Report whether this node can take over from a draining scheduler."""
    is_staying = services.membership.me.is_on_ring and not services.drain_lock.locked()
    return SuccessorResponse(is_staying=is_staying)


class _DrainOperation:
    def __init__(self, services: NodeContext, tracker: ProgressTracker) -> None:
        self._tracker = tracker
        self.released: dict[TaskId, bytes] = {}
        """Tasks that have enough copies elsewhere, and that we no longer announce.

        The value is the manifest hash, because an import can replace the content during the drain.
        """
        self._services = services
        self._done_bytes: dict[TaskId, int] = {}
        self._copied: dict[TaskId, int] = {}
        """The size in bytes of each task that had to be copied."""
        self._failures: dict[str, str] = {}
        """The display name of each task that could not be copied, and the cause."""

    async def run(self) -> DrainResult:
        self._tracker.start_phase("draining", 0)
        expired = await find_expired(self._services)
        while tasks := [
            task
            for task in self._services.store.tasks()
            if task.complete
            and task.manifest_name not in expired
            and self.released.get(task.task_id) != task.manifest_name
        ]:
            self._tracker.total_bytes += sum(stored.size for stored in tasks)
            await for_each_concurrent(tasks, self._hand_off_task, limit=MAX_CONCURRENT_TASKS)
            if self._failures:
                raise _make_no_destination_error(self._failures)
            await self._services.announcer.flush_all(self.released, ANNOUNCE_FLUSH_TIMEOUT_S)
        return DrainResult(len(self.released), len(self._copied), sum(self._copied.values()))

    async def _hand_off_task(self, stored: StoredTask) -> None:
        try:
            cause = await self._replicate_task(stored)
        except GossipcacheError as error:
            cause = error.message
        current = self._services.store.find(stored.task_id)
        if current is not None and current.manifest_name != stored.manifest_name:
            return  # An import replaced the content. The next pass copies the new version.
        if cause and current is not None:  # Otherwise the task was deleted meanwhile.
            manifest = stored.signed.manifest
            self._failures[format_task_name(manifest.cid, manifest.tag)] = cause
            return
        self._services.announcer.withdraw(stored.task_id)
        self.released[stored.task_id] = stored.manifest_name
        self._record_progress(stored, stored.size)

    async def _replicate_task(self, stored: StoredTask) -> str:
        """Copy the task to other nodes until it has enough copies.

        Returns the reason that the local copy is still required, or an empty string on success.
        """
        services, task_id = self._services, stored.task_id

        def on_progress(_node: NodeId, done_bytes: int) -> None:
            self._record_progress(stored, done_bytes)

        for extra_copies in range(MAX_REPLICATION_ATTEMPTS):
            goal = _count_achievable_copies(services, stored.copies + extra_copies)
            holders = await answering_holders(services, stored.signed, goal)
            if len(holders) < goal:
                result = await spread(services, stored.signed, holders, goal, note=on_progress)
                if len(result.holders) < _count_achievable_copies(services, stored.copies):
                    is_stale = await drop_if_over(services, task_id)
                    return "" if is_stale else why_no_more(services, result)
                self._copied[task_id] = stored.size
            if await has_other_copies(
                services, task_id, _count_achievable_copies(services, stored.copies)
            ):
                return ""
        return "the other nodes that have it are also removing their copies"

    def _record_progress(self, stored: StoredTask, done_bytes: int) -> None:
        before = self._done_bytes.get(stored.task_id, 0)
        self._done_bytes[stored.task_id] = max(before, done_bytes)
        self._tracker.done_bytes += max(0, done_bytes - before)


def _count_achievable_copies(services: NodeContext, copies: int) -> int:
    """Limit `copies` to the number of other nodes that can store one, with a minimum of 1."""
    return max(1, min(copies, len(able_nodes(services))))


def _list_complete_tasks(services: NodeContext) -> list[StoredTask]:
    return [stored for stored in services.unexpired_tasks() if stored.complete]


def _make_no_destination_error(failures: dict[str, str]) -> NoSpace:
    names = ", ".join(sorted(failures)[:MAX_NAMES_IN_MESSAGE])
    if len(failures) > MAX_NAMES_IN_MESSAGE:
        names += f" and {len(failures) - MAX_NAMES_IN_MESSAGE} more"
    causes = "; ".join(dict.fromkeys(failures.values()))
    return NoSpace(
        f"no other node can store {names} ({causes})",
        "add a node or free up space on one, then try again; to stop without draining, run"
        " 'gossipcache node stop'",
    )


async def find_unreplicated(services: NodeContext) -> UnreplicatedTasks:
    """Find the tasks that have no complete copy on any other live node.

    If this node is the only member, no tasks are reported.
    """
    tasks = _list_complete_tasks(services) if able_nodes(services) else []
    found: list[UnreplicatedTask] = []
    checked = 0

    async def check(stored: StoredTask) -> None:
        nonlocal checked
        try:
            others = await other_holders(services, stored.task_id)
        except NodeUnreachable:
            return
        checked += 1
        if not others:
            manifest = stored.signed.manifest
            found.append(UnreplicatedTask(manifest.cid, manifest.tag, manifest.size))

    with trio.move_on_after(UNREPLICATED_CHECK_TIMEOUT_S):
        await for_each_concurrent(tasks, check, limit=MAX_CONCURRENT_CHECKS)
    found.sort(key=lambda task: (task.cid, task.tag))
    return UnreplicatedTasks(tuple(found), len(tasks) - checked)
