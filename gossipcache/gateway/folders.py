"""Copy, move and delete the listed entries of a folder, in the order of `write_order`.

A gateway runs inside the node, so it calls the batches that the client's commands send.
"""

from collections.abc import Sequence
from itertools import batched

from msgspec.structs import replace

from gossipcache.errors import Conflict, EntryNotFound, GossipcacheError, QuorumLost
from gossipcache.gateway.objects import ObjectStore, check_name
from gossipcache.model.results import ClusterEntry
from gossipcache.model.write_order import describe_entry, plan_stages
from gossipcache.requests import (
    DELETE_TIMEOUT_S,
    MAX_BATCH_ENTRIES,
    CopyRequest,
    DeleteRequest,
    TaskQuery,
)


async def copy_folder(
    objects: ObjectStore, entries: Sequence[ClusterEntry], request: CopyRequest
) -> None:
    """Give the `entries` of the folder `request.task` their names in `request.to_name`.

    A move deletes nothing until every entry has its new name.
    """
    copies: dict[ClusterEntry, CopyRequest] = {}
    for entry in entries:
        copy = replace(
            request,
            task=TaskQuery(entry.name, digest=entry.digest),
            to_name=request.to_name + entry.name.removeprefix(request.task.cid),
            replace=False,
            keeps_source=True,
        )
        check_name(copy.to_name)
        copies[entry] = objects.guard_copy(copy, is_directory=entry.kind == "tree")
    await _check_available(objects, entries)
    for batch in _pack_stages(plan_stages(entries, describe_entry)):
        for outcome in await objects.node.copy_many([copies[entry] for entry in batch]):
            if isinstance(outcome, GossipcacheError):
                raise outcome
    if request.move:
        await delete_folder(objects, entries, is_moved=True)


async def delete_folder(
    objects: ObjectStore, entries: Sequence[ClusterEntry], *, is_moved: bool = False
) -> None:
    """Delete `entries`. If they are moved, raise `Conflict` rather than delete other content."""
    for entry in entries:
        check_name(entry.name)
    for batch in _pack_stages(plan_stages(entries, describe_entry)[::-1]):
        requests = [
            DeleteRequest(TaskQuery(entry.name), record_version=entry.version, strict=True)
            for entry in batch
        ]
        outcomes = await objects.node.delete_many(requests, DELETE_TIMEOUT_S)
        for entry, outcome in zip(batch, outcomes, strict=True):
            if isinstance(outcome, QuorumLost) or (isinstance(outcome, Conflict) and not is_moved):
                await _delete_current(objects, entry, is_moved=is_moved)
            elif isinstance(outcome, GossipcacheError) and not isinstance(outcome, EntryNotFound):
                raise outcome


async def _delete_current(objects: ObjectStore, entry: ClusterEntry, *, is_moved: bool) -> None:
    """Delete an entry without the condition, which needs a quorum and an unchanged record."""
    query = TaskQuery(entry.name)
    if not is_moved:
        await objects.delete(query)
    elif signed := await objects.find(query):
        if signed.manifest.digest != entry.digest:
            raise Conflict(f"cannot delete {entry.name!r}: it was replaced after it was copied")
        exact = replace(query, blob_id=signed.blob_id.hex())
        await objects.node.delete(DeleteRequest(exact, strict=True))


async def _check_available(objects: ObjectStore, entries: Sequence[ClusterEntry]) -> None:
    """Raise `NodeUnreachable` unless each entry has a reachable copy, or needs none."""
    nodes = sorted({holder.node for entry in entries for holder in entry.holders})
    probe = await objects.node.services.member_prober.probe_members(nodes)
    for entry in entries:
        if not probe.count_copies(entry):
            # The listing may predate an announcement. This waits for one, or explains the loss.
            await objects.node.stat(TaskQuery(entry.name))


def _pack_stages(stages: Sequence[Sequence[ClusterEntry]]) -> list[tuple[ClusterEntry, ...]]:
    return [batch for stage in stages for batch in batched(stage, MAX_BATCH_ENTRIES, strict=False)]
