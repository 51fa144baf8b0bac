"""Invariants checked at the end of every run, and optional checks on export results.

See `monitor` and `oracle` for the invariants that are checked continuously.
"""

from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from functools import partial

from gossipcache.errors import EntryNotFound, GossipcacheError
from gossipcache.model.ids import CONFLICT_TAG_PREFIX, derive_task_id
from gossipcache.model.results import ExportResult
from gossipcache.requests import TaskQuery
from gossipcache.transfer.store.files import BLOCK_BYTES
from gossipcache.transfer.store.rows import LinkStamp, Reference
from sim.cluster.client import SimNode
from sim.cluster.cluster import SimCluster
from sim.cluster.error_log import error_message
from sim.cluster.machine import NodeKilled
from sim.cluster.oracle import TaskKey, has_injected_corruption

FINAL_EXPORT_TIMEOUT_S = 60.0
SETTLE_TIMEOUT_S = 150.0
"""Covers the deadline of a pending reference, which a restart renews."""


async def check_final_state(cluster: SimCluster) -> None:
    """Check integrity, durability and deletion at the end of a run.

    Complete tasks must match what was imported, acknowledged tasks must be retrievable as long as
    all their pieces survive, and deleted tasks must not be found on any node. Conflict copies need
    a cause.
    """
    for name in cluster.running_names():
        await check_store(cluster, name)
    _check_conflict_copies(cluster)
    for task in list(cluster.oracle.model.acknowledged):
        await _check_retrievable(cluster, task)
    for cid, tag in list(cluster.oracle.model.deleted):
        for name in cluster.running_names():
            await _check_not_found(cluster, name, TaskQuery(cid, tag))


async def check_store(cluster: SimCluster, name: str) -> None:
    """Check that a node's pieces and complete tasks match what was imported.

    Pieces damaged by an injected disk fault are exempt.
    """
    disk = cluster.machines[name].disk
    with disk.suspend_faults():
        _check_pieces(cluster, name)
    check_references(cluster, name)
    for reference in await cluster.run_on_node(name, _list_complete_tasks):
        manifest = reference.signed.manifest
        task = TaskQuery(manifest.cid, manifest.tag, blob_id=reference.blob_id.hex())
        # The scenarios that produce conflict copies import without a tag.
        tag = "" if task.tag.startswith(CONFLICT_TAG_PREFIX) else task.tag
        contents = cluster.oracle.model.histories[task.cid, tag].collect_contents()
        if (expected := contents.get(manifest.digest)) is None:
            cluster.report_violation(f"{name} lists task {task.cid!r}, which was never imported")
            continue
        try:
            found = await cluster.run_on_node(name, partial(_read_content, task))
        except GossipcacheError as error:
            catalog = cluster.node(name).services.store.catalog
            if disk.is_intact and catalog.is_referenced(reference.blob_id, reference.task_id):
                cluster.report_violation(
                    f"{name} cannot read complete task {task.cid!r}: {error.message}"
                )
            continue
        if found != expected:
            cluster.report_violation(f"{name} stores corrupt data for {task.cid!r}")


def check_references(cluster: SimCluster, name: str) -> None:
    """Check that every reference has its blob, and that the quota is charged for every blob."""
    store, disk = cluster.node(name).services.store, cluster.machines[name].disk
    for task_id in store.catalog.list_task_ids():
        references = store.catalog.get_references(task_id)
        cid = references[0].signed.manifest.cid
        if not all(store.catalog.find_blob(item.blob_id) for item in references):
            cluster.report_violation(f"{name} has a reference of {cid!r} without its blob")
        # Writes of different epochs cannot be ordered until they have been replayed.
        # A reference without a version comes from a degraded read, which must supersede nothing.
        confirmed = [item for item in references if item.version and not item.is_provisional]
        epochs = [item.epoch for item in confirmed if item.is_current]
        if len(set(epochs)) < len(epochs):
            cluster.report_violation(f"{name} has several current references of {cid!r}")
    blobs = list(store.catalog.iter_blobs())
    segments = {item.file_number: item.charged_bytes for blob in blobs for item in blob.segments}
    charged_bytes = sum(blob.charged_bytes for blob in blobs) + sum(segments.values())
    if store.catalog.used_bytes != charged_bytes + store.catalog.borrowed.abandoned_bytes:
        cluster.report_violation(f"the quota of {name} does not match its blobs")
    for blob in blobs if disk.is_intact else ():
        with disk.suspend_faults():
            stat = store.files.stat(blob)
        if stat is None:
            cluster.report_violation(f"{name} has a blob without a file")
        elif (
            blob.is_complete and not blob.is_borrowed and blob.disk_bytes >= stat.size + BLOCK_BYTES
        ):
            cluster.report_violation(f"{name} charges its quota for space that is not used")


def list_orphan_files(cluster: SimCluster, name: str) -> list[int]:
    """Return the numbers of the content files that no blob accounts for."""
    store = cluster.node(name).services.store
    blobs = list(store.catalog.iter_blobs())
    used = {blob.location.file_number for blob in blobs}
    used |= {item.file_number for blob in blobs for item in blob.segments}
    with cluster.machines[name].disk.suspend_faults():
        return [number for number in store.files.list_numbers() if number not in used]


def _check_pieces(cluster: SimCluster, name: str) -> None:
    store, disk = cluster.node(name).services.store, cluster.machines[name].disk
    for blob in store.catalog.iter_blobs():
        expected = cluster.oracle.find_blob_content(blob.info)
        path = store.files.get_path(blob.location.file_number)
        stat = disk.stat(path)
        if expected is None or stat is None or blob.link not in (None, LinkStamp.from_stat(stat)):
            continue  # A missing or modified file is never served.
        if not all(map(store.segments.is_unmodified, blob.segments)):
            continue
        with closing(store.files.open(blob, "read")) as file:
            for index in blob.have:
                start, size = index * blob.info.piece_size, blob.info.piece_length(index)
                is_intact = file.read_at(start, size) == expected[start : start + size]
                if not (is_intact or has_injected_corruption(file, start, size)):
                    cluster.report_violation(f"{name} marks corrupt piece {index} as present")


def _check_conflict_copies(cluster: SimCluster) -> None:
    """Check that a name has no conflict copy if one epoch has confirmed all of its writes."""
    nodes = [cluster.node(name) for name in cluster.serving_names()]
    has_new_epoch = any(node.services.records.epoch_counter > 1 for node in nodes)
    if has_new_epoch or not all(_has_kept_data(cluster, name) for name in cluster.machines):
        return
    tasks = [task for node in nodes for task in node.services.store_lister.list_tasks()]
    for cid in sorted({task.name for task in tasks if task.tag.startswith(CONFLICT_TAG_PREFIX)}):
        mutations = cluster.oracle.model.histories[cid, ""].mutations
        if all(item.is_acknowledged and not item.is_provisional for item in mutations):
            cluster.report_violation(f"{cid!r} has a conflict copy, but every write had a quorum")


def _has_kept_data(cluster: SimCluster, name: str) -> bool:
    is_replaced = name in cluster.oracle.model.replaced_disks
    return cluster.machines[name].disk.is_intact and not is_replaced


async def _check_retrievable(cluster: SimCluster, task: TaskKey) -> None:
    cid, tag = task
    catalogs = {name: cluster.node(name).services.store.catalog for name in cluster.running_names()}
    current = [catalog.find_current(derive_task_id(cid, tag)) for catalog in catalogs.values()]
    manifests = [reference.signed for reference in current if reference is not None]
    if (record := cluster.find_newest_record(cid, tag)) and record.manifest:
        manifests.append(record.manifest)
    if not manifests:
        return
    newest = max(manifests, key=lambda signed: signed.manifest.generation)
    held = {
        name: catalog.get_blob(newest.blob_id)
        for name, catalog in catalogs.items()
        if catalog.is_referenced(newest.blob_id, newest.task_id)
    }
    # Pieces on a faulty disk may have been lost, so don't count them.
    intact = [blob for name, blob in held.items() if cluster.machines[name].disk.is_intact]
    if (
        not held
        or len({index for blob in intact for index in blob.have}) < newest.manifest.piece_count
    ):
        return  # Some pieces were lost along with their holders.
    name = min(catalogs, key=lambda name: name in held and held[name].is_complete)
    try:
        await cluster.export(name, cid, timeout_s=FINAL_EXPORT_TIMEOUT_S)
    except (GossipcacheError, NodeKilled) as error:
        cluster.report_violation(
            f"acknowledged task {cid!r} has all its pieces, "
            f"but export on {name} failed: {error_message(error)}"
        )


async def _check_not_found(cluster: SimCluster, name: str, task: TaskQuery) -> None:
    try:
        await cluster.stat(name, task.cid)
    except EntryNotFound:
        return
    cluster.report_violation(f"{name} still finds deleted task {task.cid!r}")


async def check_settled(cluster: SimCluster) -> None:
    """Check that, once faults and clients have stopped, every store comes to match the records."""
    with suppress(AssertionError):
        await cluster.wait_for(
            "stores match the records",
            lambda: not any(_find_unsettled(cluster)),
            SETTLE_TIMEOUT_S,
            1.0,
        )
    for problem in dict.fromkeys(_find_unsettled(cluster)):
        cluster.report_violation(f"long after the last fault, {problem}")


def _find_unsettled(cluster: SimCluster) -> Iterator[str]:
    oracle = cluster.oracle
    for name in cluster.running_names():
        store = cluster.node(name).services.store
        if store.garbage.has_garbage or list_orphan_files(cluster, name):
            yield f"{name} stores content that has no reference"
        for task_id in store.catalog.list_task_ids():
            for item in store.catalog.get_references(task_id):
                cid, tag = item.signed.manifest.cid, item.signed.manifest.tag
                record = cluster.find_newest_record(cid, tag)
                if item.is_pending or item.state == "unpublished":
                    yield f"{name} has a pending reference of {cid!r}"
                elif record is not None and record.manifest is None:
                    yield f"{name} has a reference of the deleted name {cid!r}"
                elif item.is_current and (
                    record is None or record.last_manifest.manifest.generation != item.generation
                ):
                    yield f"{name} considers a superseded version of {cid!r} current"
    for task in list(oracle.model.histories):
        if _has_lost_provisional_import(cluster, task):
            yield f"a provisional import of {task[0]!r} is lost"
    for task, history in oracle.model.histories.items() if oracle.is_linearizable else ():
        record = cluster.find_newest_record(*task)
        if (
            record is not None
            and record.manifest
            and record.last_manifest.manifest.generation < history.floor
        ):
            yield f"a superseded version of {task[0]!r} is current again"
        if task in oracle.model.acknowledged and not (record and record.manifest):
            yield f"the acknowledged name {task[0]!r} does not exist"


def _has_lost_provisional_import(cluster: SimCluster, task: TaskKey) -> bool:
    """Return whether an import is neither current, a conflict copy, replaced nor deleted."""
    model = cluster.oracle.model
    history = model.histories[task]
    imports = [item for item in history.mutations if item.is_provisional and item.content]
    if not imports:
        return False
    contents, record = history.collect_contents(), cluster.find_newest_record(*task)
    current = contents.get(record.manifest.manifest.digest) if record and record.manifest else None
    kept = [current]
    for name in cluster.running_names():
        for reference in cluster.node(name).services.store.catalog.iter_current():
            manifest = reference.signed.manifest
            if manifest.cid == task[0] and manifest.tag.startswith(CONFLICT_TAG_PREFIX):
                kept.append(contents.get(manifest.digest))
    for write in imports:
        if write.machine not in cluster.running_names():
            continue
        is_dropped = (write.machine, task) in model.local_deletions
        if is_dropped or not _has_kept_data(cluster, write.machine):
            continue
        if write.content not in kept and not history.may_be_replaced(write, current):
            return True
    return False


def check_no_duplicate_fetch(cluster: SimCluster, result: ExportResult, size: int) -> None:
    """Check that the fetched and resumed bytes of an export add up to exactly `size`."""
    fetched = sum(source.size_bytes for source in result.sources)
    if fetched + result.resumed_bytes != size:
        cluster.report_violation(
            f"export of {size} bytes fetched {fetched} and resumed {result.resumed_bytes}"
        )


def check_download_sources(
    cluster: SimCluster, result: ExportResult, allowed: Iterable[str]
) -> None:
    """Check that an export downloaded only from the `allowed` machines."""
    sources = {cluster.name_of(source.node) for source in result.sources}
    if not sources <= set(allowed):
        cluster.report_violation(
            f"downloaded from {sorted(sources)}, expected only {sorted(allowed)}"
        )


async def _list_complete_tasks(node: SimNode) -> list[Reference]:
    catalog = node.services.store.catalog
    return [
        item
        for item in node.services.store.catalog.list_unexpired(
            node.services.records.clock.confirmed_time()
        )
        if catalog.has_complete_blob(item.blob_id)
    ]


async def _read_content(task: TaskQuery, node: SimNode) -> bytes:
    async with node.open_reader(task, local=True) as reader:
        return b"".join([chunk async for chunk in reader.iter_chunks()])
