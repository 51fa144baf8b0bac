"""Choose among several links to a holder."""

import trio

from gossipcache.system.env import Interface
from sim.cluster.cluster import PIECE_BYTES
from sim.harness.scenario import ScenarioContext, scenario
from sim.network.host import SimHost

FILE_BYTES = 8 * PIECE_BYTES + 7
CABLE_IP, DEAD_IP = "192.168.100.1", "192.168.200.1"


@scenario("fastest-link", nodes=2)
async def fastest_link(ctx: ScenarioContext) -> None:
    """Give a holder two faster links, of which one drops packets; exports must take the other.

    The simulated links differ only in their nominal speed.
    """
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    hosts = cluster.fabric.hosts
    holder, reader = (hosts[cluster.machines[name].ip] for name in ("n0", "n1"))
    assert isinstance(holder, SimHost)
    assert isinstance(reader, SimHost)
    hosts[CABLE_IP] = holder
    holder.alternate_ips = (CABLE_IP, DEAD_IP)
    reader.routes = {CABLE_IP: Interface("cable", 10_000), DEAD_IP: Interface("dead", 100_000)}
    await trio.sleep(10.0)  # Let the holder announce its new addresses.
    elapsed_s = []
    for cid in ("first", "second"):
        await cluster.import_content("n0", cid, FILE_BYTES)
        started_at = trio.current_time()
        result = await cluster.export("n1", cid)
        elapsed_s.append(trio.current_time() - started_at)
        interfaces = [source.interface for source in result.sources]
        if interfaces != ["cable"]:
            cluster.report_violation(f"the {cid} export used {interfaces}")
    saved_s = cluster.metrics["cost of the dead link s"] = elapsed_s[0] - elapsed_s[1]
    if not 0.1 < saved_s < 0.5:
        cluster.report_violation(f"only the first export should wait, briefly: {elapsed_s}")
