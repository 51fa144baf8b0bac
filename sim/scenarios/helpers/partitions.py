"""Write to a cluster that has lost its quorum, and check the outcome once it has recovered."""

from contextlib import suppress
from functools import partial
from random import Random

import trio

from gossipcache.errors import Conflict, QuorumLost
from gossipcache.model.results import ImportResult
from sim.cluster.cluster import SimCluster

NAMES = ("model", "dataset", "counter")
FILE_BYTES = 500
REPLICA_COUNT = 3
RECOVERY_TIMEOUT_S = 90.0
ANNOUNCE_TIMEOUT_S = 15.0
"""A holder announces its copies to a restarted scheduler after its next heartbeat."""


async def write_on_side(
    cluster: SimCluster, rng: Random, side: list[str], base: ImportResult
) -> dict[str, list[str]]:
    """Write each name from some nodes, and return the digests that must survive, by name."""
    written: dict[str, list[str]] = {}
    for cid in NAMES:
        for machine in rng.sample(side, min(len(side), 2)):
            content = rng.randbytes(FILE_BYTES)
            write = partial(cluster.import_content, machine, cid, 0, content=content)
            if cid == "counter":
                with suppress(Conflict, QuorumLost):
                    written[cid] = [(await write(if_digest=base.digest)).digest]
                continue
            try:
                result = await write(replace=True)
            except QuorumLost:
                # Only a side without a replica may refuse, and only a name that is new to it.
                if cid in written or len(cluster.machines) - len(side) < REPLICA_COUNT:
                    raise
                result = await write()
            # It has knowingly replaced the write before it, which was made on the same side.
            written[cid] = [result.digest]
    return written


async def check_writes_survive(
    cluster: SimCluster, machine: str, writes: list[dict[str, list[str]]]
) -> None:
    """Check that each write is listed with a copy, under its name or as a conflict copy."""
    expected = {(cid, digest) for item in writes for cid in item for digest in item[cid]}
    deadline = trio.current_time() + ANNOUNCE_TIMEOUT_S
    while True:
        listing = await cluster.run_on_node(machine, lambda node: node.list_cluster_tasks())
        missing = expected - {(task.name, task.digest) for task in listing.entries if task.copies}
        if not missing or trio.current_time() >= deadline:
            break
        await trio.sleep(1.0)
    for cid, _ in sorted(missing):
        cluster.report_violation(f"an acknowledged write of {cid!r} was lost")


def find_unrecovered(cluster: SimCluster, machines: list[str]) -> str | None:
    """Return how the cluster of `machines` has yet to recover, or None if it has."""
    nodes = [cluster.node(name).services for name in machines]
    if len({node.record_server.ring for node in nodes if node.membership.me.is_scheduler}) != 1:
        return "there is not exactly one ring"
    if any(node.record_server.is_degraded or not node.record_server.is_stable for node in nodes):
        return "records are degraded or being transferred"
    if any(item.is_provisional for node in nodes for item in node.store.catalog.iter_current()):
        return "a write is still provisional"
    for index in (node.store.catalog for node in nodes):
        if any(
            item.is_pending for key in index.list_task_ids() for item in index.get_references(key)
        ):
            return "the outcome of a write is still unknown"
    return None


async def expect_recovered(cluster: SimCluster) -> None:
    """Wait until the running nodes have recovered, or report a violation."""
    await cluster.expect_eventually(
        "the cluster has recovered",
        lambda: find_unrecovered(cluster, cluster.running_names()) is None,
        RECOVERY_TIMEOUT_S,
    )


def check_recovered(cluster: SimCluster, machines: list[str], *, may_change_epoch: bool) -> None:
    if problem := find_unrecovered(cluster, machines):
        cluster.report_violation(f"the cluster has not recovered: {problem}")
    counters = [cluster.node(name).services.records.epoch_counter for name in machines]
    if not may_change_epoch and max(counters) > 1:
        cluster.report_violation("the epoch changed although no member was forgotten")
