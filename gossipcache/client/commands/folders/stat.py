"""Describe a folder, and find out whether all of its files can be read."""

import math
from collections.abc import Sequence

from gossipcache.client.checkouts.cache import look_up_tasks
from gossipcache.client.commands.folder_listing import Folder, list_folder, probe_holders
from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.deadline import Deadline
from gossipcache.errors import EntryNotFound, FolderUnavailable, IntegrityError, NodeUnreachable
from gossipcache.model.hints import format_command
from gossipcache.model.results import ClusterEntry
from gossipcache.model.units import format_count, format_truncated_list
from gossipcache.requests import StatRequest, TaskQuery
lazy from gossipcache.model.folder_results import FolderStatResult

RELIST_INTERVAL_S = 0.5


def stat_folder(client: ControlClient, folder: Folder, request: StatRequest) -> FolderStatResult:
    """Describe `folder`. Its listing names the holders, and each of them is probed once.

    Raises:
        FolderUnavailable: Some file has no reachable copy.
        EntryNotFound: With `request.local`, this node lacks some file.
    """
    if request.local:
        check_cached(client, folder)
        return _describe(folder, dict.fromkeys(folder.files, 1))
    patience = Deadline(min(client.deadline.remaining_s, request.timeout_s or math.inf))
    while True:
        probe = probe_holders(client, folder.files)
        # A scheduler that has just taken over a record knows no holders until they announce
        # themselves.
        may_change = not probe.is_settled and any(
            entry.size and not entry.copies for entry in folder.files
        )
        if not may_change or patience.remaining_s < 2 * RELIST_INTERVAL_S:
            break
        client.deadline.sleep(RELIST_INTERVAL_S, "list the holders")
        folder = list_folder(client, folder.task)
        if not folder.entries:
            raise EntryNotFound(f"cannot find {folder.task.display_name}: it was deleted")
    copies = {
        entry: _count_spread_copies(client, entry) if entry.is_spread else probe.count_copies(entry)
        for entry in folder.files
    }
    result = _describe(folder, copies)
    if result.unavailable:
        raise _make_unavailable_error(result)
    return result


def _count_spread_copies(client: ControlClient, entry: ClusterEntry) -> int:
    """Ask the node, because a listing does not say which holder has which part."""
    try:
        return client.send(StatRequest(TaskQuery(entry.name, entry.tag))).fewest_copies or 1
    except NodeUnreachable, IntegrityError:
        return 0


def check_available(client: ControlClient, entries: Sequence[ClusterEntry]) -> None:
    """Raise `NodeUnreachable` unless each of the listed `entries` has a reachable copy."""
    probe = probe_holders(client, entries)
    for entry in entries:
        if entry.is_spread or not probe.count_copies(entry):
            # The listing may predate an announcement. This waits for one, or explains the loss.
            client.send(StatRequest(TaskQuery(entry.name, entry.tag)))


def check_cached(client: ControlClient, folder: Folder) -> None:
    """Raise `EntryNotFound` unless this node has the listed version of every file."""
    digests = look_up_tasks(client, [entry.entry_id for entry in folder.files]).digests
    missing = [entry.name for entry in folder.files if digests.get(entry.entry_id) != entry.digest]
    for entry in folder.files:
        if entry.is_spread and entry.name not in missing:  # The store has said so of its head.
            request = StatRequest(folder.build_query(entry), local=True, holders=False)
            if not client.send(request).local.complete:
                missing.append(entry.name)
    if missing:
        raise EntryNotFound(
            f"{folder.task.display_name} is not fully cached on this node, which lacks"
            f" {format_truncated_list(missing)}",
            "omit `local` to use the other nodes too",
        )


def _describe(folder: Folder, copies: dict[ClusterEntry, int]) -> FolderStatResult:
    return FolderStatResult(
        name=folder.task.cid,
        tag=folder.task.tag,
        size=folder.size,
        files=len(copies),
        fewest_copies=min(copies.values(), default=1),  # A marker is read from its record.
        unavailable=tuple(entry.name for entry, count in copies.items() if not count),
    )


def _make_unavailable_error(result: FolderStatResult) -> FolderUnavailable:
    command = format_command("stat", result.unavailable[0], tag=result.tag)
    error = FolderUnavailable(
        f"cannot read {len(result.unavailable)} of {format_count(result.files, 'file')} in"
        f" {result.name!r}: no copy of {format_truncated_list(result.unavailable)} is reachable",
        f"run {command} to see which machines had it",
    )
    error.result = result
    return error
