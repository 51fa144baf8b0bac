"""Very many wait for one parent that sends one piece at a time, over a slow link."""

from __future__ import annotations

import trio

from gossipcache.model.config import TransferConfig
from sim.harness.scenario import ScenarioContext, scenario
from sim.network.fabric import LinkProfile
from sim.scenarios.broadcast import RATE_BYTES_S, SCHEDULERS, SEED, SETTLE_S

PIECE_BYTES = 2**16
WEIGHT = 64
"""A piece takes as long as 4 MiB."""
GIGABIT = LinkProfile(host_bytes_per_s=RATE_BYTES_S, piece_weight=WEIGHT)
ONE_SLOT = TransferConfig(piece_size_bytes=PIECE_BYTES, max_uploads=1)
SLOW_BYTES_S = 1e6
"""What the seed sends: 4.2 s a piece."""
PIECES = 8
OWN_PIECES = 2
FILES_SLACK = 1.1
"""How many times as long as the seed's link needs it may take."""
FILE_SLACK = 2.0
"""The same where children that go short ask the seed for a piece that it has sent to another."""
MAX_WASTED_PERCENT = 3.0
"""Half of a piece may be on its way when the child takes its request back."""


@scenario("broadcast-one-slot", nodes=60, light=True, profile=GIGABIT)
async def broadcast_one_slot(stage: ScenarioContext) -> None:
    """All fetch one file from a seed with a single upload slot and a slow link: everybody gets it,
    and no parent is given up because it is busy."""
    await _wait_in_line(stage, ["file"], PIECES, FILE_SLACK)


@scenario("tasks-one-slot", nodes=40, light=True, profile=GIGABIT)
async def tasks_one_slot(stage: ScenarioContext) -> None:
    """Each fetches a file of its own from one holder of all, so that nobody helps another: each
    waits in line, many times as long as a parent may be silent, and nobody fails."""
    cids = [f"file {number}" for number in range(1, stage.nodes)]
    await _wait_in_line(stage, cids, OWN_PIECES, FILES_SLACK)


async def _wait_in_line(stage: ScenarioContext, cids: list[str], pieces: int, slack: float) -> None:
    """The seed holds all of `cids`, and each child fetches the one whose turn it is."""
    world, size = stage.cluster, pieces * PIECE_BYTES
    schedulers = min(SCHEDULERS, stage.nodes)
    await world.add_converged_nodes(stage.nodes, schedulers=schedulers, transfer=ONE_SLOT)
    await trio.sleep(SETTLE_S)
    for cid in cids:
        await world.import_content(SEED, cid, size)
    await trio.sleep(SETTLE_S)
    world.fabric.hosts[world.machines[SEED].ip].up_bytes_per_s = SLOW_BYTES_S
    began, bound_s = world.clock.now, len(cids) * size * WEIGHT / SLOW_BYTES_S
    children = [name for name in world.machines if name != SEED]

    async def fetch(number: int, name: str) -> None:
        await world.export(name, cids[number % len(cids)], timeout_s=slack * bound_s)

    async with trio.open_nursery() as nursery:
        for number, name in enumerate(children):
            nursery.start_soon(fetch, number, name)
    if dropped := world.sum_metric("parents_dropped"):
        world.report_violation(f"{dropped:.0f} parents were given up")
    arrived = world.sum_metric("piece_arrived_bytes")
    wasted = 100 * (arrived / (len(children) * size) - 1)
    if wasted > MAX_WASTED_PERCENT:
        world.report_violation(f"{wasted:.2f} % of all came in twice")
    sent = world.node(SEED).metrics.value("piece_sent_bytes")
    world.metrics |= {
        "last s": round(world.clock.now - began, 3),
        "ratio": round((world.clock.now - began) / bound_s, 3),
        "copies sent by the seed": round(sent / size, 3),
        "wasted %": round(wasted, 3),
    }
