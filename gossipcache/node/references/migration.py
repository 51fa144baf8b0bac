"""Sign a node's own files again after it has joined a different cluster."""

from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.dht.records.client import RecordClient
from gossipcache.errors import IntegrityError
from gossipcache.model.ids import TaskId
from gossipcache.protocol.manifest import Manifest, sign_manifest
from gossipcache.protocol.signing import Identity
from gossipcache.protocol.versions import draw_branch
from gossipcache.system.env import Env
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference, RemovalReason
from gossipcache.transfer.store.store import Store


async def migrate_local_tasks(
    env: Env,
    identity: Identity,
    cluster_id: bytes,
    store: Store,
    catalog: Catalog,
    records: RecordClient,
) -> list[TaskId]:
    """Turn the tasks from an earlier cluster into provisional writes that replace nothing.

    That covers what this node published, and everything from before it belonged to any cluster.
    """
    if cluster_id == LOOPBACK_CLUSTER.cluster_id:
        return []
    foreign = [item.task_id for item in catalog.iter_current() if item.cluster_id != cluster_id]
    if not foreign:
        return []
    generation, branch = records.next_version(), draw_branch(env.entropy)

    def is_name_genuine(manifest: Manifest) -> bool:
        """Hash the content of a digest name, because range reads will rely on our signature."""
        if manifest.is_content_addressed:
            try:
                store.verifier.verify_digest(manifest)
            except IntegrityError, OSError:
                return False
        return True

    def migrate(reference: Reference) -> Reference | RemovalReason:
        old, blob = reference.signed, catalog.get_blob(reference.blob_id)
        if not reference.is_current:
            return "superseded"
        if blob.state == "partial" and not blob.has_lost_pieces:
            return "incomplete"  # No member of this cluster can continue the download.
        is_unclustered = old.manifest.cluster_id == LOOPBACK_CLUSTER.cluster_id
        is_ours = is_unclustered or old.publisher == identity.node_id
        if blob.is_complete and is_ours and is_name_genuine(old.manifest):
            manifest = replace(
                old.manifest,
                cluster_id=cluster_id,
                generation=generation,
                branch=branch,
                counter=None,
                context=(),
                previous=None,
            )
            signed = sign_manifest(manifest, identity)
            return replace(reference.with_manifest(signed, "current"), version=0, epoch=0)
        return reference

    def update(_task_id: TaskId, items: Sequence[Reference]) -> list[Reference | RemovalReason]:
        return [migrate(item) for item in items]

    write = partial(store.references.update, foreign, update, "best_effort")
    return await env.workers.run(write)
