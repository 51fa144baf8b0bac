"""Freeze a holder; a reader must not wait for it if another has the file."""

import trio

from gossipcache.model.config import TransferConfig
from sim.faults.injection.injector import FaultInjector
from sim.faults.process import Pause
from sim.harness.scenario import ScenarioContext, scenario

READER, FROZEN, HEALTHY = "n0", "n1", "n2"
PHOTO_BYTES = 200_000
"""Content of this size is fetched in parts."""
UPLINK_BYTES_PER_S = 2_000_000
MAX_DELAY_S = 4.0
"""Much less than the timeout of a part."""


@scenario("holder-freezes-during-parts", nodes=3)
async def holder_freezes_during_parts(ctx: ScenarioContext) -> None:
    """Freeze the holder of photos that are being read, while another machine has copies."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes, transfer=TransferConfig())
    cids = [f"photo-{number}" for number in range(10)]
    for cid in cids:
        await cluster.import_content(FROZEN, cid, PHOTO_BYTES)
        await cluster.export(HEALTHY, cid)
    await trio.sleep(2.0)
    for name in (FROZEN, HEALTHY):
        cluster.fabric.hosts[cluster.machines[name].ip].up_bytes_per_s = UPLINK_BYTES_PER_S
    with trio.fail_after(MAX_DELAY_S):
        async with trio.open_nursery() as nursery:
            for cid in cids:
                nursery.start_soon(cluster.export, READER, cid)
            await trio.sleep(0.15)
            await FaultInjector(cluster).inject(Pause(node=FROZEN, for_s=15.0))
    await trio.sleep(15.0)
