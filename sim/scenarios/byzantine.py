"""Admitted nodes that lie."""

from __future__ import annotations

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
from sim.cluster.machine import SimMachine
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
from sim.scenarios.helpers.member_views import never_dead

CID = "index.db"
SIZE = 80 * PIECE_BYTES + 9
MAX_BESIDE_S = 5.0
MAX_QUEUED_S = 260.0
"""A parent whose queue never moves is given up within this time."""


@scenario("lying-parent", nodes=6)
async def lying_parent(stage: ScenarioContext) -> None:
    """One of two parents serves wrong bytes: it is dropped, and no wrong byte comes through."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n0", CID, SIZE)
    await world.export("n1", CID)
    await stage.faults.inject(LyingParent(node="n1", for_s=300.0))
    for child in ("n2", "n3"):
        result = await world.export(child, CID)
        final_checks.check_no_duplicate_fetch(world, result, SIZE)
        honest = {"n0", *(("n2",) if child == "n3" else ())}
        final_checks.check_sources(world, result, honest)
        world.metrics["bad pieces"] = world.node(child).metrics.value("pieces_bad")


@scenario("endless-promise", nodes=6)
async def endless_promise(stage: ScenarioContext) -> None:
    """A parent promises every piece and gives none: where another one has them nobody waits for it,
    and where none has it is given up, until there is one."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    await world.import_content("n0", CID, SIZE)
    await world.export("n1", CID)
    await stage.faults.inject(EndlessPromise(node="n1", for_s=3600.0))
    started = world.clock.now
    await world.export("n2", CID)
    world.metrics["beside an honest one s"] = round(world.clock.now - started, 3)
    if world.clock.now - started > MAX_BESIDE_S:
        world.report_violation("a child that has an honest parent waited for the liar")
    for name in ("n0", "n2"):
        await stage.faults.inject(Kill(node=name))
    child = world.node("n3")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(world.export, "n3", CID, timeout_s=2 * MAX_QUEUED_S))
        await world.expect_eventually(
            "the liar is given up",
            lambda: child.metrics.value("parents_dropped") > 0,
            MAX_QUEUED_S,
        )
        await stage.faults.inject(Restart(node="n0"))


@scenario("malicious-member")
async def malicious_member(stage: ScenarioContext) -> None:
    """An admitted member tries all it can: nobody loses anything."""
    world = stage.cluster
    rng = world.streams.get("malice")
    roles: tuple[Role, ...] = rng.choice((("peer",), ("peer", "scheduler")))
    *honest, liar = await _start_strict(world, stage.nodes, roles)
    schedulers = [*honest, *([liar] if "scheduler" in roles else [])]
    on_ring = {machine.identity.node_id for machine in schedulers}
    await world.expect_eventually(
        "admissions make the ring", lambda: _rings(world) == [on_ring], 30.0
    )
    await world.import_content(honest[0].name, CID, SIZE)
    names = [machine.name for machine in honest]
    attacks: list[AnyFault] = [
        ForgedSuspicion(node=liar.name, victim=rng.choice(names), times=3),
        FalseWitnesses(node=liar.name, victim=rng.choice(names)),
        MintedKeys(node=liar.name, victim=rng.choice(names)),
        BadSignature(node=liar.name, victim=rng.choice(names)),
        RivalManifest(node=liar.name, cid=CID),
        ForgedDeletion(node=liar.name, cid=CID),
        ForgedPolicy(node=liar.name),
    ]
    rng.shuffle(attacks)
    async with AsyncExitStack() as watching:
        for name in names:
            others = [each for each in names if each != name]
            await watching.enter_async_context(never_dead(world, name, others))
        for attack in attacks:
            await stage.faults.inject(attack)
            await trio.sleep(rng.uniform(0.0, 2.0))
    if _rings(world) != [on_ring]:
        world.report_violation(
            "a key that is no scheduler stands on a ring, or a scheduler does not"
        )
    found = await world.stat(names[-1], CID)
    if world.name_of(found.publisher) != names[0]:
        world.report_violation(f"the task's publisher is {found.publisher} now")
    await world.export(names[-1], CID)


async def _start_strict(world: SimCluster, count: int, roles: tuple[Role, ...]) -> list[SimMachine]:
    """Machines whose nodes run and see each other, where only publishers delete. The last one was
    admitted with `roles`."""
    machines = [world.add_machine() for _ in range(count - 1)]
    machines.append(world.add_machine(admitted=roles))
    async with trio.open_nursery() as nursery:
        for machine in machines:
            nursery.start_soon(world.start, machine.name)
    await world.wait_converged(count)
    await world.run_on(machines[0].name, lambda node: node.change_cluster_policy(write="publisher"))
    await world.expect_eventually(
        "all know the policy",
        lambda: (
            {world.node(name).cluster_policy().write for name in world.running_names()}
            == {"publisher"}
        ),
        within_s=30.0,
    )
    return machines


def _rings(world: SimCluster) -> list[set[NodeId]]:
    """The different rings that nodes see."""
    rings: list[set[NodeId]] = []
    for name in world.running_names():
        members = set(world.node(name).services.membership.ring().members)
        if members not in rings:
            rings.append(members)
    return rings


@scenario("false-accuser")
async def false_accuser(stage: ScenarioContext) -> None:
    """A member calls another dead, alone and with false witnesses: nobody believes it."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    victim, liar, *others = world.machines
    async with never_dead(world, victim, others):
        await stage.faults.inject(ForgedSuspicion(node=liar, victim=victim, times=1))
        await trio.sleep(3.0)
        await stage.faults.inject(FalseWitnesses(node=liar, victim=victim))
        await trio.sleep(3.0)


@scenario("forged-records")
async def forged_records(stage: ScenarioContext) -> None:
    """A member makes up a record of another, with another address: nobody takes it."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    victim, liar, *others = world.machines
    await stage.faults.inject(BadSignature(node=liar, victim=victim))
    await trio.sleep(1.0)
    await world.import_content(victim, CID, SIZE)
    final_checks.check_sources(world, await world.export(others[0], CID), (victim,))


@scenario("forged-announcements")
async def forged_announcements(stage: ScenarioContext) -> None:
    """A member sends unsigned, altered, relayed and misdirected announcements: all are rejected."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    holder, attacker, replica, reader, *_ = world.machines.values()
    await world.import_content(holder.name, CID, SIZE)

    sign = partial(
        sign_announcement, cluster_id=replica.cluster.cluster_id, replica=replica.identity.node_id
    )
    withdraw_all = AnnounceBatch(fresh=True)
    valid = sign(withdraw_all, attacker.identity).signed
    other_payload = sign(AnnounceBatch(), attacker.identity).signed.payload
    forgeries = {
        "unsigned": AnnounceRequest(signed=replace(valid, signature=bytes(len(valid.signature)))),
        "altered": AnnounceRequest(signed=replace(valid, payload=other_payload)),
        "relayed": sign(withdraw_all, holder.identity),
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
        if await world.run_on(attacker.name, partial(is_accepted, request)):
            world.report_violation(f"{replica.name} accepted an announcement that was {kind}")
    if not await world.run_on(attacker.name, partial(is_accepted, AnnounceRequest(signed=valid))):
        world.report_violation(f"{replica.name} rejected a valid announcement")
    final_checks.check_sources(world, await world.export(reader.name, CID), (holder.name,))
