"""Find what a user means by a name that is spelled like a folder."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from msgspec.structs import replace

from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import EntryNotFound, GossipcacheError
from gossipcache.model.hints import format_command
from gossipcache.model.ids import encode_task_name
from gossipcache.requests import ListRequest, ResolveRequest, TaskQuery


def strip_trailing_slash(connect: Callable[[], ControlClient], task: TaskQuery) -> TaskQuery:
    """Read `NAME/` as `NAME`, unless it is a name itself, such as a directory marker of S3."""
    encode_task_name(task.cid, "")  # A caller of the library may have passed any type.
    if task.cid.endswith("/"):
        try:
            connect().send(ResolveRequest(TaskQuery(task.cid, task.tag)))
        except GossipcacheError:  # Without a quorum, a miss has other types than `EntryNotFound`.
            return replace(task, cid=task.cid.rstrip("/"))
    return task


@contextmanager
def look_up_name(connect: Callable[[], ControlClient], task: TaskQuery) -> Iterator[TaskQuery]:
    """Provide the task to read, and explain a miss if its name is a prefix of others.

    That costs a page of a listing, for which every scheduler is asked.
    """
    task = strip_trailing_slash(connect, task)
    try:
        yield task
    except EntryNotFound as error:
        prefix = f"{task.cid}/"
        with suppress(GossipcacheError):
            client = connect()
            if client.send(ListRequest(prefix, all=True), timeout_s=1).entries:
                home = "" if client.home.is_default else f", home={str(client.home.path)!r}"
                error.message += f", but names that start with {prefix!r} exist"
                error.hint = (
                    f"export each name that {format_command('ls', prefix)} lists, or all with"
                    f" Python: fsspec.filesystem('gossipcache'{home})"
                    f".get({prefix!r}, 'DIR', recursive=True)"
                )
        raise
