"""Describe, push and delete a folder for the console.

The control API has no requests for folders: the commands build them from listings and batches.
We run the code of those commands, in a thread and as a client of our own node.
"""

from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Annotated

import msgspec
import trio
from msgspec import Meta, Struct

from gossipcache.client.checkouts.cache import CheckoutCache
from gossipcache.client.commands.folder_listing import Folder, list_folder
from gossipcache.client.commands.folders.delete import delete_folder
from gossipcache.client.commands.folders.push import push_folder
from gossipcache.client.commands.folders.stat import stat_folder
from gossipcache.client.transport.api import ControlClient
from gossipcache.daemon.handlers.progress_stream import finish_with_result, run_with_progress_stream
from gossipcache.daemon.handlers.request_body import decode_json_object
from gossipcache.errors import Conflict, EntryNotFound, FolderUnavailable, UsageError
from gossipcache.gateway.objects import check_public_name
from gossipcache.home.default_home import find_checkout_root
from gossipcache.home.directory import Home
from gossipcache.httpd.exchange import JSON_HEADER, Exchange
from gossipcache.httpd.ndjson import encode_line
from gossipcache.model.folder_results import FolderPushResult, FolderStatResult
from gossipcache.model.results import PrefixDeleteResult, Progress, ProgressCallback
from gossipcache.node.audit import AuditLog
from gossipcache.requests import DeleteRequest, PushRequest, StatRequest, TaskQuery

MAX_THREADS = 16
STAT_TIMEOUT_S = 3.0
"""How long to wait for holders to announce themselves. The page asks again anyway."""


class FolderView(Struct, frozen=True):
    """A folder as the page shows it."""

    stat: FolderStatResult
    digest: str
    """A deletion names it, so that it takes nothing that the user has not seen."""


class _PushBody(Struct, frozen=True, forbid_unknown_fields=True):
    to: Annotated[tuple[str, ...], Meta(min_length=1)]


class FolderApi:
    """The handlers of `/ui/api/folder`. The query has the folder's `name` and `tag`.

    The node logs each entry under its own user, so we log who has asked for the folder.
    """

    def __init__(self, home: Home, audit: AuditLog) -> None:
        self._home = home
        self._audit = audit
        # Our threads wait for the node, so they must not take those that the node needs.
        self._threads = trio.CapacityLimiter(MAX_THREADS)

    async def stat(self, exchange: Exchange) -> None:
        """Respond with a `FolderView`, even if some files are unavailable."""
        view = await self._run(_parse_folder(exchange), _describe_folder)
        await exchange.respond(200, encode_line(view), [JSON_HEADER])

    async def push(self, exchange: Exchange) -> None:
        """Push to the machines in the body's `to`, and respond in NDJSON."""
        task = _parse_folder(exchange)
        try:
            body = msgspec.convert(decode_json_object(await exchange.read_body()), _PushBody)
        except msgspec.ValidationError as error:
            raise UsageError("invalid request body: expected a list of machines as 'to'") from error
        self._audit.log_event("push_folder", name=task.cid, tag=task.tag)

        async def run(progress: ProgressCallback) -> FolderPushResult:
            token = trio.lowlevel.current_trio_token()

            def report(event: Progress) -> None:
                token.run_sync_soon(progress, event)

            request = PushRequest(task, body.to)
            return await self._run(task, partial(push_folder, request=request, on_progress=report))

        await finish_with_result(exchange, await run_with_progress_stream(exchange, run))

    async def delete(self, exchange: Exchange) -> None:
        """Delete the folder. Raises `Conflict` unless it has the query's `digest`."""
        task, digest = _parse_folder(exchange), exchange.request.query.get("digest")

        def delete(client: ControlClient, folder: Folder) -> PrefixDeleteResult:
            if folder.compute_digest() != digest:
                raise Conflict(f"cannot delete {task.display_name}: it has changed")
            self._audit.log_event("delete_folder", name=task.cid, tag=task.tag)
            checkouts = CheckoutCache(find_checkout_root(self._home))
            return delete_folder(client, folder, DeleteRequest(task), checkouts)

        result = await self._run(task, delete)
        summary = {"deleted": len(result.deleted), "degraded": result.degraded}
        await exchange.respond(200, encode_line(summary), [JSON_HEADER])

    async def _run[R](self, task: TaskQuery, command: Callable[[ControlClient, Folder], R]) -> R:
        """List the folder, and pass it to `command`. Raises `EntryNotFound` if it is empty."""
        client = ControlClient(self._home)

        def run() -> R:
            with closing(client):
                folder = list_folder(client, task)
                if not folder.entries:
                    raise EntryNotFound(f"cannot find {task.display_name}: the folder is empty")
                return command(client, folder)

        try:
            return await trio.to_thread.run_sync(run, abandon_on_cancel=True, limiter=self._threads)
        finally:
            client.abort()  # This ends a thread that was abandoned.


def _parse_folder(exchange: Exchange) -> TaskQuery:
    query = exchange.request.query
    task = TaskQuery(query.get("name", ""), query.get("tag", ""))
    if not task.cid.endswith("/"):  # Any other prefix would select its neighbours too.
        raise UsageError(f"invalid folder: {task.cid!r}", "end its name with a slash")
    check_public_name(task.cid)
    return task


def _describe_folder(client: ControlClient, folder: Folder) -> FolderView:
    try:
        stat = stat_folder(client, folder, StatRequest(folder.task, timeout_s=STAT_TIMEOUT_S))
    except FolderUnavailable as error:
        stat = error.result
    return FolderView(stat, folder.compute_digest())
