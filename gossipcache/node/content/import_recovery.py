"""Finish or roll back interrupted imports, and republish local tasks after joining a cluster."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import msgspec
import trio

from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.dht.records.mutations import TaskRecord
from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    TimedOut,
)
from gossipcache.model.ids import MAX_CID_BYTES, TaskId, derive_task_id
from gossipcache.node.content.fetch import announce
from gossipcache.node.context import (
    NodeContext,
    format_task_name,
)
from gossipcache.protocol.manifest import (
    Manifest,
    SignedManifest,
    sign_manifest,
)
from gossipcache.system.concurrency import log_errors
from gossipcache.transfer.store.index import StoredTask
from gossipcache.transfer.store.store import Store, same_pieces

PUBLISH_TIMEOUT_S = 30.0
CLOCK_TIMEOUT_S = 5.0
CLOCK_MARGIN_MS = 2000
SETTLE_RETRY_S = 5.0
WRITE_S = 10.0
"""A scheduler has ended the write of a record by this time after its last request."""


def note_outcome(services: NodeContext, task_id: TaskId) -> None:
    """Call this after each import, however it ended. Announces the task, or leaves it to
    `settle_unpublished`."""
    stored = services.store.find(task_id)
    if stored is not None and not stored.published:
        services.interrupted_imports[task_id] = trio.current_time() + WRITE_S
    else:
        services.interrupted_imports.pop(task_id, None)
        announce(services, task_id)


async def withdraw(services: NodeContext, task_id: TaskId) -> None:
    """Drops this node's copy if it is not published."""
    stored = services.store.find(task_id)
    if stored is not None and not stored.published:
        with trio.CancelScope(shield=True):
            await services.env.workers.run(lambda: services.store.remove(task_id, "unpublished"))


async def take_along(services: NodeContext) -> list[SignedManifest]:
    """Sign the tasks that this node imported before it joined its cluster, for this cluster.

    Of another cluster's tasks, only those that this node published are included. Returns the
    manifests, for `publish_taken`.

    The new generations come from the schedulers' clock. Otherwise content that the cluster has
    under the same name could seem later, and this node would drop what may be the only copy.
    """
    cluster_id, run = services.cluster.cluster_id, services.env.workers.run
    if cluster_id == LOOPBACK_CLUSTER.cluster_id:
        return []
    foreign = await run(
        lambda: [
            one for one in services.store.tasks() if one.signed.manifest.cluster_id != cluster_id
        ]
    )
    if not foreign:
        return []
    with suppress(TimedOut):  # A node must start even if no scheduler responds.
        await services.records.sync_clock(CLOCK_TIMEOUT_S)
    return await run(partial(_sign_for_cluster, services, foreign))


def _sign_for_cluster(services: NodeContext, foreign: list[StoredTask]) -> list[SignedManifest]:
    cluster_id, store = services.cluster.cluster_id, services.store
    # Reported times are rounded down, and a new generation must exceed every existing one.
    generation = services.records.next_version() + CLOCK_MARGIN_MS
    taken = []
    for stored in foreign:
        manifest = stored.signed.manifest
        with log_errors(services.metrics, "task migration"):
            is_own = stored.signed.publisher == services.identity.node_id
            if stored.complete and (is_own or manifest.cluster_id == LOOPBACK_CLUSTER.cluster_id):
                ours = msgspec.structs.replace(
                    manifest, cluster_id=cluster_id, generation=generation
                )
                signed = sign_manifest(ours, services.identity)
                _take_over(store, signed)
                taken.append(signed)
            elif not (stored.complete or stored.suspect or stored.found_bad):
                # Nobody here can continue this download, and no import could take its name.
                store.remove(stored.task_id, "incomplete")
    return taken


async def publish_taken(services: NodeContext, taken: list[SignedManifest]) -> None:
    """Publishes what `take_along` returned. Where the cluster has other content under the same
    name, the task of this node gets a new name."""
    published = await services.records.publish_many(taken)
    left = {signed.task_id: signed.manifest for signed in taken if signed.task_id not in published}
    renamed = []
    for task_id, record in (await services.records.read_many(list(left))).items():
        mine, standing = left[task_id], None if record is None else record.manifest
        if standing is not None and standing.manifest.digest != mine.digest:
            with log_errors(services.metrics, "renaming a migrated task"):
                signed = sign_manifest(_renamed(mine), services.identity)
                rename = partial(services.store.rename, task_id, signed)
                await services.env.workers.run(rename)
                services.renamed_cids[format_task_name(mine.cid, mine.tag)] = signed.manifest.cid
                renamed.append(signed)
                announce(services, task_id)
    await services.records.publish_many(renamed)
    for signed in renamed:
        announce(services, signed.task_id)


def _renamed(manifest: Manifest) -> Manifest:
    """The same content under a name that no other content has."""
    digits = manifest.digest.partition(":")[2][:8]
    cid = f"{manifest.cid}-{digits}"
    if len(cid.encode()) > MAX_CID_BYTES:
        cid = digits
    return msgspec.structs.replace(manifest, cid=cid, task_id=derive_task_id(cid, manifest.tag))


def note_unpublished(services: NodeContext) -> None:
    """Notes the imports that the last run of this node did not finish. Call this once, before any
    import."""
    for stored in services.store.tasks(unpublished=True):
        if not stored.published and stored.earlier_of is None:
            note_outcome(services, stored.task_id)


async def settle_unpublished(services: NodeContext) -> None:
    """Finishes imports that a crash, a timeout or Ctrl-C interrupted. Runs for as long as the node.
    A task is published if the record names its content, and dropped if not.

    Other nodes hear of a copy when it is durable. If the disk refused that at the start of this
    node, the copy is announced when the disk works again."""
    while True:
        await settle_all(services)
        for task_id in list(services.store.unsettled):
            with suppress(GossipcacheError, OSError):
                await services.env.workers.run(partial(services.store.write_again, task_id))
                announce(services, task_id)
        await trio.sleep(SETTLE_RETRY_S)


async def settle_all(services: NodeContext) -> None:
    """Tries once to finish each interrupted import."""
    for task_id in list(services.interrupted_imports):
        with log_errors(services.metrics, "import recovery"):
            async with services.publish_lock(_place_of(services, task_id)):
                await _settle(services, task_id)


def _place_of(services: NodeContext, task_id: TaskId) -> TaskId:
    """The task for which this content was imported."""
    stored = services.store.find(task_id)
    return task_id if stored is None else stored.coming_for or task_id


def _is_of(stored: StoredTask, standing: SignedManifest) -> bool:
    """Whether the record names the content of an unpublished copy. Another node may have imported
    it."""
    is_later = stored.generation > standing.manifest.generation
    return same_pieces(stored.signed, standing) and not is_later


def _take_over(store: Store, standing: SignedManifest) -> None:
    """Publishes this node's copy under the manifest in the record. Raises `IntegrityError` if the
    copy is damaged."""
    try:
        tree = store.tree(standing)
    except IntegrityError:
        store.verify(standing.task_id)  # This restores the tree if the content is good.
        tree = store.tree(standing)
    store.begin(standing, tree)
    store.mark_published(standing.task_id)


async def _settle(services: NodeContext, task_id: TaskId) -> None:
    stored, place = services.store.find(task_id), _place_of(services, task_id)
    if stored is not None and not stored.published:
        try:
            record = await services.records.read(place, timeout_s=PUBLISH_TIMEOUT_S)
        except GossipcacheError:
            return
        if not await end_interrupted(services, stored, record):
            return
    services.interrupted_imports.pop(task_id, None)
    announce(services, place)


async def end_interrupted(
    services: NodeContext, stored: StoredTask, record: TaskRecord | None
) -> bool:
    """Publishes the content of an interrupted import if the record names it, or else drops it.
    Returns False if this is not decided yet: a scheduler may still be writing the record."""
    standing = None if record is None else record.manifest

    def publish(standing: SignedManifest) -> None:
        if stored.coming_for is None:
            _take_over(services.store, standing)
        else:
            services.store.take_place(stored, standing, stored.user)

    if standing is not None and _is_of(stored, standing):
        try:
            await services.env.workers.run(partial(publish, standing))
        except IntegrityError:
            await withdraw(services, stored.task_id)
    elif trio.current_time() < services.interrupted_imports.get(stored.task_id, 0.0):
        return False
    else:
        await withdraw(services, stored.task_id)
    return True
