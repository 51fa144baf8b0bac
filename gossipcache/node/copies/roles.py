"""Say how much the cluster depends on this node's copy of a blob.

File modes do not stop root, so a write to its hard link would destroy the copy.
"""

from contextlib import suppress

from gossipcache.errors import NodeUnreachable
from gossipcache.model.ids import BlobId, NodeId
from gossipcache.model.results import CopyRole
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.schedule.client import SchedulerClient
from gossipcache.transfer.store.catalog import Catalog

LOOKUP_TIMEOUT_S = 2.0


def has_imported_files(catalog: Catalog, blob_id: BlobId) -> bool:
    """Return whether a blob shares a file with content that was imported here to stay."""
    blob = catalog.find_blob(blob_id)
    sharers = [blob_id]
    if blob is not None:
        for segment in blob.segments:
            if segment.is_file:
                sharers.extend(catalog.list_segment_holders(segment.key))
    distinct = dict.fromkeys(sharers)  # Unlike a set, this has a reproducible order.
    references = (item for sharer in distinct for item in catalog.list_referrers(sharer))
    return any(item.is_lasting_import for item in references)


async def find_copy_role(
    catalog: Catalog,
    scheduler_client: SchedulerClient,
    signed: SignedManifest,
    uncounted: set[NodeId],
) -> CopyRole:
    """Return the role of our copy. It is needed unless the schedulers know of enough others.

    `uncounted` has this node, and any that is about to drop its copy.
    """
    if has_imported_files(catalog, signed.blob_id):
        return "imported"
    if signed.manifest.retention == "cache":
        return "spare"
    with suppress(NodeUnreachable):
        found = await scheduler_client.find_holders(
            signed.task_id, LOOKUP_TIMEOUT_S, signed.blob_id
        )
        if len(set(found.complete) - uncounted) >= signed.manifest.copies:
            return "spare"
    return "needed"
