"""Delete the entries of a folder, on all nodes or on this one."""

from contextlib import suppress

from msgspec.structs import replace

from gossipcache.client.checkouts.cache import CheckoutCache
from gossipcache.client.commands.batches import run_until_failure
from gossipcache.client.commands.folder_listing import Folder
from gossipcache.client.commands.prefix_delete import delete_entries
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import EntryNotFound, PartialFailure
from gossipcache.model.results import ClusterEntry, PrefixDeleteResult
from gossipcache.model.units import format_truncated_list
from gossipcache.requests import DeleteRequest


def delete_folder(
    client: ControlClient, folder: Folder, request: DeleteRequest, checkouts: CheckoutCache
) -> PrefixDeleteResult:
    """Delete the listed versions, or raise `PartialFailure` if only some of them have gone."""
    if request.local:
        return _delete_local_copies(client, folder, request, checkouts)
    oldest_first = tuple(sorted(folder.entries, key=lambda entry: entry.last_change))
    plan = PrefixDeleteResult(oldest_first, (), dry_run=True, degraded=folder.is_degraded)
    result = delete_entries(client, plan, checkouts, request.timeout_s)
    if result.kept:
        names = format_truncated_list([entry.name for entry in result.kept])
        raise PartialFailure(
            f"cannot delete {names}: the folder was written in the meantime",
            "stop the program that writes to it, and delete it again",
            result=result,
        )
    return result


def _delete_local_copies(
    client: ControlClient, folder: Folder, request: DeleteRequest, checkouts: CheckoutCache
) -> PrefixDeleteResult:
    def delete(entry: ClusterEntry) -> ClusterEntry | None:
        task = folder.build_query(entry)
        with suppress(EntryNotFound):
            client.send(replace(request, task=task))
            checkouts.remove_task(task)
            return entry
        return None

    deleted = tuple(filter(None, run_until_failure(client, folder.entries, delete)))
    if not deleted:
        raise EntryNotFound(
            f"cannot delete {folder.task.display_name} locally: it is not cached on this node",
            "run 'gossipcache ls --local' to see what this node has",
        )
    checkouts.remove_folders({entry.entry_id for entry in deleted})
    return PrefixDeleteResult(deleted, (), dry_run=False)
