"""Queue many children at a parent with one upload slot and a slow link."""

import trio

from gossipcache.model.config import TransferConfig
from sim.harness.scenario import ScenarioContext, scenario
from sim.network.fabric import LinkProfile
from sim.scenarios.broadcast import LINK_BYTES_PER_S, SCHEDULER_COUNT, SEED_NODE, WARMUP_S

PIECE_BYTES = 2**16
PIECE_WEIGHT = 64
"""Scale factor that makes one piece take as long to send as 4 MiB."""
GIGABIT_LINK = LinkProfile(host_bytes_per_s=LINK_BYTES_PER_S, piece_weight=PIECE_WEIGHT)
ONE_SLOT_CONFIG = TransferConfig(leaf_size_bytes=PIECE_BYTES, max_uploads=1)
SLOW_BYTES_PER_S = 1e6
"""The seed's upload rate, which amounts to 4.2 s per piece."""
PIECE_COUNT = 8
PIECES_PER_DISTINCT_FILE = 2
DISTINCT_FILES_TIMEOUT_FACTOR = 1.1
"""The export timeout, as a multiple of the time that the seed needs to send every file once."""
SHARED_FILE_TIMEOUT_FACTOR = 2.0
"""A shared file gets more time, because starved children may request duplicates from the seed."""
MAX_WASTED_PERCENT = 3.0
"""Allows for pieces that are already partly sent when a child cancels its request."""


@scenario("broadcast-one-slot", nodes=60, light=True, profile=GIGABIT_LINK)
async def broadcast_one_upload_slot(ctx: ScenarioContext) -> None:
    """Broadcast from a slow seed with one upload slot; children must not drop a busy parent."""
    await _export_from_slow_seed(ctx, ["file"], PIECE_COUNT, SHARED_FILE_TIMEOUT_FACTOR)


@scenario("tasks-one-slot", nodes=40, light=True, profile=GIGABIT_LINK)
async def distinct_files_one_upload_slot(ctx: ScenarioContext) -> None:
    """Fetch a different file on each node from one slow holder; no export may fail.

    The children cannot help each other, so each stays queued for much longer than the timeout for a
    silent parent.
    """
    cids = [f"file {number}" for number in range(1, ctx.nodes)]
    await _export_from_slow_seed(ctx, cids, PIECES_PER_DISTINCT_FILE, DISTINCT_FILES_TIMEOUT_FACTOR)


async def _export_from_slow_seed(
    ctx: ScenarioContext, cids: list[str], pieces: int, slack: float
) -> None:
    """Import `cids` on the seed, then export them on the children in round-robin order."""
    cluster, size = ctx.cluster, pieces * PIECE_BYTES
    schedulers = min(SCHEDULER_COUNT, ctx.nodes)
    await cluster.add_converged_nodes(ctx.nodes, schedulers=schedulers, transfer=ONE_SLOT_CONFIG)
    await trio.sleep(WARMUP_S)
    for cid in cids:
        await cluster.import_content(SEED_NODE, cid, size)
    await trio.sleep(WARMUP_S)
    cluster.fabric.hosts[cluster.machines[SEED_NODE].ip].up_bytes_per_s = SLOW_BYTES_PER_S
    started, bound_s = cluster.clock.now, len(cids) * size * PIECE_WEIGHT / SLOW_BYTES_PER_S
    children = [name for name in cluster.machines if name != SEED_NODE]

    async def fetch(number: int, name: str) -> None:
        await cluster.export(name, cids[number % len(cids)], timeout_s=slack * bound_s)

    async with trio.open_nursery() as nursery:
        for number, name in enumerate(children):
            nursery.start_soon(fetch, number, name)
    if dropped := cluster.sum_metric("parents_dropped"):
        cluster.report_violation(f"{dropped:.0f} parents were dropped")
    arrived = cluster.count_arrived_piece_bytes(cluster.running_names())
    wasted = 100 * (arrived / (len(children) * size) - 1)
    if wasted > MAX_WASTED_PERCENT:
        cluster.report_violation(f"{wasted:.2f}% of the data was fetched twice")
    sent = cluster.node(SEED_NODE).metrics.value("piece_sent_bytes")
    cluster.metrics |= {
        "last s": round(cluster.clock.now - started, 3),
        "ratio": round((cluster.clock.now - started) / bound_s, 3),
        "copies sent by the seed": round(sent / size, 3),
        "wasted %": round(wasted, 3),
    }
