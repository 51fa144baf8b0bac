"""Find what a user means by a name that is spelled like a folder; see docs/reference/names.md."""

import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from msgspec.structs import replace

from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import Conflict, EntryNotFound, GossipcacheError, UsageError
from gossipcache.model.hints import format_command
from gossipcache.model.ids import encode_task_name
from gossipcache.model.results import ClusterEntry, ResolveResult
from gossipcache.requests import (
    CopyRequest,
    ListRequest,
    ResolveRequest,
    StatusRequest,
    TaskQuery,
)
lazy from gossipcache.client.commands.folder_listing import Folder, check_unconstrained, list_folder

Connect = Callable[[], ControlClient]


def find_target(connect: Connect, task: TaskQuery) -> TaskQuery | Folder:
    """Return the entry or the folder that `task` means. Only a trailing slash costs a request.

    `NAME/` is the first of these that exists: an entry with content that has the slash in its name,
    the directory `NAME`, a folder with a file or a marker. Otherwise it is `NAME`, which may be a
    file. Raises `TimedOut` if the listing may be incomplete, and what `_check_hides_nothing` does.
    """
    encode_task_name(task.cid, "")  # A caller of the library may have passed any type.
    if not task.cid.endswith("/"):
        return task
    client, stripped = connect(), strip_slash(task)
    literal = try_resolve(client, task)
    if literal is not None and literal.size:
        _check_hides_nothing(client, task, literal)
        return task
    folder = _find_folder(client, task, try_resolve(client, stripped))
    if folder is not None:
        check_unconstrained(task)
        return folder
    return stripped


def find_deletion_target(connect: Connect, task: TaskQuery) -> TaskQuery | Folder:
    """Like `find_target`, but prefer an entry that hides a folder, and do not drop the slash."""
    encode_task_name(task.cid, "")
    if not task.cid.endswith("/"):
        return task
    folder = list_folder(connect(), task)
    if not folder.entries:
        return task
    if any(entry.name == task.cid for entry in folder.files):
        return task
    check_unconstrained(task)
    return folder


def _check_hides_nothing(client: ControlClient, task: TaskQuery, literal: ResolveResult) -> None:
    """Raise `Conflict` if `task` may mean a folder or a directory, as well as the entry `literal`.

    Only an earlier release can have stored content under a name that ends with a slash.
    """
    if task.digest is not None or task.version is not None:
        return
    namesake = try_resolve(client, strip_slash(task))
    is_directory = namesake is not None and namesake.kind == "tree"
    if not is_directory and all(item.name == task.cid for item in list_folder(client, task).files):
        return
    save = format_command(
        "export", task.cid, "saved", tag=task.tag, options=("--digest", literal.digest)
    )
    delete = format_command("delete", task.cid, tag=task.tag)
    raise Conflict(
        f"cannot look up {task.display_name}: both a folder and an entry have that name",
        f"save the entry with {save}, and then run {delete}, which keeps the folder",
    )


def _find_folder(
    client: ControlClient, task: TaskQuery, namesake: ResolveResult | None
) -> Folder | None:
    """Return the folder `task` if it exists. `namesake` has its name without the slash."""
    if namesake is not None and namesake.kind == "tree":
        return None  # No name can be inside an imported directory.
    folder = list_folder(client, task)
    return folder if folder.entries else None


def strip_slash(task: TaskQuery) -> TaskQuery:
    return replace(task, cid=task.cid.rstrip("/"))


def try_resolve(client: ControlClient, task: TaskQuery) -> ResolveResult | None:
    """Return the current version of a name or of a path inside a directory, if we can find one."""
    request = ResolveRequest(TaskQuery(task.cid, task.tag), linger=False, fails_fast=True)
    with suppress(GossipcacheError):  # Without a quorum, a miss has other types than a `NotFound`.
        return client.send(request)
    return None


def find_enclosing_directories(
    client: ControlClient, prefix: str, *, strict: bool
) -> list[ClusterEntry]:
    """Return the directory with the longest name that `prefix` leads into, once for each tag.

    Only a listing finds every tag. It has a name before all others that start with it.
    """
    ends = [at for at, char in enumerate(prefix) if at and char == "/"]
    for name in (prefix[:end] for end in reversed(ends)):
        page = client.send(ListRequest(name, all=True, strict=strict))
        found = [entry for entry in page.entries if (entry.name, entry.kind) == (name, "tree")]
        if found:
            return found
    return []


def check_not_in_directory(client: ControlClient, prefix: str, tag: str | None = None) -> None:
    """Raise `UsageError` if a deletion under `prefix` would seem to succeed, and delete nothing."""
    for directory in find_enclosing_directories(client, prefix, strict=True):
        if tag not in (None, directory.tag):
            continue
        delete = format_command("delete", directory.name, tag=directory.tag)
        raise UsageError(
            f"cannot delete the names that start with {prefix!r}: {directory.name!r} is an imported"
            " directory, which is deleted only as a whole",
            f"run {delete} to delete all of it",
        )


@contextmanager
def look_up_name(connect: Connect, task: TaskQuery) -> Iterator[TaskQuery | Folder]:
    """Provide what `find_target` returns, and explain a miss if the name is that of a folder."""
    target = find_target(connect, task)
    try:
        yield target
    except EntryNotFound as error:
        if isinstance(target, TaskQuery):
            explain_miss(connect, task, error)
        raise


def retarget_copy(request: CopyRequest, source: TaskQuery) -> CopyRequest:
    """Return `request` for the entry that its source means.

    `cp a/ b/` then is `cp a b`, and `cp a b/` is `cp a b/a`. An entry named `b/` would hide the
    folder `b/`.
    """
    encode_task_name(request.to_name, "")  # A caller of the library may have passed any type.
    if source != request.task:
        return replace(request, task=source, to_name=request.to_name.rstrip("/"))
    if request.to_name.endswith("/"):
        return replace(request, to_name=request.to_name + source.cid.rpartition("/")[2])
    return request


def check_has_versions(connect: Connect, task: TaskQuery, verb: str) -> None:
    """Raise `UsageError` for a trailing slash, unless an entry with content has it in its name.

    The name of another entry need not exist yet, so `verb` would wait for it forever.
    """
    encode_task_name(task.cid, "")
    if not task.cid.endswith("/"):
        return
    client, stripped = connect(), strip_slash(task)
    literal = try_resolve(client, task)
    if literal is not None and literal.size:
        _check_hides_nothing(client, task, literal)
        return
    namesake = try_resolve(client, stripped)
    if namesake is not None and _find_folder(client, task, namesake) is None:
        raise UsageError(
            f"cannot {verb} {task.display_name}: the entry is named {stripped.cid!r}",
            "omit the slash at the end of the name",
        )
    hint = f"{verb} the file that is written last, and then export the folder"
    if verb == "pin":
        to_here = ("--to", client.send(StatusRequest()).name)
        push = format_command("push", task.cid, tag=task.tag, options=to_here)
        hint = f"pin each of its files, or run {push} to download them once"
    raise UsageError(
        f"cannot {verb} {task.display_name}: it is a folder, which has no versions", hint
    )


def explain_miss(connect: Connect, task: TaskQuery, error: GossipcacheError) -> None:
    """Tell in `error` how to name the folder that was probably meant."""
    name = strip_slash(task).cid
    prefix, tags = f"{name}/", list_folder_tags(connect, name)
    if not tags or (task.cid == prefix and task.tag in tags):
        return
    error.message += f", but names that start with {prefix!r} exist"
    error.hint = f"for that folder, use {shlex.quote(prefix)} as the name"
    if task.tag in tags:
        return
    if "" in tags:
        error.hint += ", and omit the tag"
    else:
        error.hint += f", with `tag={tags[0]!r}`"


def list_folder_tags(connect: Connect, name: str) -> list[str]:
    """Return some tags under which `name` is a folder, for a hint.

    That costs a page of a listing, for which every scheduler is asked.
    """
    with suppress(GossipcacheError):
        page = connect().send(ListRequest(f"{name}/", all=True), timeout_s=1)
        return sorted({entry.tag for entry in page.entries})
    return []
