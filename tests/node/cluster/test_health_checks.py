"""Tests for the clock offset and reachability checks."""

from functools import partial

import pytest
import trio

from gossipcache.errors import Busy
from gossipcache.model.ids import Address
from gossipcache.protocol.messages.diagnostics import NONCE_BYTES, DialBackRequest, DialBackResponse
from sim.cluster.client import SimNode
from sim.faults.injection.injector import FaultInjector
from sim.faults.network import DatagramsBlocked, Isolation, MtuBlackHole
from tests.node.harness import SimCluster, make_import_request, run_in_cluster


def test_clock_offset_is_within_error_bound_when_clocks_agree() -> None:
    async def test(world: SimCluster) -> None:
        views = await world.run_on_node(
            "n0", lambda node: node.services.health.measure_clock_skews()
        )
        assert sorted(view.name for view in views) == ["n1", "n2"]
        assert all(abs(view.skew_s) <= view.within_s + 0.001 for view in views)

    run_in_cluster(test)


def test_clock_offsets_omit_unresponsive_members() -> None:
    async def test(world: SimCluster) -> None:
        await world.kill("n2")
        views = await world.run_on_node(
            "n0", lambda node: node.services.health.measure_clock_skews()
        )
        assert [view.name for view in views] == ["n1"]

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("blocked", [False, True])
def test_reachability_check_detects_blocked_udp(blocked: bool) -> None:
    async def test(world: SimCluster) -> None:
        if blocked:
            await FaultInjector(world).inject(DatagramsBlocked(node="n0", for_s=100.0))
        views = await world.run_on_node(
            "n0", lambda node: node.services.health.check_reachability()
        )
        found = [(view.name, view.failure, view.datagrams) for view in views]
        assert sorted(found) == [("n1", "", not blocked), ("n2", "", not blocked)]

    run_in_cluster(test)


@pytest.mark.slow
def test_path_check_reports_black_hole_but_omits_unreachable_member() -> None:
    async def test(world: SimCluster) -> None:
        await FaultInjector(world).inject(MtuBlackHole(node="n1", mtu_bytes=1400, for_s=100.0))
        await FaultInjector(world).inject(Isolation(node="n2", for_s=100.0))
        views = await world.run_on_node("n0", lambda node: node.services.health.check_paths())
        assert {view.name: view.ok for view in views} == {"n1": False, "n3": True}

    run_in_cluster(test, nodes=4)


@pytest.mark.slow
def test_import_warns_when_node_is_unreachable() -> None:
    async def test(world: SimCluster) -> None:
        world.add_machine(advertise=Address("10.0.0.4", 9))
        await world.start("n3")
        await world.wait_converged(4)
        for name, expected in (("n0", 0), ("n3", 1)):
            path = world.machines[name].write_user_file("f", b"hello")
            request = make_import_request(path, "f")
            done = await world.run_on_node(name, partial(SimNode.import_file, request=request))
            assert len(done.warnings) == expected
        assert "10.0.0.4:9" in done.warnings[0]

    run_in_cluster(test)


@pytest.mark.slow
def test_dial_back_requests_are_rate_limited() -> None:
    async def test(world: SimCluster) -> None:
        links = world.node("n0").services.transport
        other = world.node("n1").services.node_id
        question = DialBackRequest(nonce=bytes(NONCE_BYTES), timeout_ms=1000)

        async def count_answers() -> int:
            for count in range(100):
                try:
                    await links.request(other, question, DialBackResponse, 2.0)
                except Busy:
                    return count
            return 100

        assert 20 <= await count_answers() <= 25
        await trio.sleep(5)
        assert 5 <= await count_answers() <= 10

    run_in_cluster(test)
