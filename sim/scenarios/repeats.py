"""Write the content that a name already has, while another machine's change awaits its replay."""

import trio

from gossipcache.errors import EntryNotFound
from sim.cluster.cluster import SimCluster
from sim.harness.scenario import ScenarioContext, scenario

COMMANDS = ("import", "replace", "cp")
CHANGES = ("deleted", "replaced")
LATER_CHANGES = (*CHANGES, "recreated")
CONTENT = b"current"
SETTLE_S = 40.0
MAX_ABSENCE_S = 120.0


@scenario("repeated-write", nodes=3)
async def repeated_write(ctx: ScenarioContext) -> None:
    """Repeat writes that an absent machine changes; only a later replace may take the name."""
    cluster, rng = ctx.cluster, ctx.cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    cluster.oracle.is_linearizable = False
    absent, *others = rng.sample(cluster.running_names(), ctx.nodes)
    await _repeat_after_changes(cluster, absent, others)
    await _repeat_before_changes(cluster, "confirmed", others, [absent])
    await _repeat_before_changes(cluster, "provisional", [absent], others)


async def _repeat_after_changes(cluster: SimCluster, absent: str, others: list[str]) -> None:
    rng = cluster.streams.get("scenario")
    cases = {f"{command}-{change}": (command, change) for command in COMMANDS for change in CHANGES}
    for cid in ("source", *cases):
        await cluster.import_content(absent, cid, 0, content=CONTENT, copies=len(others) + 1)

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


async def _repeat_before_changes(
    cluster: SimCluster, prefix: str, repeaters: list[str], changers: list[str]
) -> None:
    """Run the two groups in turn. The writes of the one with a quorum reach the record first."""
    rng = cluster.streams.get("scenario")
    changer, copies = rng.choice(changers), len(repeaters) + len(changers)
    cases = {
        f"{prefix}-{command}-{change}": (command, change)
        for command in COMMANDS
        for change in LATER_CHANGES
    }
    for cid in cases:
        await cluster.import_content(rng.choice(repeaters), cid, 0, content=CONTENT, copies=copies)

    for name in changers:
        await cluster.kill(name)
    for cid, (command, _) in cases.items():
        for _ in range(rng.randint(1, 3)):
            await _repeat(cluster, rng.choice(repeaters), cid, command)
    for name in repeaters:
        await cluster.kill(name)

    await cluster.start_all(changers)
    await trio.sleep(rng.uniform(SETTLE_S, MAX_ABSENCE_S))
    repeated = (await cluster.stat(changer, "source")).digest
    expected = dict.fromkeys(cases, repeated)
    for cid, (_, change) in cases.items():
        if change != "replaced":
            await cluster.delete(changer, cid)
        if change != "deleted":
            result = await cluster.import_content(
                changer, cid, 0, content=b"later", replace=change == "replaced"
            )
            expected[cid] = result.digest

    await cluster.start_all(repeaters)
    await trio.sleep(SETTLE_S)
    listing = await cluster.run_on_node(changer, lambda node: node.list_cluster_tasks(prefix))
    for cid, digest in expected.items():
        digests = {entry.tag: entry.digest for entry in listing.entries if entry.name == cid}
        if digests.get("") != digest:
            cluster.report_violation(f"{cid} does not have the content that was written last")
        if repeated not in digests.values():
            cluster.report_violation(f"the repeat of {cid} is neither current nor a conflict copy")


async def _repeat(cluster: SimCluster, name: str, cid: str, command: str) -> None:
    if command == "cp":
        result = await cluster.copy(name, "source", cid)
    else:
        is_replace = command == "replace"
        result = await cluster.import_content(name, cid, 0, content=CONTENT, replace=is_replace)
    if not result.already_present:
        cluster.report_violation(f"{cid} was not reported as up to date")
