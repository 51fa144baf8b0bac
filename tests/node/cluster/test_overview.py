"""Tests for collecting the status of the members."""

from typing import Any
from unittest.mock import patch

import pytest
import trio
from msgspec.structs import replace

from gossipcache.model.results import ClusterOverview, MemberOverview
from gossipcache.node.cluster import overview
from gossipcache.protocol.messages.diagnostics import StatusRequest
from gossipcache.system.metrics import TRAFFIC_INTERVAL_S, TRAFFIC_INTERVALS
from sim.faults import Partition
from sim.faults.injection.injector import FaultInjector
from tests.node.harness import (
    SendRequest,
    SimCluster,
    intercept_requests,
    record_requests,
    run_in_cluster,
)

SIZE = 2**20


async def collect(world: SimCluster, machine: str = "n0") -> ClusterOverview:
    return await world.run_on_node(machine, lambda node: node.services.status_poller.collect())


def find(result: ClusterOverview, name: str) -> MemberOverview:
    return next(member for member in result.members if member.name == name)


@pytest.mark.slow
def test_overview_reports_traffic_from_before_first_request() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "model", SIZE, copies=1)
        await world.export("n2", "model")
        await trio.sleep(3 * TRAFFIC_INTERVAL_S)
        result = await collect(world)
        assert (result.epoch, result.degraded, result.problems) == (1, False, ())
        sender, receiver = find(result, "n1").usage, find(result, "n2").usage
        assert sender is not None
        assert receiver is not None
        assert min(sender.store_bytes, receiver.store_bytes) >= SIZE
        for rates in (sender.send_rates, receiver.receive_rates):
            assert rates[0] == 0
            assert SIZE - 10 < sum(rates) * TRAFFIC_INTERVAL_S <= SIZE

        await trio.sleep((TRAFFIC_INTERVALS - 4) * TRAFFIC_INTERVAL_S)
        for _ in range(6):  # The history reaches the limit of the message, and then expires.
            member = find(await collect(world), "n1")
            assert not member.failure
            await trio.sleep(TRAFFIC_INTERVAL_S)
        assert member.usage is not None
        assert member.usage.send_rates == ()

    run_in_cluster(test)


def test_overview_lists_offline_member_when_node_restarts() -> None:
    async def test(world: SimCluster) -> None:
        await trio.sleep(5.0)
        await world.stop("n1")
        await world.stop("n0")
        await world.start("n0")
        member = find(await collect(world), "n1")
        assert (member.state, member.usage) == ("left", None)

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_overview_keeps_last_status_when_member_is_unreachable() -> None:
    async def test(world: SimCluster) -> None:
        await collect(world)
        await FaultInjector(world).inject(Partition(island=("n2",), for_s=90))
        for _ in range(30):
            await trio.sleep(2)
            with trio.fail_after(overview.RESPONSE_WAIT_S + 0.1):
                member = find(await collect(world), "n2")
        assert (member.state, bool(member.failure), bool(member.offline_s)) == ("dead", True, True)
        assert member.usage is not None
        assert member.usage.age_s >= 60
        assert (await collect(world, "n2")).degraded

    run_in_cluster(test)


@pytest.mark.slow
def test_members_take_turns_and_are_polled_only_on_demand() -> None:
    async def test(world: SimCluster) -> None:
        for _ in range(5):
            await world.start(world.add_machine(roles=frozenset(("peer",))).name)
        await trio.sleep(10)
        with (
            patch.object(overview, "MAX_POLLS_PER_INTERVAL", 2),
            record_requests(world, "n0", StatusRequest) as requests,
        ):
            for _ in range(5):
                for _viewer in range(3):
                    result = await collect(world)
                await trio.sleep(overview.POLL_INTERVAL_S)
            await trio.sleep(60)
        assert [member.usage is not None for member in result.members] == [True] * 6
        assert len(requests) <= 5 * (2 + 1)  # The scheduler does not wait for a turn.

    run_in_cluster(test, nodes=1)


def test_overview_ignores_state_of_records_when_peer_reports_it() -> None:
    async def test(world: SimCluster) -> None:
        await world.start(world.add_machine(roles=frozenset(("peer",))).name)
        await trio.sleep(10)
        peer = world.node("n1").node_id

        async def falsify(target: str, _request: StatusRequest, send: SendRequest) -> Any:
            response = await send()
            if target == "n1":
                return replace(response, epoch=9, is_degraded=True, offline=(peer,))
            return response

        with intercept_requests(world, "n0", StatusRequest, falsify):
            result = await collect(world)
        assert find(result, "n1").usage is not None
        assert (result.epoch, result.degraded, result.problems) == (1, False, ())

    run_in_cluster(test, nodes=1)
