"""Sign a node's own files again after it has joined a different cluster."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.dht.records.client import RecordClient
from gossipcache.errors import TimedOut
from gossipcache.model.ids import TaskId
from gossipcache.protocol.manifest import sign_manifest
from gossipcache.protocol.signing import Identity
from gossipcache.system.env import Env
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference, RemovalReason
from gossipcache.transfer.store.store import Store

CLOCK_TIMEOUT_S = 5.0
CLOCK_MARGIN_MS = 2000
"""Reported times are rounded down, and a new generation must exceed every existing one."""


async def migrate_local_tasks(
    env: Env,
    identity: Identity,
    cluster_id: bytes,
    store: Store,
    catalog: Catalog,
    records: RecordClient,
) -> list[TaskId]:
    """Turn the tasks from an earlier cluster into provisional writes without a base.

    That covers what this node published, and everything from before it belonged to any cluster.
    The new generations come from the schedulers' clock. Otherwise the cluster's content under the
    same name could appear newer, and this node would drop what may be the only copy.
    """
    if cluster_id == LOOPBACK_CLUSTER.cluster_id:
        return []
    foreign = [item.task_id for item in catalog.iter_current() if item.cluster_id != cluster_id]
    if not foreign:
        return []
    with suppress(TimedOut):  # A node must start even if no scheduler responds.
        await records.sync_clock(CLOCK_TIMEOUT_S)
    generation = records.next_version() + CLOCK_MARGIN_MS

    def migrate(reference: Reference) -> Reference | RemovalReason:
        old, blob = reference.signed, catalog.get_blob(reference.blob_id)
        if not reference.is_current:
            return "superseded"
        if blob.state == "partial" and not blob.has_lost_pieces:
            return "incomplete"  # No member of this cluster can continue the download.
        is_unclustered = old.manifest.cluster_id == LOOPBACK_CLUSTER.cluster_id
        if blob.is_complete and (is_unclustered or old.publisher == identity.node_id):
            manifest = replace(
                old.manifest, cluster_id=cluster_id, generation=generation, base=None
            )
            signed = sign_manifest(manifest, identity)
            return replace(reference.with_manifest(signed, "current"), version=0, epoch=0)
        return reference

    def update(_task_id: TaskId, items: Sequence[Reference]) -> list[Reference | RemovalReason]:
        return [migrate(item) for item in items]

    write = partial(store.update_references, foreign, update, "best_effort")
    return await env.workers.run(write)
