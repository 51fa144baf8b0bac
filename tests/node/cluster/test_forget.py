"""Tests for forgetting members without `cluster forget`: `forget_after` and `cluster leave`."""

from __future__ import annotations

import pytest
import trio

from gossipcache.errors import NotPermitted
from gossipcache.protocol.messages.records import ForgetRequest, ForgetResponse
from tests.node.harness import SimCluster, run_in_cluster

SIZE = 3000


@pytest.mark.slow
@pytest.mark.parametrize(("dead_count", "is_forgotten"), [(2, True), (3, False)])
def test_forget_after_applies_only_when_majority_is_left(
    dead_count: int, is_forgotten: bool
) -> None:
    async def test(world: SimCluster) -> None:
        await world.run_on_node("n0", lambda node: node.change_cluster_policy(forget_after_s=60))
        await trio.sleep(5.0)
        for name in world.running_names()[-dead_count:]:
            await world.kill(name)
        await trio.sleep(55.0)
        assert world.node("n0").services.record_server.is_degraded
        await trio.sleep(45.0)
        assert world.node("n0").services.record_server.is_degraded != is_forgotten
        assert len(world.node("n1").members()) == (3 if is_forgotten else 5)

    run_in_cluster(test, nodes=5)


@pytest.mark.slow
def test_members_forget_node_when_it_leaves() -> None:
    async def test(world: SimCluster) -> None:
        for name in ("n2", "n3"):
            await world.import_content(name, f"from-{name}", SIZE)
            await world.run_on_node(name, lambda node: node.drain(leave=True))
            assert name in [member.name for member in world.node("n0").members()]
            await world.stop(name)
            await trio.sleep(5.0)
            await world.export("n0", f"from-{name}")
        assert {member.name for member in world.node("n1").members()} == {"n0", "n1"}
        assert all(copy.dropped for copy in (await world.delete("n1", "from-n3")).copies)

    run_in_cluster(test, peers=1, prefixes=["from-"])


def test_forget_request_is_refused_when_peer_names_another_node() -> None:
    async def test(world: SimCluster) -> None:
        scheduler = world.machines["n0"].identity.node_id
        request = ForgetRequest(nodes=(scheduler,))
        with pytest.raises(NotPermitted):
            await world.run_on_node(
                "n1",
                lambda node: node.services.transport.request(scheduler, request, ForgetResponse, 5),
            )

    run_in_cluster(test, nodes=1, peers=1)
