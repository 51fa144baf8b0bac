"""Write the content that a name already has, while another machine's change awaits its replay."""

from __future__ import annotations

import trio

from gossipcache.errors import EntryNotFound
from sim.cluster.cluster import SimCluster
from sim.harness.scenario import ScenarioContext, scenario

COMMANDS = ("import", "replace", "cp")
CHANGES = ("deleted", "replaced")
CONTENT = b"current"
SETTLE_S = 40.0
MAX_ABSENCE_S = 120.0


@scenario("repeated-write", nodes=3)
async def repeated_write(ctx: ScenarioContext) -> None:
    """Repeat writes that an absent machine has deleted or replaced; the repeats must stay."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    cluster.oracle.is_linearizable = False
    absent, *others = rng.sample(cluster.running_names(), ctx.nodes)
    cases = {f"{command}-{change}": (command, change) for command in COMMANDS for change in CHANGES}
    for cid in ("source", *cases):
        await cluster.import_content(absent, cid, 0, content=CONTENT, copies=ctx.nodes)

    for name in others:
        await cluster.kill(name)
    for cid, (_, change) in cases.items():
        if change == "deleted":
            await cluster.delete(absent, cid)
        else:
            await cluster.import_content(absent, cid, 0, content=b"offline", replace=True)
    await cluster.kill(absent)

    await cluster.start_all(others)
    await trio.sleep(rng.uniform(0.0, MAX_ABSENCE_S))
    for cid, (command, _) in cases.items():
        await _repeat(cluster, rng.choice(others), cid, command)

    await cluster.start(absent)
    await trio.sleep(SETTLE_S)
    expected = await cluster.stat(absent, "source")
    for cid in cases:
        try:
            found = await cluster.stat(absent, cid)
        except EntryNotFound:
            cluster.report_violation(f"{cid} was removed by a deletion that had not seen it")
            continue
        if found.digest != expected.digest:
            cluster.report_violation(f"{cid} was displaced by a write that had not seen it")


async def _repeat(cluster: SimCluster, name: str, cid: str, command: str) -> None:
    if command == "cp":
        result = await cluster.copy(name, "source", cid)
    else:
        is_replace = command == "replace"
        result = await cluster.import_content(name, cid, 0, content=CONTENT, replace=is_replace)
    if not result.already_present:
        cluster.report_violation(f"{cid} was not reported as up to date")
