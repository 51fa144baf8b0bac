"""Content that is not one file on the importer's disk: folders and streams."""

from __future__ import annotations

from contextlib import suppress

import trio

from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.invariants import final_checks
from sim.cluster.invariants.oracle import Tree
from sim.cluster.machine import NodeKilled
from sim.faults import Kill, Restart
from sim.harness.scenario import ScenarioContext, scenario

CID = "site"
STREAM_SIZE = 60 * PIECE_BYTES + 11
CHUNK_BYTES = 100_000


@scenario("tree", nodes=6)
async def tree(stage: ScenarioContext) -> None:
    """A folder is imported, the owner of its task dies, and it is exported as it was."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    owner, replicas, (away, *_) = await world.locate_record("n0", CID)
    imported = await world.import_tree(away, CID, _folder(world))
    await stage.faults.inject(Kill(node=owner))
    result = await world.export(replicas[0], CID)
    final_checks.check_no_duplicate_fetch(world, result, imported.size)


@scenario("stream-import")
async def stream_import(stage: ScenarioContext) -> None:
    """A node dies while a stream comes in: no half task is shown, and a second try succeeds."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    moment_s = world.streams.get("scenario").uniform(0.0, 0.45)

    async def import_and_die() -> None:
        with suppress(NodeKilled):
            await _import(world)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(import_and_die)
        await trio.sleep(moment_s)
        await stage.faults.inject(Kill(node="n1"))
    await stage.faults.inject(Restart(node="n1"))
    await world.wait_converged(stage.nodes)
    await final_checks.check_store(world, "n1")
    if any(not task.complete for task in world.node("n1").list_tasks()):
        world.report_violation("n1 shows half a task")
    await _import(world)
    final_checks.check_no_duplicate_fetch(world, await world.export("n2", CID), STREAM_SIZE)


async def _import(world: SimCluster) -> None:
    await world.import_stream("n1", CID, STREAM_SIZE, chunk_bytes=CHUNK_BYTES, interval_s=0.01)


def _folder(world: SimCluster) -> Tree:
    rng = world.streams.get("scenario")
    small: Tree = {f"pages/{n:03}.html": rng.randbytes(rng.randrange(2000)) for n in range(100)}
    return {
        "README": b"",
        "a name with spaces/Ünïcode.txt": "größer".encode(),
        "bin/run.sh": b"#!/bin/sh\n",
        "empty": None,
        "latest": "pages/001.html",
        "bin/up": "../README",
        "video": rng.randbytes(20 * PIECE_BYTES + 1),
        **small,
    }
