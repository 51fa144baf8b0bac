"""Copy or move listed entries, such as those of a folder.

A move deletes nothing until every entry has its new name. So one of the two folders is whole at any
moment, and running the command again finishes it. The other lacks its last file; see `write_order`.
"""

import time
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from gossipcache.client.checkouts.cache import CheckoutCache
from gossipcache.client.commands.batches import pack_batches, run_until_failure
from gossipcache.client.commands.folder_listing import Folder, is_marker, list_folder
from gossipcache.client.commands.folders.layout import list_parents
from gossipcache.client.commands.folders.stat import check_available
from gossipcache.client.commands.name_lookup import strip_slash, try_resolve
from gossipcache.client.commands.prefix_delete import delete_entries
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import Conflict, GossipcacheError, PartialFailure, UsageError
from gossipcache.model.folder_results import FolderCopyResult
from gossipcache.model.ids import encode_task_name
from gossipcache.model.results import ClusterEntry, ImportResult, PrefixDeleteResult
from gossipcache.model.units import format_truncated_list
from gossipcache.model.write_order import (
    get_folder,
    has_completion_name,
    iter_folders,
    list_completion_flags,
    plan_stages,
)
from gossipcache.requests import BatchCopyRequest, CopyRequest, TaskQuery

_NewNames = dict[str, ClusterEntry]
"""The entry that each name of the destination is to get."""


class EntryCopy(NamedTuple):
    """A listed entry, and the request that gives it its new name."""

    source: ClusterEntry
    request: CopyRequest


def copy_folder(
    client: ControlClient, folder: Folder, request: CopyRequest, checkouts: CheckoutCache
) -> FolderCopyResult:
    """Give each entry of `folder` its name in the folder `request.destination`.

    An interrupt aborts `client`.

    Raises:
        Conflict, UsageError: The destination is unusable. Nothing has changed.
        NodeUnreachable: An entry has no reachable copy. Nothing has changed.
        PartialFailure: Only some entries were copied, or only some sources deleted.
    """
    started = time.monotonic()
    request.validate()
    encode_task_name(request.to_name, "")
    target = TaskQuery(request.to_name.removesuffix("/") + "/", request.destination.tag)
    names = {target.cid + folder.get_path(entry): entry for entry in folder.entries}
    _check_names(folder, target, names)
    _check_not_entry(client, target)
    existing = {entry.name: entry for entry in list_folder(client, target).entries}
    _check_no_conflicts(names, existing, may_replace=request.replace)
    # Equal content is no reason to skip a name, whose TTL, mode or holders may still differ.
    copies = [
        EntryCopy(entry, replace(request, task=folder.build_query(entry), to_name=name))
        for name, entry in names.items()
    ]
    results = copy_entries(
        client, copies, existing.values(), checkouts, is_degraded=folder.is_degraded
    )
    warnings = [warning for result in results for warning in result.warnings]
    existing_files = (name for name, entry in existing.items() if not is_marker(entry))
    others = [name for name in existing_files if name not in names]
    if others:
        warnings.append(f"{target.display_name} also has {format_truncated_list(others)}")
    return FolderCopyResult(
        name=target.cid,
        tag=target.tag,
        size=folder.size,
        files=len(folder.files),
        already_present=all(result.already_present for result in results),
        seconds=time.monotonic() - started,
        warnings=tuple(dict.fromkeys(warnings)),
        copies=min((result.copies for result in results), default=1),
    )


def copy_entries(
    client: ControlClient,
    copies: Sequence[EntryCopy],
    existing: Iterable[ClusterEntry],
    checkouts: CheckoutCache,
    *,
    is_degraded: bool,
) -> list[ImportResult]:
    """Copy the listed version of each source, and then delete those that are moved.

    Args:
        existing: The listed entries of the destination.
        is_degraded: Whether a listing had no quorum.

    Raises:
        NodeUnreachable: A source has no reachable copy. Nothing has changed.
        PartialFailure: Only some entries were copied, or only some sources deleted.
    """
    is_strict = any(copy.request.strict for copy in copies)

    def delete(entries: Iterable[ClusterEntry]) -> PrefixDeleteResult:
        plan = PrefixDeleteResult(tuple(entries), (), dry_run=True, degraded=is_degraded)
        return delete_entries(client, plan, checkouts, is_strict=is_strict)

    check_available(client, [copy.source for copy in copies])
    if flags := _select_outdated_flags(copies, existing):
        delete(flags)
    results = _run_copies(client, copies)
    moved = [copy.source for copy in copies if copy.request.move]
    try:
        # An entry that was written since the listing has not been copied, and is kept.
        kept = delete(moved).kept if moved else ()
    except GossipcacheError as error:
        raise PartialFailure(f"copied the files, but {error.message}", error.hint) from error
    if kept:
        names = format_truncated_list([entry.name for entry in kept])
        raise PartialFailure(
            f"copied the files, but did not delete what was written in the meantime: {names}",
            "move them again, with `replace=True`",
        )
    return results


def _select_outdated_flags(
    copies: Sequence[EntryCopy], existing: Iterable[ClusterEntry]
) -> list[ClusterEntry]:
    """Return the flags of the destination that would vouch for a mix until they are replaced."""
    old = {TaskQuery(entry.name, entry.tag): entry for entry in existing}
    new = {copy.request.destination: copy.source for copy in copies}
    replaceable = {copy.request.destination for copy in copies if copy.request.replace}
    replaceable -= {copy.request.task for copy in copies}
    unchanged = {key for key in new.keys() & old.keys() if old[key].digest == new[key].digest}
    changed = new.keys() - unchanged
    change_counts = Counter(
        (folder, key.tag) for key in changed for folder in iter_folders(key.cid)
    )
    new_flags = set(list_completion_flags(new.values()))

    def is_outdated(key: TaskQuery) -> bool:
        if new[key] not in new_flags or key not in replaceable:
            return False
        if old[key].kind != "file" or old[key].mask & ~new[key].mask:
            return False  # Only a replace spares a directory, and keeps a file closed.
        if old[key].size and not new[key].size and not has_completion_name(key.cid):
            return False  # It is data, which `rollback` can restore after a replace.
        own_changes = int(key in changed)
        return change_counts[get_folder(key.cid), key.tag] > own_changes

    return [old[key] for key in new if key in old and is_outdated(key)]


def _check_names(folder: Folder, target: TaskQuery, names: _NewNames) -> None:
    for name in names:
        encode_task_name(name, target.tag)
        if target.tag == folder.task.tag and name.startswith(folder.task.cid):
            raise UsageError(
                f"cannot copy or move {folder.task.display_name} into itself, as {name!r}",
                "choose a destination outside of that folder",
            )


def _check_not_entry(client: ControlClient, target: TaskQuery) -> None:
    """Raise `Conflict` if an entry has the name of the destination, as POSIX does."""
    literal = try_resolve(client, target)
    if (literal and literal.size) or try_resolve(client, strip_slash(target)):
        raise Conflict(
            f"cannot create the folder {target.display_name}: a file or directory has that name"
        )


def _check_no_conflicts(
    names: _NewNames, existing: dict[str, ClusterEntry], *, may_replace: bool
) -> None:
    taken = (name for name in names if name in existing)
    differing = [name for name in taken if existing[name].digest != names[name].digest]
    if differing and not may_replace:
        raise Conflict(
            f"cannot replace {format_truncated_list(differing)}: the content differs",
            "use `replace=True` to replace it",
        )
    new_parents = list_parents(names.keys() - existing.keys())
    old_parents = list_parents(existing.keys() - names.keys())
    clashes = (new_parents & (existing.keys() - names.keys())) | (old_parents & names.keys())
    if clashes:
        raise Conflict(
            f"cannot merge the folders: {min(clashes)!r} is an entry in one of them, and a folder"
            " in the other"
        )


def _run_copies(client: ControlClient, copies: Sequence[EntryCopy]) -> list[ImportResult]:
    results: list[ImportResult] = []
    failures: dict[str, GossipcacheError] = {}

    def run(batch: list[CopyRequest]) -> None:
        replies = client.run_batch(BatchCopyRequest(), [(request, None) for request in batch])
        for position, outcome in replies:
            if isinstance(outcome, GossipcacheError):
                failures[batch[position].task.cid] = outcome
            else:
                results.append(outcome)
        if failures:
            raise failures[min(failures)]

    try:
        for stage in plan_stages(copies, _describe_copy):
            batches = pack_batches(map(_build_request, stage), lambda _: 0)
            run_until_failure(client, list(batches), run)
    except GossipcacheError as error:
        if not results:
            raise
        message = (
            f"cannot copy {len(copies) - len(results)} of {len(copies)} files: {error.message}"
        )
        raise PartialFailure(message, error.hint, failures=failures) from error
    return results


def _describe_copy(copy: EntryCopy) -> tuple[str, int]:
    return copy.request.to_name, copy.source.last_change


def _build_request(copy: EntryCopy) -> CopyRequest:
    """Select the listed content. The client's deadline is the timeout."""
    task = replace(copy.request.task, digest=copy.source.digest)
    return replace(copy.request, task=task, keeps_source=True, timeout_s=None)
