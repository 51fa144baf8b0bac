"""Run a command on the entry or the folder that a name means, for the CLI and the library alike."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import PurePath
from typing import Any

from msgspec.structs import replace

from gossipcache.client.commands.name_lookup import (
    Connect,
    check_not_in_directory,
    explain_miss,
    find_deletion_target,
    find_target,
    look_up_name,
    retarget_copy,
    strip_slash,
)
from gossipcache.errors import EntryNotFound, UsageError
from gossipcache.model.results import (
    DeleteResult,
    ExportResult,
    ImportResult,
    PrefixDeleteResult,
    ProgressCallback,
    PushResult,
    StatResult,
)
from gossipcache.requests import (
    CopyRequest,
    DeleteRequest,
    ExportRequest,
    PushRequest,
    StatRequest,
    TaskQuery,
)
lazy from gossipcache.client.checkouts.cache import CheckoutCache
lazy from gossipcache.client.commands.export.command import build_export_request, export
lazy from gossipcache.client.commands.folder_listing import Folder
lazy from gossipcache.client.commands.folders.copy import copy_folder
lazy from gossipcache.client.commands.folders.delete import delete_folder
lazy from gossipcache.client.commands.folders.export import export_folder
lazy from gossipcache.client.commands.folders.push import push_folder
lazy from gossipcache.client.commands.folders.stat import stat_folder
lazy from gossipcache.client.commands.remote_export.command import RemoteExport
lazy from gossipcache.model.folder_results import (
    FolderCopyResult,
    FolderExportResult,
    FolderPushResult,
    FolderStatResult,
)

OpenCheckouts = Callable[[], "CheckoutCache"]


def stat_name(connect: Connect, request: StatRequest) -> StatResult | FolderStatResult:
    """Describe an entry or a folder. Programs expect misses, so this spends nothing on a hint."""
    found = find_target(connect, request.task)
    if isinstance(found, TaskQuery):
        return connect().send(replace(request, task=found))
    return stat_folder(connect(), found, request)


def export_name(
    connect: Connect,
    task: TaskQuery,
    target: str,
    options: Mapping[str, Any],
    on_progress: ProgressCallback | None,
) -> ExportResult | FolderExportResult:
    """Export an entry or a folder. `options` are fields of `ExportRequest`."""
    with look_up_name(connect, task) as found:
        if isinstance(found, TaskQuery):
            request = build_export_request(found, target, **options)
            return export(connect(), request, on_progress)
        request = build_export_request(strip_slash(task), target, **options)
        return export_folder(connect(), found, request, on_progress)


def prepare_remote_export(
    connect: Connect,
    task: TaskQuery,
    target: str,
    options: Mapping[str, Any],
    hosts: Sequence[str],
    *,
    may_start_node: bool,
) -> RemoteExport:
    """Return the export of an entry on `hosts`, each of which expands `~` in `target`."""
    with look_up_name(connect, task) as found:
        if not isinstance(found, TaskQuery):
            raise UsageError(
                f"cannot export {task.display_name} on other machines: it is a folder",
                "omit `hosts`, and export it on each of them",
            )
        request = ExportRequest(found, PurePath(target), **options)
        return RemoteExport(connect(), request, target, hosts, may_start_node=may_start_node)


def push_name(
    connect: Connect, request: PushRequest, on_progress: ProgressCallback | None
) -> PushResult | FolderPushResult:
    with look_up_name(connect, request.task) as found:
        if isinstance(found, TaskQuery):
            return connect().send(replace(request, task=found), on_progress)
        return push_folder(connect(), found, request, on_progress)


def copy_name(
    connect: Connect, request: CopyRequest, open_checkouts: OpenCheckouts
) -> ImportResult | FolderCopyResult:
    """Copy or move an entry or a folder."""
    with look_up_name(connect, request.task) as found:
        if isinstance(found, TaskQuery):
            return connect().send(retarget_copy(request, found))
        return copy_folder(connect(), found, request, open_checkouts())


def delete_name(
    connect: Connect,
    request: DeleteRequest,
    open_checkouts: OpenCheckouts,
    confirm: Callable[[TaskQuery | Folder], None] = lambda _target: None,
) -> DeleteResult | PrefixDeleteResult:
    """Delete an entry or a folder, with its checkouts. `confirm` may raise to prevent that."""
    found = find_deletion_target(connect, request.task)
    confirm(found)
    if not isinstance(found, TaskQuery):
        return delete_folder(connect(), found, request, open_checkouts())
    try:
        result = connect().send(replace(request, task=found))
    except EntryNotFound as error:
        if found.cid.endswith("/") and not request.local:  # The folder may have another tag.
            check_not_in_directory(connect(), found.cid, found.tag)
            explain_miss(connect, found, error)
        raise
    open_checkouts().remove_task(found)
    return result
