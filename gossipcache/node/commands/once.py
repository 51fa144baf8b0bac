"""The node's part of `once`: wait until a name is available, or let this caller create it."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Literal

import trio

from gossipcache.errors import IntegrityError, NodeUnreachable, QuorumLost, TaskNotFound, TimedOut
from gossipcache.model.results import Progress, ProgressCallback
from gossipcache.node.commands.stat import stat
from gossipcache.node.content.fetch import resolve
from gossipcache.node.content.single_flight import find_claimant, run_once
from gossipcache.node.context import (
    PROGRESS_REPORT_INTERVAL_S,
    NodeContext,
    check_node_permission,
    format_task_name,
)
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.requests import TaskQuery
from gossipcache.system.concurrency import run_with_background


async def create_once(
    services: NodeContext,
    name: TaskQuery,
    create: Callable[[str | None], Awaitable[object]],
    *,
    timeout_s: float | None = None,
    progress: ProgressCallback | None = None,
) -> None:
    """Return once `name` can be downloaded, after calling `create` if it is this caller's turn.

    `create(digest)` must import the name. If it exists but no reachable node has its content,
    `digest` identifies the version to replace.

    Raises:
        NotPermitted: Nobody has or is creating the name, and this node may not write it.
        TimedOut: Another caller was still creating it after `timeout_s`.
    """
    unavailable: SignedManifest | None = None
    waiting, waits_for = trio.CancelScope(), ""

    async def find() -> Literal[True] | None:
        nonlocal unavailable
        unavailable = reference = None
        try:
            reference, _ = await resolve(services, name)
            if not services.store.index.has_complete_blob(reference.blob_id):
                await stat(services, name)
        except (QuorumLost, TaskNotFound):
            return None
        except (IntegrityError, NodeUnreachable):
            # On an isolated node, `resolve` reports a missing name as `NodeUnreachable`.
            unavailable = None if reference is None else reference.signed
            return None
        return True

    async def run_create() -> Literal[True]:
        waiting.cancel()
        if unavailable is None:
            check_node_permission(services, name, None, "create")
        else:
            check_node_permission(services, unavailable.manifest, unavailable.publisher, "replace")
        await create(None if unavailable is None else unavailable.manifest.digest)
        return True

    async def report_until_timeout() -> None:
        nonlocal waits_for
        with waiting:
            with trio.move_on_after(timeout_s or math.inf):
                while True:
                    await trio.sleep(PROGRESS_REPORT_INTERVAL_S)
                    if (node := find_claimant(services, name)) is not None:
                        waits_for = f"{services.get_member_name(node)}, which is creating it"
                    if waits_for and progress is not None:
                        progress(Progress("wait", 0, 0, waits_for=waits_for))
            scope.cancel()

    with trio.CancelScope() as scope:
        await run_with_background(
            report_until_timeout, partial(run_once, services, name, find, run_create)
        )
        return
    raise TimedOut(
        f"cannot get {format_task_name(name.cid, name.tag)}: timed out after {timeout_s:g} s"
        f" waiting for {waits_for or 'the schedulers'}",
        "try again with a longer timeout",
    )
