"""Find what a user means by a name that is spelled like a folder; see docs/reference/names.md."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from msgspec.structs import replace

from gossipcache.client.commands.folders.listing import Folder, check_unconstrained, list_folder
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import EntryNotFound, GossipcacheError
from gossipcache.model.ids import encode_task_name
from gossipcache.model.results import ClusterEntry, ResolveResult
from gossipcache.requests import ListRequest, ResolveRequest, TaskQuery

Connect = Callable[[], ControlClient]


def find_target(connect: Connect, task: TaskQuery) -> TaskQuery | Folder:
    """Return the entry or the folder that `task` means. Only a trailing slash costs a request.

    `NAME/` is the first of these that exists: an entry with content that has the slash in its name,
    `NAME`, a folder with a file in it, a marker. Otherwise it is `NAME`, whose read will fail.
    Raises `TimedOut` if the listing may be incomplete.
    """
    encode_task_name(task.cid, "")  # A caller of the library may have passed any type.
    if not task.cid.endswith("/"):
        return task
    client, stripped = connect(), strip_slash(task)
    literal = try_resolve(client, task)
    if literal is not None and literal.size:
        return task
    if try_resolve(client, stripped) is not None:
        return stripped if literal is None else task
    folder = list_folder(client, task)
    if folder.files:
        check_unconstrained(task)
        return folder
    return stripped if literal is None else task


def strip_slash(task: TaskQuery) -> TaskQuery:
    return replace(task, cid=task.cid.rstrip("/"))


def try_resolve(client: ControlClient, task: TaskQuery) -> ResolveResult | None:
    """Return the current version of a name or of a path inside a directory, if we can find one."""
    request = ResolveRequest(TaskQuery(task.cid, task.tag), linger=False, fails_fast=True)
    with suppress(GossipcacheError):  # Without a quorum, a miss has other types than a `NotFound`.
        return client.send(request)
    return None


@contextmanager
def look_up_name(connect: Connect, task: TaskQuery) -> Iterator[TaskQuery | Folder]:
    """Provide what `find_target` returns, and explain a miss if the name is that of a folder."""
    target = find_target(connect, task)
    try:
        yield target
    except EntryNotFound as error:
        if isinstance(target, TaskQuery):
            explain_miss(connect, target, error)
        raise


def explain_miss(connect: Connect, task: TaskQuery, error: GossipcacheError) -> None:
    """Tell in `error` how to name the folder that was probably meant.

    That costs a page of a listing, for which every scheduler is asked.
    """
    prefix = f"{task.cid}/"
    entries: tuple[ClusterEntry, ...] = ()
    with suppress(GossipcacheError):
        entries = connect().send(ListRequest(prefix, all=True), timeout_s=1).entries
    tags = sorted({entry.tag for entry in entries})
    if not tags:
        return
    error.message += f", but names that start with {prefix!r} exist"
    error.hint = f"for that folder, use {shlex.quote(prefix)} as the name"
    if task.tag not in tags:
        error.hint += f", with `tag={tags[0]!r}`" if tags[0] else ", and omit the tag"
