"""Clients on all nodes change and read records, while schedulers die, pause, come and go."""

from __future__ import annotations

import random
from contextlib import suppress
from functools import partial

import trio

from gossipcache.dht.records.mutations import TaskRecord
from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import derive_task_id
from gossipcache.protocol.manifest import Manifest, SignedManifest, sign_manifest
from sim.cluster.client import SimNode
from sim.cluster.cluster import SimCluster
from sim.cluster.machine import NodeKilled
from sim.faults import AnyFault, Kill, Loss, Partition, Pause, PowerLoss, Restart
from sim.harness.linearizability import HistoryEntry, check_linearizable
from sim.harness.scenario import ScenarioContext, scenario

CIDS = ("first", "second")
LASTS_S = 40.0
SHORT_S = 2.5
"""Shorter than the time after which schedulers go on without a majority."""
TIMEOUT_S = 8.0


@scenario("record-histories", nodes=5)
async def record_histories(stage: ScenarioContext) -> None:
    """Clients change and read records while schedulers die and return: nobody goes back in time."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    history: list[HistoryEntry] = []
    async with trio.open_nursery() as nursery:
        for number, name in enumerate(world.machines):
            rng = world.streams.get(f"client/{name}")
            nursery.start_soon(_use, world, name, rng, number % 2 == 0, history)
        await _trouble(stage, world.streams.get("scenario"))
        nursery.cancel_scope.cancel()
    world.metrics["answers"] = len(history)
    for cid in CIDS:
        key = derive_task_id(cid, "")
        if failure := check_linearizable([one for one in history if one.key == key]):
            world.report_violation(f"{cid!r}: {failure}")


async def _trouble(stage: ScenarioContext, rng: random.Random) -> None:
    """One fault after the other, each of one machine."""
    world = stage.cluster
    end = world.clock.now + LASTS_S
    while world.clock.now < end:
        await trio.sleep(rng.uniform(1.0, 4.0))
        name = rng.choice(sorted(world.running_names()))
        fault: AnyFault = rng.choice(
            (
                Kill(node=name),
                PowerLoss(node=name),
                Partition(island=(name,), for_s=SHORT_S),
                Pause(node=name, for_s=SHORT_S),
                Loss(probability=0.1, for_s=SHORT_S),
            )
        )
        await stage.faults.inject(fault)
        await trio.sleep(rng.choice((0.5, 10.0)))
        if isinstance(fault, Kill | PowerLoss):
            await stage.faults.inject(Restart(node=name))
            await world.wait_converged(stage.nodes, 30.0)


async def _use(
    world: SimCluster, name: str, rng: random.Random, writes: bool, history: list[HistoryEntry]
) -> None:
    """One client on the node `name`."""
    while True:
        await trio.sleep(rng.uniform(0.0, 1.0))
        cid, begin = rng.choice(CIDS), world.clock.now
        content = rng.randbytes(8).hex()
        with suppress(GossipcacheError, NodeKilled, KeyError, AssertionError):
            if writes:
                await world.run_on(name, partial(_write, cid=cid, content=content))
            end = world.clock.now
            record = await world.run_on(name, partial(_read, cid=cid))
            if not writes:
                end = world.clock.now
            seen = _seen(record, f"blake3:{content:0>64}" if writes else None)
            if seen is not None:
                version, digest, before = seen
                key = derive_task_id(cid, "")
                history.append(HistoryEntry(begin, end, writes, name, key, version, digest, before))


def _seen(record: TaskRecord | None, mine: str | None) -> tuple[int, bytes, bytes] | None:
    """The version, the write and the write before. None if the history is too short to tell."""
    if record is None:
        return (0, b"", b"") if mine is None else None
    digests = [one.digest for one in record.history]
    if mine is not None and mine not in digests:
        return None
    at = len(digests) - 1 if mine is None else digests.index(mine)
    before = digests[at - 1] if at else ""
    return record.history[at].version, digests[at].encode(), before.encode()


async def _read(node: SimNode, cid: str) -> TaskRecord | None:
    return await node.services.records.read(derive_task_id(cid, ""), timeout_s=TIMEOUT_S)


async def _write(node: SimNode, cid: str, content: str) -> None:
    services = node.services

    def sign(version: int) -> SignedManifest:
        manifest = Manifest(
            cluster_id=services.cluster.cluster_id,
            task_id=derive_task_id(cid, ""),
            cid=cid,
            tag="",
            generation=version,
            kind="file",
            size=1,
            listing_size=0,
            piece_size=1,
            root=bytes(32),
            digest=f"blake3:{content:0>64}",
            created_at=0,
        )
        return sign_manifest(manifest, services.identity)

    before = await _read(node, cid)
    seen = 0 if before is None else before.version
    first = sign(services.records.next_version(seen))
    await services.records.publish(
        first, sign, condition="any", seen_version=seen, timeout_s=TIMEOUT_S
    )
