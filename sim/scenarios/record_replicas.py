"""Replicas of records that are away, cut off, wiped, or all dead at once."""

from __future__ import annotations

from contextlib import suppress

import trio

from gossipcache.dht.records.client import WRITE_HEDGE_DELAY_S
from gossipcache.dht.ring import Ring
from gossipcache.errors import Conflict, NotReady, TaskNotFound, TimedOut
from gossipcache.model.ids import NodeId, derive_task_id
from gossipcache.requests import ImportRequest
from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.invariants import final_checks
from sim.faults import (
    DatagramsBlocked,
    Kill,
    PartialPartition,
    Partition,
    Pause,
    PowerLoss,
    Restart,
)
from sim.harness.scenario import ScenarioContext, scenario

CID = "ledger.db"
SIZE = 12 * PIECE_BYTES + 1
SMALL = 500
WRITE_QUORUM = 2
AWAY_S = 2.2
"""Long enough for a join, too short for a death."""
RESTORED_S = 10.0
"""The others must notice the deaths and agree on the next ring before."""
OWNER_WAIT_S = WRITE_HEDGE_DELAY_S
"""How long a writer waits for a replica before it turns to the next."""
RIVALS = 12
_CIDS = tuple(f"name-{number}" for number in range(200))


@scenario("replicas-die", nodes=7)
async def replicas_die(stage: ScenarioContext) -> None:
    """All three replicas of a task die at once: the holder rebuilds the record at others."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    owner, replicas, (holder, child, *_) = await world.locate_record("n0", CID)
    await world.import_content(holder, CID, SIZE)
    for replica in (owner, *replicas):
        await stage.faults.inject(Kill(node=replica))
    task_id = derive_task_id(CID, "")
    await world.expect_eventually(
        "the record is back",
        lambda: any(
            world.node(name).services.records.get_local(task_id) for name in world.running_names()
        ),
        within_s=RESTORED_S,
    )
    final_checks.check_no_duplicate_fetch(world, await world.export(child, CID), SIZE)


@scenario("asked-while-recovering", nodes=7)
async def asked_while_recovering(stage: ScenarioContext) -> None:
    """All three replicas of a name that nobody used die: a stat of it says so within its time."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    owner, replicas, (asker, *_) = await world.locate_record("n0", CID)
    for replica in (owner, *replicas):
        await stage.faults.inject(Kill(node=replica))
    started = world.clock.now
    try:
        await world.stat(asker, CID)
        world.report_violation("a task was found that nobody imported")
    except TaskNotFound:
        world.metrics["stat while recovering s"] = round(world.clock.now - started, 3)
    except TimedOut as error:
        world.report_violation(f"a stat ended without an answer: {error.message}")


@scenario("import-cut-off")
async def import_cut_off(stage: ScenarioContext) -> None:
    """Owner and importer are cut off when a write begins: it waits for a second replica."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    owner, replicas, (importer, *_) = await world.locate_record("n0", CID)
    await stage.faults.inject(Partition(island=(owner, importer), for_s=2.0))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_is_not_shown, world, importer)
        result = await world.import_content(importer, CID, SIZE)
        nursery.cancel_scope.cancel()
    if result.record_copies < WRITE_QUORUM:
        world.report_violation(
            f"an import was acknowledged with {result.record_copies} copy of its record"
        )
    await trio.sleep(5.0)
    await world.export(replicas[-1], CID)


async def _is_not_shown(world: SimCluster, name: str) -> None:
    """No task that stands in the store already, and whose record does not, is shown."""
    node = world.node(name)
    while True:
        shown = {task.task_id for task in node.list_tasks()}
        for stored in node.services.store.tasks(unpublished=True):
            if not stored.published and stored.task_id.hex() in shown:
                world.report_violation(f"{name} shows a task whose record does not stand yet")
                return
        await trio.sleep(0.0005)


@scenario("old-view")
async def old_view(stage: ScenarioContext) -> None:
    """A node has not heard that three new replicas took a task over: it is sent on to them."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    joining = [world.add_machine().name for _ in range(3)]
    ids = {name: machine.identity.node_id for name, machine in world.machines.items()}
    before, after = Ring(ids[name] for name in world.running_names()), Ring(ids.values())
    cid = next(
        cid
        for cid in (f"table-{number}" for number in range(5000))
        if not {*_replicas(before, cid)} & {*_replicas(after, cid)}
    )
    reader = next(n for n in world.running_names() if ids[n] not in _replicas(before, cid))
    await world.import_content("n0", cid, SMALL)
    await stage.faults.inject(DatagramsBlocked(node=reader, for_s=20.0))
    for name in joining:
        await world.start(name)
    old = [world.name_of(node.hex()) for node in _replicas(before, cid)]
    await world.expect_eventually(
        "the new replicas took over",
        lambda: all(_standing(world, name, cid) is None for name in old),
        within_s=20.0,
    )
    if len(world.node(reader).ring(None).schedulers) == len(ids):
        return  # it has heard after all
    started = world.clock.now
    await world.stat(reader, cid)
    took_s = world.clock.now - started
    world.metrics["stat by an old view s"] = round(took_s, 3)
    if took_s > 0.5:
        world.report_violation(f"a stat by an old view took {took_s:.1f} s")


@scenario("replica-away")
async def replica_away(stage: ScenarioContext) -> None:
    """A replica stops while a task is deleted: it hears of that as soon as it goes on."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    _, replicas, (importer, *_) = await world.locate_record("n0", CID)
    await world.import_content(importer, CID, SIZE)
    struck = await stage.faults.inject(Pause(node=replicas[-1], for_s=2.0))
    await world.delete(importer, CID)
    await trio.sleep_until(struck + 2.0)
    await world.expect_eventually(
        "all replicas know of the deletion", lambda: _is_kept(world, CID), within_s=2.5
    )


@scenario("differing-views", nodes=7)
async def differing_views(stage: ScenarioContext) -> None:
    """A peer is cut off while two schedulers join, until two others die: it asks by a ring
    that lacks the ones and has the others, and finds every record."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    asker, dying = world.add_machine(roles=frozenset({"peer"})).name, ["n1", "n2"]
    await world.start(asker)
    await world.wait_converged(stage.nodes + 1)
    cids = [f"shard-{number}" for number in range(24)]
    for cid in cids:
        await world.import_content("n3", cid, SMALL)
    newcomers = [world.add_machine().name for _ in range(2)]
    struck = await stage.faults.inject(Partition(island=(asker,), for_s=AWAY_S))
    for name in newcomers:
        await world.start(name)
    others = [name for name in world.running_names() if name != asker]
    await world.expect_eventually(
        "the newcomers keep records",
        lambda: all(len(world.node(n).ring(None).schedulers) == stage.nodes + 2 for n in others),
        within_s=AWAY_S,
    )
    await trio.sleep_until(struck + AWAY_S)
    for name in dying:
        await stage.faults.inject(Kill(node=name))
    ids = {world.node(name).node_id for name in newcomers}
    world.metrics["unseen"] = len(ids - set(world.node(asker).services.membership.ring().members))
    for cid in cids:
        await _is_served(world, asker, cid)


async def _is_served(world: SimCluster, asker: str, cid: str) -> None:
    started = world.clock.now
    try:
        found = await world.run_on(
            asker, lambda node: node.services.records.read(derive_task_id(cid, ""), timeout_s=5.0)
        )
    except TimedOut:
        found = None
    if found is None or found.manifest is None:
        world.report_violation(f"{asker} was not told what {cid!r} is")
    took_s = round(world.clock.now - started, 3)
    world.metrics["slowest s"] = max(took_s, world.metrics.get("slowest s", 0))


@scenario("wiped-replica", nodes=6)
async def wiped_replica(stage: ScenarioContext) -> None:
    """A replica comes back without its disk, and the holder is dead: others give it its records."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    cids = [f"shard-{number}" for number in range(16)]
    for cid in cids:
        await world.import_content("n0", cid, SMALL)
    for cid in cids[::2]:
        await world.delete("n0", cid)
    for name in ("n0", "n1"):
        await stage.faults.inject(Kill(node=name))
    await world.wait_converged(stage.nodes - 2)
    await stage.faults.inject(Restart(node="n1", wiped=True))
    await world.wait_converged(stage.nodes - 1)
    await world.expect_eventually(
        "all replicas hold the same",
        lambda: all(_is_kept(world, cid) for cid in cids),
        within_s=30.0,
    )


@scenario("replicas-power-loss")
async def replicas_power_loss(stage: ScenarioContext) -> None:
    """All replicas lose power when an import has returned: each copy of its record is durable."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    owner, replicas, (holder, *_) = await world.locate_record("n0", CID)
    imported = await world.import_content(holder, CID, SIZE)
    await stage.faults.inject(Kill(node=holder))  # it would bring lost copies back
    replicas = world.running_names()
    for name in replicas:
        await stage.faults.inject(PowerLoss(node=name))
    async with trio.open_nursery() as nursery:
        for name in replicas:
            nursery.start_soon(stage.faults.inject, Restart(node=name))
    await world.wait_converged(len(replicas))
    await world.expect_eventually(
        "all acknowledged copies are back",
        lambda: (
            sum(_standing(world, name, CID) is not None for name in (owner, *replicas))
            >= imported.record_copies
        ),
        within_s=5.0,
    )
    await stage.faults.inject(Restart(node=holder))
    await world.wait_converged(stage.nodes)
    await world.export(owner, CID)


@scenario("rival-imports")
async def rival_imports(stage: ScenarioContext) -> None:
    """Two nodes have different replicas write different content under one name: one wins."""
    world = stage.cluster
    await world.start_cluster(stage.nodes)
    owner, cut_off, near, *_ = world.machines
    cids = [cid for cid in _CIDS if (await world.locate_record(owner, cid))[0] == owner][:RIVALS]
    await stage.faults.inject(PartialPartition(one=cut_off, other=owner, for_s=20.0))
    rng = world.streams.get("scenario")
    async with trio.open_nursery() as nursery:
        for cid in cids:
            nursery.start_soon(_rivals_import, world, cid, cut_off, near, rng.random())
    await trio.sleep(20.0)  # until what was left open is settled
    for cid in cids:
        for name in (cut_off, near):
            stored = world.node(name).services.store.find(derive_task_id(cid, ""))
            if stored is not None and stored.published:
                world.oracle.begin_import((cid, ""), _said_by(name, cid))


def _said_by(name: str, cid: str) -> bytes:
    return f"{cid} by {name}".encode()


async def _rivals_import(
    world: SimCluster, cid: str, cut_off: str, near: str, moment: float
) -> None:
    """`cut_off` turns to the second replica when it has waited for the owner: just then comes
    `near`, whose write the owner takes."""
    done: list[str] = []

    async def rival(name: str, delay_s: float) -> None:
        await trio.sleep(delay_s)
        path = world.machines[name].put_file(f"{cid}.rival", _said_by(name, cid))
        with suppress(Conflict, NotReady, TimedOut):
            await world.run_on(
                name, lambda node: node.import_file(ImportRequest(path=path, cid=cid))
            )
            done.append(name)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(rival, cut_off, 0.0)
        nursery.start_soon(rival, near, OWNER_WAIT_S - 0.03 + 0.05 * moment)
    if len(done) > 1:
        world.report_violation(f"{done} were both told that theirs stands")


def _replicas(ring: Ring, cid: str) -> tuple[NodeId, ...]:
    return ring.replicas(derive_task_id(cid, ""), 3)


def _standing(world: SimCluster, name: str, cid: str) -> bytes | None:
    """What a node keeps of a task: a name for its value."""
    held = world.node(name).services.records.get_local(derive_task_id(cid, ""))
    if held is None:
        return None
    stated = held.tombstone.signed if held.tombstone is not None else None
    if stated is None and held.manifest is not None:
        stated = held.manifest.signed
    return b"" if stated is None else stated.payload


def _is_kept(world: SimCluster, cid: str) -> bool:
    """Whether all replicas of a task hold the same of it."""
    ring = world.node(world.running_names()[-1]).services.membership.ring()
    names = [world.name_of(node.hex()) for node in _replicas(ring, cid)]
    held = [_standing(world, name, cid) for name in names]
    return None not in held and len(set(held)) == 1
