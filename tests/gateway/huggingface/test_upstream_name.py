"""Tests that a mirrored model can be listed, deleted and pinned under its upstream name."""

from functools import partial

import pytest
import trio

from gossipcache.errors import EntryNotFound
from gossipcache.model.results import UsageRow
from gossipcache.node.commands import mirrored
from gossipcache.requests import DeleteRequest, PinRequest, TaskQuery
from sim.cluster.client import SimNode
from sim.cluster.machine import ClockError
from sim.faults.injection.injector import FaultInjector
from sim.faults.process import Pause
from tests.gateway.huggingface.test_mirror import (
    CID,
    DAY_S,
    FILES,
    OTHER_SCHEDULER,
    PEER,
    SCHEDULER,
    MirrorScenario,
    ScenarioRunner,
    on_each_gateway,
    run_mirror,
)

__all__ = ["run_mirror"]

MODEL_BYTES = sum(map(len, FILES.values()))


async def download_model(scenario: MirrorScenario, node: str) -> None:
    for path, content in FILES.items():
        assert await scenario.download(node, path, "main") == content


async def list_rows(scenario: MirrorScenario, node_name: str) -> list[UsageRow]:
    async def measure(node: SimNode) -> list[UsageRow]:
        usage = await node.services.usage.measure_usage(node.config.home, [])
        return [row for row in usage.rows if row.reason == "mirrored"]

    return await scenario.cluster.world.run_on_node(node_name, measure)


async def delete_model(node: SimNode, *, local: bool) -> None:
    await node.delete(DeleteRequest(TaskQuery(CID), local=local), or_mirrored=True)


@pytest.mark.slow
@on_each_gateway
def test_delete_local_frees_mirrored_model(run_mirror: ScenarioRunner, gateway: str) -> None:
    async def test(scenario: MirrorScenario) -> None:
        await download_model(scenario, gateway)
        [row] = await list_rows(scenario, gateway)
        assert row.name == CID
        assert row.size >= MODEL_BYTES
        await scenario.cluster.world.run_on_node(gateway, partial(delete_model, local=True))
        await trio.sleep(120)  # Nothing may bring it back.
        assert await list_rows(scenario, gateway) == []
        await download_model(scenario, gateway)

    run_mirror(test)


@pytest.mark.slow
def test_mirrored_model_is_one_row_until_deleted(run_mirror: ScenarioRunner) -> None:
    async def check(node: SimNode) -> None:
        [row] = await node.services.mirrored.list_upstreams("lab/")
        assert (row.name, row.kind) == (CID, "mirror")
        assert row.size >= MODEL_BYTES
        assert await node.services.mirrored.list_upstreams("other/") == ()
        await delete_model(node, local=False)
        assert await node.services.mirrored.list_upstreams("") == ()
        with pytest.raises(EntryNotFound):
            await delete_model(node, local=False)

    async def test(scenario: MirrorScenario) -> None:
        await download_model(scenario, SCHEDULER)
        await scenario.cluster.world.run_on_node(OTHER_SCHEDULER, check)
        assert await list_rows(scenario, SCHEDULER) == []

    run_mirror(test)


@pytest.mark.slow
def test_delete_removes_whole_model_when_holder_has_just_gone_to_sleep(
    run_mirror: ScenarioRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mirrored, "MAX_CONCURRENT_MEMBERS", 1)  # As if it had many files.

    async def delete(node: SimNode) -> None:
        request = DeleteRequest(TaskQuery(CID), timeout_s=3.0)
        with trio.fail_after(request.timeout_s + 1):
            result = await node.delete(request, or_mirrored=True)
        assert {copy.name: copy.dropped for copy in result.copies} == {SCHEDULER: True, PEER: False}
        assert await node.services.mirrored.list_upstreams("") == ()

    async def test(scenario: MirrorScenario) -> None:
        world = scenario.cluster.world
        await download_model(scenario, SCHEDULER)
        await download_model(scenario, PEER)
        await trio.sleep(5.0)  # Let the replicas learn of both copies.
        await FaultInjector(world).inject(Pause(node=PEER, for_s=60.0))
        await world.run_on_node(OTHER_SCHEDULER, delete)
        assert await list_rows(scenario, SCHEDULER) == []

    run_mirror(test)


@pytest.mark.slow
@on_each_gateway
def test_gc_all_frees_mirrored_model(run_mirror: ScenarioRunner, gateway: str) -> None:
    async def test(scenario: MirrorScenario) -> None:
        await download_model(scenario, gateway)
        await scenario.cluster.world.run_on_node(
            gateway, lambda node: node.services.sweeper.sweep_and_collect_garbage(evict_all=True)
        )
        assert await list_rows(scenario, gateway) == []

    run_mirror(test)


@pytest.mark.slow
@pytest.mark.parametrize(("gateway", "pinner"), [(SCHEDULER, OTHER_SCHEDULER), (PEER, PEER)])
def test_pinned_model_outlasts_expiry_and_gc(
    run_mirror: ScenarioRunner, gateway: str, pinner: str
) -> None:
    async def pin(node: SimNode) -> None:
        pinned = await node.pin(PinRequest(TaskQuery(CID)))
        assert pinned.state == "complete"
        assert pinned.size >= MODEL_BYTES

    async def test(scenario: MirrorScenario) -> None:
        world = scenario.cluster.world
        await download_model(scenario, gateway)
        await world.run_on_node(pinner, pin)
        for machine in world.machines.values():
            machine.wall_clock.errors.append(ClockError(ahead_s=40 * DAY_S, since_s=0, rate=0))
        await trio.sleep(120)
        for name in (gateway, pinner):
            await world.run_on_node(
                name, lambda node: node.services.sweeper.sweep_and_collect_garbage(evict_all=True)
            )
        scenario.origin.is_up = False
        await download_model(scenario, pinner)
        assert [row.pinned for row in await list_rows(scenario, pinner)] == [True]

        await world.run_on_node(pinner, lambda node: node.services.pins.unpin(TaskQuery(CID)))
        await world.run_on_node(
            pinner, lambda node: node.services.sweeper.sweep_and_collect_garbage(evict_all=True)
        )
        assert await list_rows(scenario, pinner) == []

    run_mirror(test)
