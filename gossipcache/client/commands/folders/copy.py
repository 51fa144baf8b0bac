"""Copy or move a folder.

A move deletes nothing until every entry has its new name. So one of the two folders is whole at any
moment, and running the command again finishes it.
"""

import time

from msgspec.structs import replace

from gossipcache.client.checkouts.cache import CheckoutCache
from gossipcache.client.commands.batches import pack_batches, run_until_failure
from gossipcache.client.commands.folder_listing import Folder, is_marker, list_folder
from gossipcache.client.commands.folders.layout import list_parents
from gossipcache.client.commands.name_lookup import strip_slash, try_resolve
from gossipcache.client.commands.prefix_delete import run_deletion
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import Conflict, GossipcacheError, PartialFailure, UsageError
from gossipcache.model.ids import encode_task_name
from gossipcache.model.results import ClusterEntry, ImportResult, PrefixDeleteResult
from gossipcache.model.units import format_truncated_list
from gossipcache.requests import DELETE_TIMEOUT_S, BatchCopyRequest, CopyRequest, TaskQuery

_NewNames = dict[str, ClusterEntry]
"""The entry that each name of the destination is to get."""


def copy_folder(
    client: ControlClient, folder: Folder, request: CopyRequest, checkouts: CheckoutCache
) -> ImportResult:
    """Give each entry of `folder` its name in the folder `request.destination`.

    An interrupt aborts `client`.

    Raises:
        Conflict, UsageError: The destination is unusable. Nothing has changed.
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
        replace(
            request,
            task=folder.build_query(entry),
            to_name=name,
            keeps_source=True,
            timeout_s=None,  # The client's deadline is the timeout.
        )
        for name, entry in names.items()
    ]
    results = _run_copies(client, copies)
    if request.move:
        _delete_sources(client, folder, checkouts)
    warnings = [warning for result in results for warning in result.warnings]
    existing_files = (name for name, entry in existing.items() if not is_marker(entry))
    others = [name for name in existing_files if name not in names]
    if others:
        warnings.append(f"{target.display_name} also has {format_truncated_list(others)}")
    return ImportResult(
        name=target.cid,
        tag=target.tag,
        entry_id="",
        size=folder.size,
        digest="",
        piece_size=0,
        pieces=0,
        publisher="",
        record_copies=min((result.record_copies for result in results), default=0),
        already_present=all(result.already_present for result in results),
        seconds=time.monotonic() - started,
        warnings=tuple(dict.fromkeys(warnings)),
        copies=min((result.copies for result in results), default=1),
    )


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


def _run_copies(client: ControlClient, copies: list[CopyRequest]) -> list[ImportResult]:
    results: list[ImportResult] = []
    failures: dict[str, GossipcacheError] = {}

    def run(batch: list[CopyRequest]) -> None:
        replies = client.run_batch(BatchCopyRequest(), [(request, None) for request in batch])
        for position, outcome, _ in replies:
            if isinstance(outcome, GossipcacheError):
                failures[batch[position].task.cid] = outcome
            else:
                results.append(outcome)
        if failures:
            raise failures[min(failures)]

    try:
        run_until_failure(client, list(pack_batches(copies, lambda _: 0)), run)
    except GossipcacheError as error:
        if not results:
            raise
        message = (
            f"cannot copy {len(copies) - len(results)} of {len(copies)} files: {error.message}"
        )
        raise PartialFailure(message, error.hint, failures=failures) from error
    return results


def _delete_sources(client: ControlClient, folder: Folder, checkouts: CheckoutCache) -> None:
    """Delete the listed versions. An entry that was written since may not have been copied."""
    plan = PrefixDeleteResult(folder.entries, (), dry_run=True, degraded=folder.is_degraded)
    result, error = run_deletion(client, plan, checkouts, DELETE_TIMEOUT_S)
    if error is not None:
        raise PartialFailure(f"copied the folder, but {error.message}", error.hint) from error
    if result.kept:
        names = format_truncated_list([entry.name for entry in result.kept])
        raise PartialFailure(
            f"copied the folder, but did not delete what was written in the meantime: {names}",
            "move it again, with `replace=True`",
        )
