"""Reproduce identity conflicts and hung members reported in other systems.

Each scenario is named after the system and issue number, and runs full nodes.
"""

from collections.abc import Iterable

import trio

from gossipcache.model.ids import Address
from sim.cluster.cluster import PIECE_BYTES, PORT, SimCluster
from sim.cluster.invariants import final_checks
from sim.cluster.security import SimAuthority
from sim.faults import Kill, Pause, PowerLoss, StreamsBlocked
from sim.harness.scenario import ScenarioContext, scenario
from sim.scenarios.helpers.member_views import get_member_state

CID = "weights.bin"
FILE_BYTES = 5 * PIECE_BYTES + 1
MAX_LATENCY_S = 2.5
"""The maximum latency of a call whose first-choice replica does not respond."""
INITIAL_SYNC_S = 20.0
"""Time for the replicas of a new cluster to finish their initial sync.

Until then, a write blocks until a hung replica is declared dead.
"""


@scenario("serf-115-same-name", nodes=4)
async def duplicate_node_name(ctx: ScenarioContext) -> None:
    """Add a second machine with an existing name; both must work as members.

    In Serf (issue 115) and Consul (issues 7396, 4879), nodes with the same name conflicted and
    queries reached the wrong one. Here members are identified by key (`Member.node_id`), and names
    are only for display.
    """
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    twin = cluster.add_machine(name="n1").name
    await cluster.start(twin)
    await cluster.wait_converged(ctx.nodes + 1, within_s=10.0)
    await cluster.import_content(twin, CID, FILE_BYTES)
    final_checks.check_download_sources(cluster, await cluster.export("n1", CID), (twin,))
    await ctx.faults.inject(Kill(node=twin))
    await cluster.wait_converged(ctx.nodes, within_s=15.0)
    final_checks.check_no_duplicate_fetch(cluster, await cluster.export("n2", CID), FILE_BYTES)


@scenario("olric-258-hung-member")
async def hung_member(ctx: ScenarioContext) -> None:
    """Pause the owner of a task; import and export must proceed without it.

    In Olric (issue 258), writes blocked while the coordinator hung. Here any replica can coordinate
    a write, a slow replica triggers a hedged request (`WRITE_HEDGE_DELAY_S`), and two replicas form
    a quorum.
    """
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, _, (importer, other) = await cluster.find_record_replicas("n0", CID)
    await trio.sleep(INITIAL_SYNC_S)
    injected_at = await ctx.faults.inject(Pause(node=owner, for_s=12.0))
    started = cluster.clock.now
    await cluster.import_content(importer, CID, FILE_BYTES)
    _check_latency(cluster, "import", started)
    started = cluster.clock.now
    final_checks.check_no_duplicate_fetch(cluster, await cluster.export(other, CID), FILE_BYTES)
    _check_latency(cluster, "export", started)
    await trio.sleep_until(injected_at + 12.0)
    await cluster.wait_converged(ctx.nodes, within_s=20.0)


@scenario("temporal-11108-alive-but-unable-to-serve")
async def owner_alive_but_unreachable(ctx: ScenarioContext) -> None:
    """Block the owner's TCP traffic but not its pings; its records must stay available.

    In Temporal (issue 11108), requests kept going to a hung member that gossip reported as alive.
    Here an unanswered request is hedged to the next replica regardless of membership state
    (`READ_HEDGE_DELAY_S`, `WRITE_HEDGE_DELAY_S`).
    """
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, _, (holder, other) = await cluster.find_record_replicas("n0", CID)
    await cluster.import_content(holder, CID, FILE_BYTES)
    injected_at = await ctx.faults.inject(StreamsBlocked(node=owner, for_s=30.0))
    await trio.sleep(15.0)
    if any(get_member_state(cluster, name, owner) != "alive" for name in (holder, other)):
        cluster.report_violation(
            f"precondition failed: {owner} responds to pings but is not marked alive"
        )
    started = cluster.clock.now
    await cluster.stat(other, CID)
    _check_latency(cluster, "stat", started)
    started = cluster.clock.now
    final_checks.check_no_duplicate_fetch(cluster, await cluster.export(other, CID), FILE_BYTES)
    _check_latency(cluster, "export", started)
    number = 0
    while (await cluster.find_record_replicas(other, f"{CID}.{number}"))[0] != owner:
        number += 1
    started = cluster.clock.now
    await cluster.import_content(other, f"{CID}.{number}", FILE_BYTES)
    _check_latency(cluster, "import", started)
    await trio.sleep_until(injected_at + 30.0)
    await cluster.wait_converged(ctx.nodes, within_s=20.0)


@scenario("temporal-9987-zombie-seeds", nodes=4)
async def join_with_stale_seeds(ctx: ScenarioContext) -> None:
    """Join with four seeds: one powered off, one foreign, one unassigned and one valid.

    In Temporal (issue 9987), stale or reassigned seed addresses prevented clusters from forming or
    merged unrelated ones. Here all seeds are retried, and only those with a certificate for this
    cluster are accepted (`TrustStore.authorize`).
    """
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    foreign_node = cluster.add_machine(
        join=(), authority=SimAuthority(cluster.streams.get("foreign"))
    )
    await cluster.start(foreign_node.name)
    await ctx.faults.inject(PowerLoss(node="n0"))
    seeds = (cluster.machines["n0"].ip, foreign_node.ip, "10.77.0.1", cluster.machines["n3"].ip)
    new_node = cluster.add_machine(join=tuple(Address(ip, PORT) for ip in seeds)).name
    await cluster.start(new_node)
    await _expect_members(cluster, {"n1", "n2", "n3", new_node}, within_s=15.0)
    await _expect_members(cluster, {foreign_node.name}, within_s=1.0)


@scenario("mimir-6187-two-clusters-merged", nodes=3)
async def address_reused_by_other_cluster(ctx: ScenarioContext) -> None:
    """Reuse a dead node's address in another cluster; the clusters must stay separate.

    In Mimir (issue 6187), a reused address was enough to merge two rings. Here every member needs a
    certificate for the cluster (`TrustStore.authorize`).
    """
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    foreign = SimAuthority(cluster.streams.get("foreign"))
    first = cluster.add_machine(join=(), authority=foreign)
    await cluster.start(first.name)
    await ctx.faults.inject(Kill(node="n2"))
    # n0 and n1 keep probing n2's address, while its new occupant uses them as seeds.
    ours = tuple(Address(cluster.machines[name].ip, PORT) for name in ("n0", "n1"))
    home = cluster.machines["n2"].config.listen
    seeds = (Address(first.ip, PORT), *ours)
    reused = cluster.add_machine(join=seeds, listen=home, authority=foreign)
    reused.ip = cluster.machines["n2"].ip
    await cluster.start(reused.name)
    clusters = ({"n0", "n1"}, {first.name, reused.name})
    for members in clusters:
        await _expect_members(cluster, members, within_s=20.0)
    for _ in range(20):
        await trio.sleep(1.0)
        for members in clusters:
            for name in sorted(members):
                if foreign_members := cluster.alive_members(name) - members:
                    cluster.report_violation(
                        f"{name} admitted {sorted(foreign_members)} from another cluster"
                    )
                    return
    assert cluster.node(reused.name).metrics.value("datagram_decrypt_failures"), (
        "n2's address was not probed"
    )


async def _expect_members(cluster: SimCluster, members: Iterable[str], within_s: float) -> None:
    wanted = set(members)
    names = " and ".join(sorted(wanted))
    await cluster.expect_eventually(
        f"{names} see only each other",
        lambda: all(cluster.alive_members(name) == wanted for name in sorted(wanted)),
        within_s=within_s,
    )


def _check_latency(cluster: SimCluster, operation: str, started: float) -> None:
    elapsed_s = cluster.clock.now - started
    cluster.metrics[f"{operation} s"] = round(elapsed_s, 3)
    if elapsed_s > MAX_LATENCY_S:
        cluster.report_violation(f"the {operation} took {elapsed_s:.1f} s")
