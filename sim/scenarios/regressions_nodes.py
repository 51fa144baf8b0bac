"""Failures that other systems met in the field, on whole nodes: keys, clusters, and members that
live but do not work.

Each scenario is named after the system and its issue; `docs/how-to/simulator.md` lists them all.
"""

from __future__ import annotations

from collections.abc import Iterable

import trio

from gossipcache.model.ids import Address
from sim.cluster.cluster import PIECE_BYTES, PORT, SimCluster
from sim.cluster.invariants import final_checks
from sim.cluster.security import SimAuthority
from sim.faults import Kill, Pause, PowerLoss, StreamsBlocked
from sim.harness.scenario import ScenarioContext, scenario
from sim.scenarios.helpers.member_views import state_on

CID = "weights.bin"
SIZE = 5 * PIECE_BYTES + 1
PROMPT_S = 2.5
"""What a call may take though a member that it needs first does not answer."""
SETTLED_S = 20.0
"""By then the replicas of a new cluster have compared what they hold; before, a write waits until
a replica that hangs is missed."""


@scenario("serf-115-same-name", nodes=4)
async def same_name(stage: ScenarioContext) -> None:
    """A second machine has the name of another: both are members, and both work.

    In Serf (115) and Consul (7396, 4879) two nodes with one name fought for it, and queries went
    to the wrong one. Here a member is known by its key; names are for people (`Member.node_id`).
    """
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    twin = world.add_machine(name="n1").name
    await world.start(twin)
    await world.wait_converged(stage.nodes + 1, within_s=10.0)
    await world.import_content(twin, CID, SIZE)
    final_checks.check_sources(world, await world.export("n1", CID), (twin,))
    await stage.faults.inject(Kill(node=twin))
    await world.wait_converged(stage.nodes, within_s=15.0)
    final_checks.check_no_duplicate_fetch(world, await world.export("n2", CID), SIZE)


@scenario("olric-258-hung-member")
async def hung_member(stage: ScenarioContext) -> None:
    """The owner of a task hangs in the midst of an import by another: that goes on without it.

    In Olric (258) writes stood still while the coordinator hung. Here any replica coordinates a
    write, the next is asked when one is slow (`WRITE_HEDGE_DELAY_S`), and two copies are enough.
    """
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    owner, _, (importer, other) = await world.locate_record("n0", CID)
    await trio.sleep(SETTLED_S)
    struck = await stage.faults.inject(Pause(node=owner, for_s=12.0))
    started = world.clock.now
    await world.import_content(importer, CID, SIZE)
    _is_prompt(world, "import", started)
    started = world.clock.now
    final_checks.check_no_duplicate_fetch(world, await world.export(other, CID), SIZE)
    _is_prompt(world, "export", started)
    await trio.sleep_until(struck + 12.0)
    await world.wait_converged(stage.nodes, within_s=20.0)


@scenario("temporal-11108-alive-but-unable-to-serve")
async def unable_to_serve(stage: ScenarioContext) -> None:
    """The owner of a task answers pings and nothing else: its keys are served all the same.

    In Temporal (11108) requests went on to a member that was alive by gossip and hung. Here a
    call that an owner does not answer goes to the next replica within a budget (`READ_HEDGE_DELAY_S`,
    `WRITE_HEDGE_DELAY_S`), whatever gossip says of it.
    """
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    owner, _, (holder, other) = await world.locate_record("n0", CID)
    await world.import_content(holder, CID, SIZE)
    struck = await stage.faults.inject(StreamsBlocked(node=owner, for_s=30.0))
    await trio.sleep(15.0)
    if any(state_on(world, name, owner) != "alive" for name in (holder, other)):
        world.report_violation(
            f"{owner} answers pings and is not held for alive, so this shows nothing"
        )
    started = world.clock.now
    await world.stat(other, CID)
    _is_prompt(world, "stat", started)
    started = world.clock.now
    final_checks.check_no_duplicate_fetch(world, await world.export(other, CID), SIZE)
    _is_prompt(world, "export", started)
    number = 0
    while (await world.locate_record(other, f"{CID}.{number}"))[0] != owner:
        number += 1
    started = world.clock.now
    await world.import_content(other, f"{CID}.{number}", SIZE)
    _is_prompt(world, "import", started)
    await trio.sleep_until(struck + 30.0)
    await world.wait_converged(stage.nodes, within_s=20.0)


@scenario("temporal-9987-zombie-seeds", nodes=4)
async def zombie_seeds(stage: ScenarioContext) -> None:
    """Of a newcomer's seeds one is off, one another cluster's, one nobody's: the fourth lets it in.

    In Temporal (9987) seeds that had long gone, or been given to others, kept clusters from
    forming, or joined them to strangers. Here all seeds are asked, again and again, and only one
    with a certificate of the cluster counts (`TrustStore.authorize`).
    """
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    stranger = world.add_machine(join=(), authority=SimAuthority(world.streams.get("foreign")))
    await world.start(stranger.name)
    await stage.faults.inject(PowerLoss(node="n0"))
    seeds = (world.machines["n0"].ip, stranger.ip, "10.77.0.1", world.machines["n3"].ip)
    newcomer = world.add_machine(join=tuple(Address(ip, PORT) for ip in seeds)).name
    await world.start(newcomer)
    await _see(world, {"n1", "n2", "n3", newcomer}, within_s=15.0)
    await _see(world, {stranger.name}, within_s=1.0)


@scenario("mimir-6187-two-clusters-merged", nodes=3)
async def two_clusters_merged(stage: ScenarioContext) -> None:
    """One cluster's node takes an address of another's, and has its seeds: they stay two.

    In Mimir (6187) a reused address was enough for two rings to become one. Here nobody is
    heard without a certificate of the cluster (`TrustStore.authorize`).
    """
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    foreign = SimAuthority(world.streams.get("foreign"))
    first = world.add_machine(join=(), authority=foreign)
    await world.start(first.name)
    await stage.faults.inject(Kill(node="n2"))
    # The others go on calling n2, and the newcomer, who is there now, calls them.
    ours = tuple(Address(world.machines[name].ip, PORT) for name in ("n0", "n1"))
    home = world.machines["n2"].config.listen
    seeds = (Address(first.ip, PORT), *ours)
    reused = world.add_machine(join=seeds, listen=home, authority=foreign)
    reused.ip = world.machines["n2"].ip
    await world.start(reused.name)
    clusters = ({"n0", "n1"}, {first.name, reused.name})
    for members in clusters:
        await _see(world, members, within_s=20.0)
    for _ in range(20):
        await trio.sleep(1.0)
        for members in clusters:
            for name in sorted(members):
                if strangers := world.alive_members(name) - members:
                    world.report_violation(
                        f"{name} takes {sorted(strangers)} in, of another cluster"
                    )
                    return
    assert world.node(reused.name).metrics.value("datagrams_unsealed"), "nobody called for n2"


async def _see(world: SimCluster, members: Iterable[str], within_s: float) -> None:
    wanted = set(members)
    names = " and ".join(sorted(wanted))
    await world.expect_eventually(
        f"{names} see nobody else",
        lambda: all(world.alive_members(name) == wanted for name in sorted(wanted)),
        within_s=within_s,
    )


def _is_prompt(world: SimCluster, verb: str, started: float) -> None:
    took_s = world.clock.now - started
    world.metrics[f"{verb} s"] = round(took_s, 3)
    if took_s > PROMPT_S:
        world.report_violation(f"the {verb} took {took_s:.1f} s")
