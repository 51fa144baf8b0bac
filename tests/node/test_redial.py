"""Tests of who is dialed after a long absence. The scenario `partition-merge` has the splits."""

from dataclasses import replace

import pytest
import trio

from gossipcache.dht.membership.member import MAX_SAVED_MEMBERS
from gossipcache.errors import NodeUnreachable
from gossipcache.model.config import SwimConfig
from sim.cluster.security import SimAuthority
from tests.node.harness import SimCluster, run_in_cluster

pytestmark = pytest.mark.slow

SWIM = SwimConfig(dead_member_ttl_s=20.0)
REAPING_S = 40.0


def drop_seeds(world: SimCluster) -> None:
    for machine in world.machines.values():
        machine.config = replace(machine.config, join=())


async def restart(world: SimCluster, name: str) -> None:
    await world.stop(name)
    await world.start(name)


async def start_without_memory(world: SimCluster, name: str) -> None:
    """Start a node that cannot dial anyone, because it has no address of theirs."""
    machine = world.machines[name]
    machine.disk.remove(machine.config.home / "members.json")
    await world.start(name)


async def start_stranger(world: SimCluster, *, at: str) -> str:
    """Start a node of another cluster at the address of a machine that has gone."""
    gone, authority = world.machines[at], SimAuthority(world.streams.get("other cluster"))
    stranger = world.add_machine(authority=authority, join=(), listen=gone.config.listen)
    stranger.ip = gone.ip
    await world.start(stranger.name)
    return stranger.name


async def count_dials(world: SimCluster, name: str) -> int:
    """Count the dials at a machine's address in the next minute."""
    ip = world.machines[name].ip
    before = world.fabric.dial_counts[ip]
    await trio.sleep(60.0)
    return world.fabric.dial_counts[ip] - before


def test_member_on_standby_is_redialed_but_read_only_one_is_not() -> None:
    async def test(world: SimCluster) -> None:
        standby = world.add_machine(roles=frozenset({"peer"}))
        await world.start(standby.name)
        await world.wait_converged(3)
        for name in ("n1", standby.name):
            await world.stop(name)
        await trio.sleep(REAPING_S)
        assert await count_dials(world, standby.name) > 0
        assert await count_dials(world, "n1") == 0

    run_in_cluster(test, nodes=1, peers=1, swim=SWIM)


def test_peer_redials_its_only_scheduler() -> None:
    async def test(world: SimCluster) -> None:
        drop_seeds(world)
        world.machines["n1"].config = replace(world.machines["n1"].config, swim=SWIM)
        await restart(world, "n1")
        await world.wait_converged(3)
        await world.stop("n0")
        await trio.sleep(5.0)
        await world.stop("n2")
        await trio.sleep(REAPING_S)
        await start_without_memory(world, "n0")
        await world.wait_converged(2)

    run_in_cluster(test, nodes=1, peers=2)


def test_address_survives_restart_when_live_members_fill_snapshot() -> None:
    async def test(world: SimCluster) -> None:
        await world.stop("n1")
        peers = [world.add_machine(admitted=("peer",)).name for _ in range(MAX_SAVED_MEMBERS)]
        await world.start_all(peers)
        await world.wait_converged(1 + len(peers))
        await trio.sleep(5.0)
        for name in peers:
            await world.kill(name, power_loss=True)
        drop_seeds(world)
        await restart(world, "n0")
        await start_without_memory(world, "n1")
        await world.wait_converged(2)

    run_in_cluster(test, nodes=2)


def test_forget_ends_dials_when_member_was_reaped_before_restart() -> None:
    async def test(world: SimCluster) -> None:
        drop_seeds(world)
        await world.stop("n3")
        await trio.sleep(REAPING_S)
        for name in world.running_names():
            await restart(world, name)
        await world.wait_converged(3)
        assert await count_dials(world, "n3") > 0

        await world.run_on_node("n0", lambda node: node.services.forgetter.forget(["n3"]))

        assert await count_dials(world, "n3") == 0
        await restart(world, "n0")
        assert await count_dials(world, "n3") == 0

    run_in_cluster(test, nodes=4, swim=SWIM)


@pytest.mark.parametrize("restarted", [[], ["n0", "n1", "n2"]])
def test_recovery_ends_dials_of_stolen_machine(restarted: list[str]) -> None:
    async def test(world: SimCluster) -> None:
        drop_seeds(world)
        await world.stop("n3")
        await trio.sleep(REAPING_S)
        for name in restarted:  # A restarted node no longer knows which key has admitted it.
            await restart(world, name)
        await world.wait_converged(3)
        key = world.authority.root_key.seed

        await world.run_on_node(
            "n0", lambda node: node.services.recovery.recover(key, trusted=["n1", "n2"])
        )

        await trio.sleep(5.0)
        assert await count_dials(world, "n3") == 0

    run_in_cluster(test, nodes=4, swim=SWIM)


@pytest.mark.parametrize("is_reaped", [False, True])
def test_other_cluster_at_old_address_raises_no_problem(is_reaped: bool) -> None:
    async def test(world: SimCluster) -> None:
        await world.kill("n1")
        await trio.sleep(REAPING_S if is_reaped else 0.0)
        stranger = await start_stranger(world, at="n1")

        assert await count_dials(world, "n1") > 0

        for name in ("n0", stranger):
            assert world.alive_members(name) == {name}
            assert world.node(name).services.membership.list_problems() == ()

    run_in_cluster(test, nodes=2, swim=SWIM)


def test_peer_does_not_take_other_cluster_for_its_scheduler() -> None:
    async def test(world: SimCluster) -> None:
        await world.kill("n0")
        await start_stranger(world, at="n0")
        await trio.sleep(REAPING_S)
        (problem,) = world.node("n1").services.membership.list_problems()
        assert problem.code == NodeUnreachable.code

    run_in_cluster(test, nodes=1, peers=1)
