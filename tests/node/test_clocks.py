"""Tests that a wrong wall clock on one node causes no data loss."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from random import Random

import pytest
import trio
from msgspec import structs

from gossipcache.errors import EntryNotFound
from gossipcache.model.config import ALL_ROLES, Role, StoreConfig
from gossipcache.model.results import BatchItemResult, ImportResult
from gossipcache.requests import TaskQuery
from sim.cluster.client import SimNode
from sim.cluster.security import SimAuthority
from sim.faults import Isolation
from sim.faults.injection.injector import FaultInjector
from tests.node.commands.test_drain import add_peer, drain
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    list_references,
    make_export_request,
    make_import_request,
    query,
    read,
    run_in_cluster,
)
from tests.node.helpers import list_complete

SIZE = 3 * PIECE_BYTES
DAY_S = 24 * 3600.0
MONTH_S = 30 * DAY_S
STORE = StoreConfig(gc_interval_s=2.0)

either_direction = pytest.mark.parametrize("skew_s", [MONTH_S, -MONTH_S])
either_role = pytest.mark.parametrize("role", ["peer", "scheduler"])


def run_with_node(role: str, test: Callable[[SimCluster, str], Awaitable[None]]) -> None:
    """Run `test` with three schedulers and the name of a node in `role`, which is never n0."""

    async def main(world: SimCluster) -> None:
        peer = world.add_machine(roles=frozenset(("peer",)), store=STORE).name
        await world.start(peer)
        await world.wait_converged(4)
        await test(world, peer if role == "peer" else "n2")

    run_in_cluster(main, store=STORE)


@pytest.mark.slow
@either_role
@pytest.mark.parametrize("restarts", [False, True])
def test_only_copy_is_kept_and_served_when_clock_is_ahead(role: str, restarts: bool) -> None:
    async def test(world: SimCluster, name: str) -> None:
        await world.import_content(name, "large", 100 * PIECE_BYTES, ttl_s=DAY_S)
        await world.import_content(name, "small", 10, ttl_s=DAY_S)
        world.machines[name].wall_clock.ahead_s = MONTH_S
        if restarts:
            await world.kill(name)
            await world.start(name)
        await trio.sleep(10)
        assert list_complete(world, name) == ["large", "small"]
        for cid in ("large", "small"):
            await world.stat(name, cid)
            await world.export(name, cid)
            await world.export("n0", cid)

    run_with_node(role, test)


@pytest.mark.slow
@either_role
@pytest.mark.parametrize("restarts", [False, True])
def test_only_copy_is_kept_when_clock_is_ahead_in_isolation(role: str, restarts: bool) -> None:
    async def test(world: SimCluster, name: str) -> None:
        await world.import_content(name, "file", SIZE, ttl_s=DAY_S)
        await trio.sleep(5)  # Let the node save its member snapshot.
        await FaultInjector(world).inject(Isolation(node=name, for_s=60.0))
        world.machines[name].wall_clock.ahead_s = MONTH_S
        if restarts:
            await world.kill(name)
            await world.start(name)
        await trio.sleep(90)
        await world.export("n0", "file")

    run_with_node(role, test)


@pytest.mark.slow
@either_role
@either_direction
@pytest.mark.parametrize("in_batch", [False, True])
def test_ttl_lasts_as_requested_when_importer_clock_is_wrong(
    role: str, skew_s: float, in_batch: bool
) -> None:
    async def test(world: SimCluster, name: str) -> None:
        world.machines[name].wall_clock.ahead_s = skew_s
        request = make_import_request(
            world.machines[name].write_user_file("in", b"data"), "file", ttl_s=20.0
        )
        if in_batch:
            outcomes: dict[int, BatchItemResult] = {}
            await world.run_on_node(
                name, lambda node: node.import_files([request], outcomes.__setitem__)
            )
            assert isinstance(outcomes[0], ImportResult)
        else:
            await world.run_on_node(name, lambda node: node.import_file(request))
        await trio.sleep(15)
        await world.run_on_node("n0", lambda node: node.stat(query("file")))
        await trio.sleep(12)
        with pytest.raises(EntryNotFound):
            await world.run_on_node("n0", lambda node: node.stat(query("file")))
        assert list_references(world, name) == []

    run_with_node(role, test)


@pytest.mark.slow
@either_direction
def test_only_copy_is_kept_when_one_of_two_schedulers_is_briefly_wrong(skew_s: float) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "before", SIZE, ttl_s=DAY_S)
        world.machines["n1"].wall_clock.ahead_s = skew_s
        await world.import_content("n1", "during", SIZE, ttl_s=DAY_S)
        await trio.sleep(10)
        world.machines["n1"].wall_clock.ahead_s = 0.0
        await trio.sleep(10)
        for cid in ("before", "during"):
            await world.export("n0", cid)

    run_in_cluster(test, nodes=2, store=STORE)


def test_drain_replicates_file_with_ttl_when_clock_is_ahead() -> None:
    async def test(world: SimCluster) -> None:
        peer = await add_peer(world)
        await world.import_content(peer, "file", SIZE, ttl_s=DAY_S)
        world.machines[peer].wall_clock.ahead_s = MONTH_S
        await world.run_on_node(peer, drain)
        await world.kill(peer)
        await world.export("n0", "file")

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
@either_direction
def test_idle_time_ignores_local_clock(skew_s: float) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "file", SIZE, pin=True)
        await world.export("n1", "file")
        world.machines["n1"].wall_clock.ahead_s = skew_s
        await trio.sleep(15)
        assert list_complete(world, "n1") == ["file"]
        await world.export("n1", "file")
        await trio.sleep(15)
        assert list_complete(world, "n1") == ["file"]
        await trio.sleep(15)
        assert list_complete(world, "n1") == []

    run_in_cluster(test, store=StoreConfig(gc_interval_s=2.0, idle_ttl_s=20.0))


@pytest.mark.slow
@either_direction
@either_role
def test_local_files_are_published_when_node_joins_with_wrong_clock(
    role: Role, skew_s: float
) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "taken", SIZE)
        roles = frozenset(("peer", role))
        machine = world.add_machine(roles=roles, authority=SimAuthority(Random(1)))
        machine.wall_clock.ahead_s = skew_s
        joining = machine.config
        machine.config = replace(joining, join=(), roles=ALL_ROLES)
        await world.start(machine.name)
        path = machine.write_user_file("local", b"local" * SIZE)
        await world.run_on_node(
            machine.name, lambda node: node.import_file(make_import_request(path, "free"))
        )
        await world.run_on_node(
            machine.name, lambda node: node.import_file(make_import_request(path, "taken"))
        )
        await world.kill(machine.name)

        machine.config = joining
        machine.credentials = world.authority.issue_credentials(machine.identity)
        await world.start(machine.name)
        await trio.sleep(30)

        (conflict,) = [
            task for task in world.node(machine.name).services.store_lister.list_tasks() if task.tag
        ]
        assert conflict.name == "taken"
        for task in (TaskQuery("free"), TaskQuery("taken", conflict.tag)):
            await world.run_on_node("n0", partial(export, task))
            assert read(world, "n0", task.cid) == b"local" * SIZE

    async def export(task: TaskQuery, node: SimNode) -> None:
        request = make_export_request(task.cid, task.cid, timeout_s=10.0)
        await node.export(structs.replace(request, task=task))

    run_in_cluster(test)
