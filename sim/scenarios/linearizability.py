"""Check that record reads and writes are linearizable under faults."""

import random
from contextlib import suppress
from functools import partial

import trio

from gossipcache.dht.records.client import ManifestWrite
from gossipcache.dht.records.task_record import NO_RECORD, TaskRecord
from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import derive_task_id
from gossipcache.protocol.manifest import Manifest, SignedManifest, sign_manifest
from gossipcache.protocol.messages.records import (
    Unconditional,
)
from sim.cluster.client import SimNode
from sim.cluster.cluster import SimCluster
from sim.cluster.machine import NodeKilled
from sim.faults import AnyFault, Kill, Loss, Partition, Pause, PowerLoss, Restart
from sim.harness.linearizability import HistoryEntry, find_linearizability_violation
from sim.harness.scenario import ScenarioContext, scenario

CIDS = ("first", "second")
RUN_DURATION_S = 40.0
FAULT_DURATION_S = 2.5
"""Shorter than the timeout after which schedulers proceed without a majority."""
OPERATION_TIMEOUT_S = 8.0


@scenario("record-histories", nodes=5)
async def record_histories(ctx: ScenarioContext) -> None:
    """Read and write records while schedulers fail; the history must be linearizable."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    history: list[HistoryEntry] = []
    async with trio.open_nursery() as nursery:
        for number, name in enumerate(cluster.machines):
            rng = cluster.streams.get(f"client/{name}")
            nursery.start_soon(_run_client, cluster, name, rng, number % 2 == 0, history)
        await _inject_random_faults(ctx, cluster.streams.get("scenario"))
        nursery.cancel_scope.cancel()
    cluster.metrics["operations"] = len(history)
    for cid in CIDS:
        key = derive_task_id(cid, "")
        if failure := find_linearizability_violation(
            [entry for entry in history if entry.key == key]
        ):
            cluster.report_violation(f"{cid!r}: {failure}")


async def _inject_random_faults(ctx: ScenarioContext, rng: random.Random) -> None:
    """Inject random faults one at a time for `RUN_DURATION_S` seconds."""
    cluster = ctx.cluster
    end = cluster.clock.now + RUN_DURATION_S
    while cluster.clock.now < end:
        await trio.sleep(rng.uniform(1.0, 4.0))
        name = rng.choice(sorted(cluster.running_names()))
        fault: AnyFault = rng.choice(
            (
                Kill(node=name),
                PowerLoss(node=name),
                Partition(island=(name,), for_s=FAULT_DURATION_S),
                Pause(node=name, for_s=FAULT_DURATION_S),
                Loss(probability=0.1, for_s=FAULT_DURATION_S),
            )
        )
        await ctx.faults.inject(fault)
        await trio.sleep(rng.choice((0.5, 10.0)))
        if isinstance(fault, Kill | PowerLoss):
            await ctx.faults.inject(Restart(node=name))
            await cluster.wait_converged(ctx.nodes, 30.0)


async def _run_client(
    cluster: SimCluster, name: str, rng: random.Random, writes: bool, history: list[HistoryEntry]
) -> None:
    """Read or write records on one node until cancelled, appending to `history`."""
    while True:
        await trio.sleep(rng.uniform(0.0, 1.0))
        cid, begin = rng.choice(CIDS), cluster.clock.now
        content = rng.randbytes(8).hex()
        with suppress(GossipcacheError, NodeKilled, KeyError, AssertionError):
            if writes:
                await cluster.run_on_node(name, partial(_write_record, cid=cid, content=content))
            end = cluster.clock.now
            record = await cluster.run_on_node(name, partial(_read_record, cid=cid))
            if not writes:
                end = cluster.clock.now
            seen = _find_history_entry(record, f"blake3:{content:0>64}" if writes else None)
            if seen is not None:
                version, digest, before = seen
                key = derive_task_id(cid, "")
                history.append(HistoryEntry(begin, end, writes, name, key, version, digest, before))


def _find_history_entry(
    record: TaskRecord | None, own_digest: str | None
) -> tuple[int, bytes, bytes] | None:
    """Return (version, digest, previous digest) for one write in the record's history.

    Looks up the write with `own_digest`, or the latest write if that is None. Returns None if the
    history does not contain it.
    """
    if record is None:
        return (0, b"", b"") if own_digest is None else None
    digests = [entry.digest for entry in record.history]
    if own_digest is not None and own_digest not in digests:
        return None
    at = len(digests) - 1 if own_digest is None else digests.index(own_digest)
    before = digests[at - 1] if at else ""
    return record.history[at].version, digests[at].encode(), before.encode()


async def _read_record(node: SimNode, cid: str) -> TaskRecord | None:
    read = await node.services.records.read(derive_task_id(cid, ""), timeout_s=OPERATION_TIMEOUT_S)
    return read.record


async def _write_record(node: SimNode, cid: str, content: str) -> None:
    services = node.services

    def sign(record: TaskRecord, version: int) -> SignedManifest:
        manifest = Manifest(
            cluster_id=services.cluster.cluster_id,
            task_id=derive_task_id(cid, ""),
            cid=cid,
            tag="",
            generation=version,
            kind="file",
            size=1,
            listing_size=0,
            leaf_size=1,
            root=bytes(32),
            digest=f"blake3:{content:0>64}",
            created_at=0,
            context=record.known_writes,
        )
        return sign_manifest(manifest, services.identity)

    before = await _read_record(node, cid) or NO_RECORD
    first = sign(before, services.records.next_version(before.version))
    write = ManifestWrite(first, sign, Unconditional(), before.version)
    (outcome,) = await services.records.publish([write], OPERATION_TIMEOUT_S)
    if isinstance(outcome, GossipcacheError):
        raise outcome
