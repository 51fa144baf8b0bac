"""Tests for trusted members that become schedulers when they are needed."""

from dataclasses import replace

import pytest
import trio

from gossipcache.model.warnings import NO_QUORUM_WARNING
from tests.node.harness import PIECE_BYTES, SimCluster, run_in_cluster

SIZE = 80 * PIECE_BYTES
SETTLE_S = 50.0


async def add_volunteer(world: SimCluster, via: str = "n0") -> str:
    machine = world.add_machine()
    assert machine.credentials is not None
    machine.credentials = machine.credentials._replace(is_volunteer=True, is_standby=True)
    address = world.node(via).address
    assert address is not None
    machine.config = replace(machine.config, join=(address,))
    await world.start(machine.name)
    return machine.name


def list_schedulers(world: SimCluster) -> list[str]:
    names = world.running_names()
    return [name for name in names if world.node(name).services.membership.me.is_on_ring]


@pytest.mark.slow
def test_volunteers_replace_schedulers_when_all_machines_die_in_turn() -> None:
    async def test(world: SimCluster) -> None:
        for _ in range(3):
            await add_volunteer(world)
        await trio.sleep(SETTLE_S)
        assert len(list_schedulers(world)) == 5
        await world.import_content("n0", "model", SIZE, copies=2)
        for name in world.running_names():
            await world.kill(name)
            survivor = world.running_names()[-1]
            assert not (await world.export(survivor, "model")).warnings
            await add_volunteer(world, survivor)
            await trio.sleep(SETTLE_S)
            assert len(list_schedulers(world)) == 5
        assert {
            world.node(name).services.status.describe_node().epoch
            for name in list_schedulers(world)
        } == {1}

    run_in_cluster(test, nodes=5)


@pytest.mark.slow
def test_volunteer_steps_down_when_scheduler_returns() -> None:
    async def test(world: SimCluster) -> None:
        volunteer = await add_volunteer(world)
        await world.import_content("n0", "model", SIZE)
        await world.kill("n1")
        await trio.sleep(SETTLE_S)
        assert volunteer in list_schedulers(world)
        await world.start("n1")
        await trio.sleep(2 * SETTLE_S)
        assert list_schedulers(world) == [f"n{number}" for number in range(5)]
        assert len(world.node("n0").services.record_server.ring.members) == 5
        assert not (await world.export(volunteer, "model")).warnings

    run_in_cluster(test, nodes=5)


async def start_colocated(
    world: SimCluster, host: str, count: int, *, is_standby: bool
) -> list[str]:
    machines = world.add_colocated(host, count)
    for machine in machines:
        machine.credentials = machine.credentials._replace(is_volunteer=True, is_standby=is_standby)
    names = [machine.name for machine in machines]
    await world.start_all(names)
    return names


@pytest.mark.slow
@pytest.mark.parametrize("is_standby", [False, True])
def test_quorum_survives_machine_that_runs_several_nodes(is_standby: bool) -> None:
    async def test(world: SimCluster) -> None:
        colocated = await start_colocated(world, "gpu1", 3, is_standby=is_standby)
        await trio.sleep(2 * SETTLE_S)
        assert len(list_schedulers(world)) == 3
        for name in colocated:
            await world.kill(name)
        for number in range(10):
            assert not (await world.import_content("n0", f"part-{number}", 100)).warnings

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_volunteer_on_new_machine_replaces_colocated_scheduler() -> None:
    async def test(world: SimCluster) -> None:
        await start_colocated(world, "gpu1", 4, is_standby=True)
        await trio.sleep(2 * SETTLE_S)
        assert len(list_schedulers(world)) == 3, "two machines still get a full ring"
        volunteer = await add_volunteer(world)
        await trio.sleep(2 * SETTLE_S)
        schedulers = list_schedulers(world)
        assert len(schedulers) == 3
        assert {"n0", volunteer} < set(schedulers)

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_volunteers_serve_degraded_when_all_schedulers_die_at_once() -> None:
    async def test(world: SimCluster) -> None:
        world.oracle.is_linearizable = False
        schedulers = world.running_names()
        one, two = await add_volunteer(world), await add_volunteer(world)
        peer = world.add_machine(roles=frozenset(("peer",))).name
        await world.start(peer)
        await trio.sleep(10)
        await world.import_content(peer, "old", SIZE)
        for name in schedulers:
            await world.kill(name)
        await trio.sleep(60)
        assert (await world.export(one, "old", timeout_s=2)).warnings == (NO_QUORUM_WARNING,)
        assert NO_QUORUM_WARNING in (await world.import_content(peer, "new", SIZE)).warnings
        await world.export(two, "new", timeout_s=2)
        await world.run_on_node(
            list_schedulers(world)[0], lambda node: node.services.forgetter.forget(schedulers)
        )
        await trio.sleep(10)
        assert not (await world.export(two, "old")).warnings
        await world.delete(peer, "new")

    run_in_cluster(test, nodes=5)


@pytest.mark.soak
def test_five_schedulers_remain_when_many_volunteers_step_down() -> None:
    async def test(world: SimCluster) -> None:
        for _ in range(40):
            machine = world.add_machine()
            assert machine.credentials is not None
            machine.credentials = machine.credentials._replace(is_volunteer=True)
        await world.start_all(world.machines)
        await trio.sleep(20)
        for _ in range(int(2 * SETTLE_S)):
            await trio.sleep(1)
            assert len(list_schedulers(world)) >= 5
        assert len(list_schedulers(world)) == 5

    run_in_cluster(test, nodes=0)
