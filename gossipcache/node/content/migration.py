"""Republish a node's own files after it has joined a different cluster."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.dht.records.client import ManifestWrite, PublishResult
from gossipcache.errors import Conflict, TimedOut
from gossipcache.model.ids import MAX_CID_BYTES, TaskId, derive_task_id
from gossipcache.node.content.fetch import store_references
from gossipcache.node.content.publish import PUBLISH_TIMEOUT_S
from gossipcache.node.context import NodeContext, format_task_name
from gossipcache.protocol.manifest import Manifest, SignedManifest, sign_manifest
from gossipcache.transfer.store.rows import Reference, RemovalReason

CLOCK_TIMEOUT_S = 5.0
CLOCK_MARGIN_MS = 2000
"""Reported times are rounded down, and a new generation must exceed every existing one."""


async def migrate_local_tasks(services: NodeContext) -> list[SignedManifest]:
    """Sign the tasks from an earlier cluster for this one, and return them for `publish_migrated`.

    That covers what this node published, and everything from before it belonged to any cluster.
    The new generations come from the schedulers' clock. Otherwise the cluster's content under the
    same name could appear newer, and this node would drop what may be the only copy.
    """
    cluster_id, store = services.cluster.cluster_id, services.store
    if cluster_id == LOOPBACK_CLUSTER.cluster_id:
        return []
    # Searching the encoded manifest is much faster than decoding it.
    foreign = [
        item.task_id for item in store.index.iter_current() if cluster_id not in item.payload
    ]
    if not foreign:
        return []
    with suppress(TimedOut):  # A node must start even if no scheduler responds.
        await services.records.sync_clock(CLOCK_TIMEOUT_S)
    generation = services.records.next_version() + CLOCK_MARGIN_MS
    migrated: list[SignedManifest] = []

    def migrate(reference: Reference) -> Reference | RemovalReason:
        old, blob = reference.signed, store.index.get_blob(reference.blob_id)
        if not reference.is_current:
            return "superseded"
        if blob.state == "partial" and not blob.has_lost_pieces:
            return "incomplete"  # No member of this cluster can continue the download.
        is_unclustered = old.manifest.cluster_id == LOOPBACK_CLUSTER.cluster_id
        if blob.is_complete and (is_unclustered or old.publisher == services.node_id):
            manifest = replace(old.manifest, cluster_id=cluster_id, generation=generation)
            migrated.append(sign_manifest(manifest, services.identity))
            return replace(reference.with_manifest(migrated[-1], "current"), version=0)
        return reference

    def update(_task_id: TaskId, items: Sequence[Reference]) -> list[Reference | RemovalReason]:
        return [migrate(item) for item in items]

    await services.env.workers.run(partial(store.update_references, foreign, update, "best_effort"))
    return migrated


async def publish_migrated(services: NodeContext, migrated: Sequence[SignedManifest]) -> None:
    """Publish migrated tasks, renaming those whose names the cluster uses for other content."""
    for signed in await _write_records(services, migrated):
        old = services.store.index.find_reference(signed.task_id, signed.blob_id)
        renamed = sign_manifest(_rename(signed.manifest), services.identity)
        new = Reference.create(renamed, "current", 0)
        if old and not await store_references(services, [replace(new, is_pinned=old.is_pinned)]):
            await services.reconciler.update([signed.task_id], lambda _item: "spare")
            old_name = format_task_name(signed.manifest.cid, signed.manifest.tag)
            services.renamed_cids[old_name] = renamed.manifest.cid
            await _write_records(services, [renamed])


async def _write_records(
    services: NodeContext, manifests: Sequence[SignedManifest]
) -> list[SignedManifest]:
    """Publish manifests, and return those whose names are taken."""

    def sign_for_version(manifest: Manifest, version: int) -> SignedManifest:
        return sign_manifest(replace(manifest, generation=version), services.identity)

    writes = [ManifestWrite(item, partial(sign_for_version, item.manifest)) for item in manifests]
    results = await services.records.publish(writes, PUBLISH_TIMEOUT_S)
    outcomes = list(zip(manifests, results, strict=True))
    await services.reconciler.apply(
        {
            item.task_id: result.record
            for item, result in outcomes
            if isinstance(result, PublishResult)
        }
    )
    return [item for item, result in outcomes if isinstance(result, Conflict)]


def _rename(manifest: Manifest) -> Manifest:
    suffix = manifest.digest.partition(":")[2][:8]
    cid = f"{manifest.cid}-{suffix}"
    if len(cid.encode()) > MAX_CID_BYTES:
        cid = suffix
    return replace(manifest, cid=cid, task_id=derive_task_id(cid, manifest.tag))
