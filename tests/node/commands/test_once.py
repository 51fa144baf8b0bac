"""Tests for creating a name once per cluster. The scenario `single-flight` covers crashes."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import pytest
import trio

from gossipcache.errors import TimedOut
from gossipcache.model.results import ImportResult, Progress
from gossipcache.model.warnings import NO_QUORUM_WARNING
from gossipcache.requests import DeleteRequest, ImportRequest, TaskQuery
from sim.cluster.client import SimNode
from sim.cluster.machine import NodeKilled
from tests.node.harness import SimCluster, read_content, run_in_cluster

NAME = TaskQuery("kernel", "v1")


@dataclass
class Callers:
    """Calls `create_once` with a `create` that imports the name of its node."""

    world: SimCluster
    creators: list[str] = field(default_factory=list)
    results: list[ImportResult] = field(default_factory=list)
    private: list[str] = field(default_factory=list)
    """The callers that were told to create a private result."""

    async def call(
        self,
        name: str,
        duration_s: float = 5.0,
        timeout_s: float | None = None,
        progress: Callable[[Progress], None] | None = None,
    ) -> None:
        async def create(node: SimNode, if_digest: str | None) -> None:
            self.creators.append(name)
            await trio.sleep(duration_s)
            request = ImportRequest(None, NAME.cid, NAME.tag, if_digest=if_digest)
            oracle = self.world.oracle
            with oracle.track_mutation(oracle.begin_import((NAME.cid, NAME.tag), name.encode())):
                self.results.append(await node.import_bytes(request, name.encode()))

        with suppress(NodeKilled):
            warning = await self.world.run_on_node(
                name,
                lambda node: node.services.once.create_once(
                    NAME, partial(create, node), timeout_s=timeout_s, progress=progress
                ),
            )
            if warning is not None:
                self.private.append(name)


async def delete_local_copy(world: SimCluster, name: str) -> None:
    request = DeleteRequest(NAME, local=True, force=True)
    await world.run_on_node(name, lambda node: node.delete(request))


@pytest.mark.slow
def test_create_once_elects_one_successor_when_claim_of_dead_peer_remains() -> None:
    async def test(world: SimCluster) -> None:
        callers = Callers(world)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(callers.call, "n3", 100.0)
            await trio.sleep(1)
            for name in ("n4", "n5", "n6"):
                nursery.start_soon(callers.call, name)
            await world.kill("n3")
        assert len(callers.creators) == 2

    run_in_cluster(test, peers=4, prefixes=[NAME.cid])


@pytest.mark.slow
def test_create_once_names_claimant_when_it_waits_and_times_out() -> None:
    async def test(world: SimCluster) -> None:
        callers, reports = Callers(world), list[Progress]()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(callers.call, "n0", 10.0, 1.0)
            await trio.sleep(1)
            with pytest.raises(TimedOut, match="n0"):
                await callers.call("n1", timeout_s=2.0, progress=reports.append)
        assert reports[-1].waits_for.startswith("n0")
        assert [result.name for result in callers.results] == [NAME.cid]

    run_in_cluster(test)


def test_create_once_publishes_provisionally_when_quorum_is_lost() -> None:
    async def test(world: SimCluster) -> None:
        callers = Callers(world)
        await world.kill("n1")
        await world.kill("n2")
        await callers.call("n0")
        await callers.call("n0")
        assert [result.warnings for result in callers.results] == [(NO_QUORUM_WARNING,)]

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.parametrize("is_crash", [False, True])
def test_create_once_keeps_name_when_its_holder_is_offline(nodes: int, is_crash: bool) -> None:
    async def test(world: SimCluster) -> None:
        callers = Callers(world)
        await callers.call("n1")
        await (world.kill if is_crash else world.stop)("n1")
        for _ in range(2):  # Before and after it has been declared dead.
            await callers.call("n0")
            await trio.sleep(30)
        await world.start("n1")
        await callers.call("n0")
        assert callers.creators == ["n1"]
        assert callers.private[:2] == ["n0", "n0"]
        assert await read_content(world, "n0", NAME.cid, tag=NAME.tag) == b"n1"

    run_in_cluster(test, nodes=nodes)


@pytest.mark.slow
def test_create_once_keeps_name_when_others_restart_while_holder_is_offline() -> None:
    async def test(world: SimCluster) -> None:
        holder = world.add_machine(roles=frozenset({"peer"})).name
        await world.start(holder)
        await world.wait_converged(4)
        callers = Callers(world)
        await callers.call("n0")
        await read_content(world, holder, NAME.cid, tag=NAME.tag)
        await delete_local_copy(world, "n0")
        await world.stop(holder)
        for name in ("n1", "n2", "n0"):
            await world.stop(name)
            await world.start(name)
            await trio.sleep(10)
        await callers.call("n1")
        assert (callers.creators, callers.private) == (["n0"], ["n1"])

    run_in_cluster(test)


@pytest.mark.slow
def test_create_once_replaces_name_when_its_holder_is_forgotten() -> None:
    async def test(world: SimCluster) -> None:
        callers = Callers(world)
        await callers.call("n3")
        await world.kill("n3")
        await world.wait_converged(3)
        await world.run_on_node("n0", lambda node: node.services.forgetter.forget(["n3"]))
        newcomer = world.add_machine().name
        await world.start(newcomer)
        await callers.call(newcomer)
        assert (callers.creators, callers.private) == (["n3", newcomer], [])
        assert await read_content(world, "n1", NAME.cid, tag=NAME.tag) == newcomer.encode()

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
@pytest.mark.parametrize("is_other_offline", [False, True])
def test_create_once_replaces_name_when_its_content_was_evicted(is_other_offline: bool) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", NAME.cid, 100, tag=NAME.tag, retention="cache")
        await delete_local_copy(world, "n1")
        if is_other_offline:
            await world.stop("n2")
        callers = Callers(world)
        await callers.call("n0")
        assert (callers.creators, callers.private) == (["n0"], [])
        assert await read_content(world, "n1", NAME.cid, tag=NAME.tag) == b"n0"

    run_in_cluster(test)


def test_create_once_creates_name_when_all_other_members_are_dead() -> None:
    async def test(world: SimCluster) -> None:
        callers = Callers(world)
        await world.kill("n1")
        await trio.sleep(30)  # Until it has been declared dead.
        await callers.call("n0")
        assert callers.creators == ["n0"]

    run_in_cluster(test, nodes=1, peers=1)


@pytest.mark.slow
def test_create_once_takes_over_when_claimant_restarts_within_the_second_of_its_start() -> None:
    async def test(world: SimCluster) -> None:
        callers = Callers(world)
        await world.kill("n0")
        await trio.sleep(1.01 - world.node("n1").services.env.wall_time() % 1)
        await world.start("n0")
        process_id = world.node("n0").services.membership.me.process_id
        async with trio.open_nursery() as nursery:
            nursery.start_soon(callers.call, "n0", 100.0)
            await trio.sleep(0.5)
            assert callers.creators == ["n0"]
            await world.kill("n0")
        await world.start("n0")
        assert world.node("n0").services.membership.me.process_id == process_id
        await callers.call("n1", timeout_s=20.0)
        assert callers.creators == ["n0", "n1"]

    run_in_cluster(test)
