"""Invariants checked at the end of every run, and optional checks on export results.

See `monitor` and `oracle` for the invariants that are checked continuously.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from gossipcache.errors import GossipcacheError, TaskNotFound
from gossipcache.model.ids import derive_task_id
from gossipcache.model.results import ExportResult
from gossipcache.requests import TaskQuery
from gossipcache.transfer.store.index import LinkStamp
from sim.cluster.client import SimNode
from sim.cluster.cluster import SimCluster
from sim.cluster.error_log import error_message
from sim.cluster.invariants.oracle import TaskKey
from sim.cluster.machine import NodeKilled

FINAL_EXPORT_TIMEOUT_S = 60.0


async def check_final_state(cluster: SimCluster) -> None:
    """Check integrity, durability and deletion at the end of a run.

    Complete tasks must match what was imported, acknowledged tasks must be retrievable as long as
    all their pieces survive, and deleted tasks must not be found on any node.
    """
    for name in cluster.running_names():
        await check_store(cluster, name)
    for task in list(cluster.oracle.model.acknowledged):
        await _check_retrievable(cluster, task)
    for cid, tag in cluster.oracle.model.deleted:
        for name in cluster.running_names():
            await _check_not_found(cluster, name, TaskQuery(cid, tag))


async def check_store(cluster: SimCluster, name: str) -> None:
    """Check that a node's pieces and complete tasks match what was imported.

    Pieces damaged by an injected disk fault are exempt.
    """
    disk = cluster.machines[name].disk
    with disk.suspend_faults():
        _check_pieces(cluster, name)
    for task in await cluster.run_on_node(name, _list_complete_tasks):
        expected = cluster.expected_contents.get((task.cid, task.tag))
        if expected is None:
            cluster.report_violation(f"{name} lists task {task.cid!r}, which was never imported")
            continue
        try:
            found = await cluster.run_on_node(name, partial(_read_content, task))
        except GossipcacheError as error:
            if disk.is_intact:
                cluster.report_violation(
                    f"{name} cannot read complete task {task.cid!r}: {error.message}"
                )
            continue
        if found != expected:
            cluster.report_violation(f"{name} stores corrupt data for {task.cid!r}")


def _check_pieces(cluster: SimCluster, name: str) -> None:
    store, disk = cluster.node(name).services.store, cluster.machines[name].disk
    for stored in store.tasks(unpublished=True):
        manifest = stored.signed.manifest
        expected = cluster.oracle.model.stored.get(manifest.task_id.hex())
        path = store.data_path(stored.task_id)
        stat = disk.stat(path)
        if stat is None or (stored.linked is not None and LinkStamp.of(stat) != stored.linked):
            continue  # A missing or modified file is never served.
        file = disk.open(path, "read")
        for index in stored.have if expected is not None else ():
            start, size = index * manifest.piece_size, manifest.piece_length(index)
            expected_piece = expected[start : start + size] if expected is not None else b""
            offset = stored.start + start
            if file.read_at(offset, size) != expected_piece and not file.is_corrupt(offset, size):
                cluster.report_violation(
                    f"{name} marks corrupt piece {index} of {manifest.cid!r} as present"
                )
        file.close()


async def _check_retrievable(cluster: SimCluster, task: TaskKey) -> None:
    cid, tag = task
    task_id = derive_task_id(cid, tag)
    held = [
        (name, cluster.node(name).services.store.find(task_id)) for name in cluster.running_names()
    ]
    # Pieces on a faulty disk may have been lost, so don't count them.
    on_intact_disks = [stored for name, stored in held if cluster.machines[name].disk.is_intact]
    available = {index for stored in on_intact_disks if stored is not None for index in stored.have}
    counts = {stored.have.total for _, stored in held if stored is not None}
    if not counts or len(available) < max(counts):
        return  # Some pieces were lost along with their holders.
    lacking = [name for name, stored in held if stored is None or not stored.complete]
    name = lacking[0] if lacking else held[0][0]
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
    except TaskNotFound:
        return
    cluster.report_violation(f"{name} still finds deleted task {task.cid!r}")


def check_no_duplicate_fetch(cluster: SimCluster, result: ExportResult, size: int) -> None:
    """Check that the fetched and resumed bytes of an export add up to exactly `size`."""
    fetched = sum(result.bytes_by_source.values())
    if fetched + result.resumed_bytes != size:
        cluster.report_violation(
            f"export of {size} bytes fetched {fetched} and resumed {result.resumed_bytes}"
        )


def check_download_sources(
    cluster: SimCluster, result: ExportResult, allowed: Iterable[str]
) -> None:
    """Check that an export downloaded only from the `allowed` machines."""
    sources = {cluster.name_of(node) for node in result.bytes_by_source}
    if not sources <= set(allowed):
        cluster.report_violation(
            f"downloaded from {sorted(sources)}, expected only {sorted(allowed)}"
        )


async def _list_complete_tasks(node: SimNode) -> list[TaskQuery]:
    return [TaskQuery(task.cid, task.tag) for task in node.list_tasks() if task.complete]


async def _read_content(task: TaskQuery, node: SimNode) -> bytes:
    async with node.open_reader(task, local=True) as reader:
        return b"".join([chunk async for chunk in reader.iter_chunks()])
