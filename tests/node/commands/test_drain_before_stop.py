"""Tests for `--drain-timeout`, which must suit both a restart and a node that never returns."""

import pytest
import trio

from gossipcache.dht.records.acceptor import NEXT_RING_KEY
from gossipcache.model.config import StoreConfig
from gossipcache.node.commands import drain
from gossipcache.protocol.messages.paxos import PaxosPrepareRequest
from tests.node.cluster.test_standby import add_volunteer
from tests.node.commands.test_drain import LONG, SIZE, SLOW, list_holders
from tests.node.harness import SimCluster, record_requests, run_in_cluster
from tests.node.helpers import delete_local

TIMEOUT_S = 300.0
SETTLE_S = 30.0


async def terminate(world: SimCluster, *names: str, timeout_s: float = TIMEOUT_S) -> None:
    """Drain and stop nodes concurrently, as SIGTERM does."""

    async def drain_and_stop(name: str) -> None:
        await world.run_on_node(
            name, lambda node: node.services.drainer.drain_before_stop(timeout_s)
        )
        await world.stop(name)

    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(drain_and_stop, name)


async def expect_quorum(world: SimCluster, *cids: str) -> None:
    await trio.sleep(SETTLE_S)
    name = world.running_names()[0]
    assert not (await world.import_content(name, "new", SIZE)).warnings
    for cid in cids:
        assert not (await world.export(name, cid)).warnings
    status = world.node(name).services.status.describe_node()
    assert (status.epoch, status.degraded) == (1, False)


@pytest.mark.slow
@pytest.mark.parametrize("downtime_s", [1.0, 100.0])
def test_rolling_restart_copies_only_last_copies(downtime_s: float) -> None:
    async def test(world: SimCluster) -> None:
        for name in world.running_names():
            await world.import_content(name, f"safe-{name}", SIZE, copies=2)
        await world.import_content("n0", "single", SIZE)
        holders = {name: list_holders(world, f"safe-{name}") for name in world.running_names()}
        for name in holders:
            await terminate(world, name)
            await trio.sleep(downtime_s)
            await world.start(name)
            await trio.sleep(5)
        assert {name: list_holders(world, f"safe-{name}") for name in holders} == holders
        assert len(list_holders(world, "single")) == 2
        await expect_quorum(world, "single")

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_scale_down_keeps_files_and_quorum_when_all_holders_stop(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def test(world: SimCluster) -> None:
        *leaving, _ = world.running_names()
        await world.import_content("n0", "shared", SIZE)
        for name in leaving:
            await world.export(name, "shared", sync=True)
            await world.import_content(name, f"only-{name}", SIZE)
        await terminate(world, *leaving)
        assert not [record for record in caplog.records if record.name == drain.__name__]
        await expect_quorum(world, "shared", *(f"only-{name}" for name in leaving))

    run_in_cluster(test, nodes=6)


@pytest.mark.slow
def test_scale_down_does_not_rely_on_node_that_is_still_draining() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "shared", SIZE)
        await world.export("n1", "shared", sync=True)
        await world.run_on_node(
            "n0", lambda node: node.services.drainer.drain_before_stop(TIMEOUT_S)
        )
        await terminate(world, "n1")
        await world.stop("n0")
        await expect_quorum(world, "shared")

    run_in_cluster(test)


@pytest.mark.parametrize("moment", ["membership known", "ring proposed"])
def test_scale_down_keeps_quorum_when_node_is_still_joining(moment: str) -> None:
    async def test(world: SimCluster) -> None:
        def has_moment_come() -> bool:
            if moment == "ring proposed":
                return any(NEXT_RING_KEY in request.keys for request in prepares)
            return len(world.node("n1").services.membership.schedulers()) == 2

        with record_requests(world, "n0", PaxosPrepareRequest) as prepares:
            await world.start(world.add_machine().name)
            await world.wait_for(moment, has_moment_come, 1.0, 0.0001)
        assert not world.node("n1").services.record_server.is_needed
        await terminate(world, "n1")
        await expect_quorum(world)

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_eviction_does_not_rely_on_node_that_is_still_draining() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "shared", SIZE)
        await world.run_on_node(
            "n0", lambda node: node.services.drainer.drain_before_stop(TIMEOUT_S)
        )
        assert not await delete_local(world, "n1", "shared")

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_scale_down_waits_for_standby_when_all_schedulers_stop() -> None:
    async def test(world: SimCluster) -> None:
        schedulers = world.running_names()
        await add_volunteer(world)
        await world.import_content("n0", "model", SIZE)
        await terminate(world, *schedulers)
        await expect_quorum(world, "model")

    run_in_cluster(test, nodes=5)


@pytest.mark.slow
def test_scale_down_restores_copies_after_grace_period() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "model", SIZE, copies=2)
        await terminate(world, "n0")
        assert len(list_holders(world, "model")) == 1
        await trio.sleep(200)
        assert len(list_holders(world, "model")) == 2

    run_in_cluster(test, nodes=4, store=StoreConfig(repair_grace_period_s=60.0))


@pytest.mark.slow
def test_shutdown_of_whole_cluster_does_not_wait_for_timeout() -> None:
    async def test(world: SimCluster) -> None:
        names = world.running_names()
        await world.import_content("n0", "model", SIZE)
        with trio.fail_after(SETTLE_S):
            await terminate(world, *names)
        await world.start_all(names)
        await expect_quorum(world, "model")

    run_in_cluster(test)


@pytest.mark.slow
def test_drain_hands_off_records_when_copies_time_out() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "long", LONG)
        with trio.fail_after(6):
            await terminate(world, "n0", timeout_s=3)
        assert not list_holders(world, "long")
        await expect_quorum(world)

    run_in_cluster(test, nodes=2, transfer=SLOW)
