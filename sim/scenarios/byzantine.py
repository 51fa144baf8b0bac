"""Attack the cluster from admitted but malicious members."""

from contextlib import AsyncExitStack
from functools import partial

import trio
from msgspec.structs import replace

from gossipcache.errors import IntegrityError
from gossipcache.model.config import Role
from gossipcache.model.ids import NodeId
from gossipcache.protocol.messages.schedule import AnnounceBatch, AnnounceRequest, AnnounceResponse
from gossipcache.schedule.signing import sign_announcement
from sim.cluster.client import SimNode
from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.invariants import final_checks
from sim.faults import (
    AnyFault,
    BadSignature,
    EndlessPromise,
    FalseWitnesses,
    ForgedDeletion,
    ForgedPolicy,
    ForgedSuspicion,
    Kill,
    LyingParent,
    MintedKeys,
    Restart,
    RivalManifest,
)
from sim.harness.scenario import ScenarioContext, scenario
from sim.scenarios.helpers.member_views import expect_never_marked_dead

CID = "index.db"
FILE_BYTES = 80 * PIECE_BYTES + 9
MAX_HONEST_EXPORT_S = 5.0
LONG_QUEUE_S = 260.0
"""By this time, a child has asked its scheduler to replace a parent that only queues it."""


@scenario("lying-parent", nodes=6)
async def lying_parent(ctx: ScenarioContext) -> None:
    """Make one of two parents serve corrupt pieces and check that none is accepted."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    await cluster.export("n1", CID)
    await ctx.faults.inject(LyingParent(node="n1", for_s=300.0))
    for child in ("n2", "n3"):
        result = await cluster.export(child, CID)
        final_checks.check_no_duplicate_fetch(cluster, result, FILE_BYTES)
        honest = {"n0", *(("n2",) if child == "n3" else ())}
        final_checks.check_download_sources(cluster, result, honest)
        cluster.metrics["bad pieces"] = cluster.node(child).metrics.value("pieces_rejected")


@scenario("endless-promise", nodes=6)
async def parent_queues_forever(ctx: ScenarioContext) -> None:
    """Make a parent queue every piece request without ever serving it.

    A child with an honest parent must not wait for the stalling parent. A child with no other
    parent must ask for another, and finish once an honest holder returns.
    """
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await cluster.import_content("n0", CID, FILE_BYTES)
    await cluster.export("n1", CID)
    await ctx.faults.inject(EndlessPromise(node="n1", for_s=3600.0))
    started = cluster.clock.now
    await cluster.export("n2", CID)
    cluster.metrics["export with honest parent s"] = round(cluster.clock.now - started, 3)
    if cluster.clock.now - started > MAX_HONEST_EXPORT_S:
        cluster.report_violation("a child with an honest parent waited for the malicious one")
    for name in ("n0", "n2"):
        await ctx.faults.inject(Kill(node=name))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(cluster.export, "n3", CID, timeout_s=2 * LONG_QUEUE_S))
        sessions = cluster.node("n3").services.scheduler_client._sessions
        await trio.sleep(LONG_QUEUE_S / 2)
        await cluster.expect_eventually(
            "the scheduler takes the malicious parent away",
            lambda: any(session._state.parents == () for session in sessions.values()),
            LONG_QUEUE_S / 2,
        )
        await ctx.faults.inject(Restart(node="n0"))


@scenario("malicious-member")
async def malicious_member(ctx: ScenarioContext) -> None:
    """Attack membership, records and policy from one member and check that nothing is lost."""
    cluster = ctx.cluster
    rng = cluster.streams.get("malice")
    roles: tuple[Role, ...] = rng.choice((("peer",), ("peer", "scheduler")))
    honest = [cluster.add_machine() for _ in range(ctx.nodes - 1)]
    attacker = cluster.add_machine(admitted=roles, prefixes=["attacker/"])
    attacker.claim_all_roles()
    await cluster.start_all(cluster.machines)
    await cluster.wait_converged(ctx.nodes)
    schedulers = [*honest, *([attacker] if "scheduler" in roles else [])]
    on_ring = {machine.identity.node_id for machine in schedulers}
    await cluster.expect_eventually(
        "the ring matches the admitted roles", lambda: _distinct_rings(cluster) == [on_ring], 30.0
    )
    await cluster.import_content(honest[0].name, CID, FILE_BYTES)
    names = [machine.name for machine in honest]
    attacks: list[AnyFault] = [
        ForgedSuspicion(node=attacker.name, victim=rng.choice(names), times=3),
        FalseWitnesses(node=attacker.name, victim=rng.choice(names)),
        MintedKeys(node=attacker.name, victim=rng.choice(names)),
        BadSignature(node=attacker.name, victim=rng.choice(names)),
        ForgedPolicy(node=attacker.name),
    ]
    if "scheduler" not in roles:  # A trusted member may write every name.
        attacks.append(RivalManifest(node=attacker.name, cid=CID))
        attacks.append(ForgedDeletion(node=attacker.name, cid=CID))
    rng.shuffle(attacks)
    async with AsyncExitStack() as stack:
        for name in names:
            others = [other for other in names if other != name]
            await stack.enter_async_context(expect_never_marked_dead(cluster, name, others))
        for attack in attacks:
            await ctx.faults.inject(attack)
            await trio.sleep(rng.uniform(0.0, 2.0))
    if _distinct_rings(cluster) != [on_ring]:
        cluster.report_violation("the ring does not match the set of admitted schedulers")
    found = await cluster.stat(names[-1], CID)
    if cluster.name_of(found.publisher) != names[0]:
        cluster.report_violation(f"the task's publisher changed to {found.publisher}")
    await cluster.export(names[-1], CID)


def _distinct_rings(cluster: SimCluster) -> list[set[NodeId]]:
    """Return the distinct ring memberships seen by the running nodes."""
    rings: list[set[NodeId]] = []
    for name in cluster.running_names():
        members = set(cluster.node(name).services.membership.ring().members)
        if members not in rings:
            rings.append(members)
    return rings


@scenario("false-accuser")
async def false_accuser(ctx: ScenarioContext) -> None:
    """Accuse a member of being dead, then forge confirmations; it must stay alive."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    victim, attacker, *others = cluster.machines
    async with expect_never_marked_dead(cluster, victim, others):
        await ctx.faults.inject(ForgedSuspicion(node=attacker, victim=victim, times=1))
        await trio.sleep(3.0)
        await ctx.faults.inject(FalseWitnesses(node=attacker, victim=victim))
        await trio.sleep(3.0)


@scenario("forged-records")
async def forged_records(ctx: ScenarioContext) -> None:
    """Forge a member's record with a different address and check that the forgery is rejected."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    victim, attacker, *others = cluster.machines
    await ctx.faults.inject(BadSignature(node=attacker, victim=victim))
    await trio.sleep(1.0)
    await cluster.import_content(victim, CID, FILE_BYTES)
    final_checks.check_download_sources(cluster, await cluster.export(others[0], CID), (victim,))


@scenario("forged-announcements")
async def forged_announcements(ctx: ScenarioContext) -> None:
    """Send unsigned, altered, forwarded and misdirected announcements; all must be rejected."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    holder, attacker, replica, reader, *_ = cluster.machines.values()
    await cluster.import_content(holder.name, CID, FILE_BYTES)

    sign = partial(
        sign_announcement, cluster_id=replica.cluster.cluster_id, replica=replica.identity.node_id
    )
    withdraw_all = AnnounceBatch(fresh=True)
    valid = sign(withdraw_all, attacker.identity).signed
    other_payload = sign(AnnounceBatch(), attacker.identity).signed.payload
    forgeries = {
        "unsigned": AnnounceRequest(signed=replace(valid, signature=bytes(len(valid.signature)))),
        "altered": AnnounceRequest(signed=replace(valid, payload=other_payload)),
        "forwarded": sign(withdraw_all, holder.identity),
        "for another replica": sign(withdraw_all, attacker.identity, replica=NodeId(bytes(16))),
        "for another cluster": sign(withdraw_all, attacker.identity, cluster_id=bytes(8)),
    }

    async def is_accepted(request: AnnounceRequest, node: SimNode) -> bool:
        try:
            await node.services.transport.request(
                replica.identity.node_id, request, AnnounceResponse, 5.0
            )
        except IntegrityError:
            return False
        return True

    for kind, request in forgeries.items():
        if await cluster.run_on_node(attacker.name, partial(is_accepted, request)):
            cluster.report_violation(f"{replica.name} accepted an announcement that was {kind}")
    if not await cluster.run_on_node(
        attacker.name, partial(is_accepted, AnnounceRequest(signed=valid))
    ):
        cluster.report_violation(f"{replica.name} rejected a valid announcement")
    final_checks.check_download_sources(
        cluster, await cluster.export(reader.name, CID), (holder.name,)
    )
