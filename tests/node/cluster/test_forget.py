"""Tests for forgetting members: after a reinstall, by `forget_after` and by `cluster leave`."""

import shlex
from dataclasses import replace
from functools import partial

import pytest
import trio

from gossipcache.errors import Conflict, NodeUnreachable, NotPermitted, QuorumLost
from gossipcache.node.members import REJOIN_PERIOD_S
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.records import ForgetRequest, ForgetResponse
from sim.faults.injection.injector import FaultInjector
from sim.faults.process import Pause
from tests.node.harness import SimCluster, intercept_requests, run_in_cluster
from tests.node.helpers import list_complete

SIZE = 3000


async def reinstall(world: SimCluster, old: str, name: str) -> str:
    """Replace a machine's node with a new one of the same name and address, and return that."""
    await world.stop(old)
    previous = world.machines[old]
    machine = world.add_machine(name=name, listen=previous.config.listen)
    machine.ip = previous.ip
    await world.start(machine.name)
    await trio.sleep(15.0)
    return machine.name


async def forget_as_hinted(world: SimCluster, machine: str) -> None:
    (problem,) = world.node(machine).services.status.list_problems()
    names = shlex.split(problem.hint.partition("cluster forget ")[2].removesuffix("'"))
    await world.run_on_node(machine, lambda node: node.services.forgetter.forget(names))


@pytest.mark.slow
@pytest.mark.parametrize("runs_on_new", [False, True])
@pytest.mark.parametrize(("lost", "survivor"), [("n0", "n1"), ("n1", "n0")])
def test_hinted_forget_restores_cluster_when_one_of_two_is_reinstalled(
    lost: str, survivor: str, runs_on_new: bool
) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content(lost, "report", SIZE, copies=2)
        new = await reinstall(world, lost, lost)
        await forget_as_hinted(world, new if runs_on_new else survivor)
        await trio.sleep(20.0)
        assert list_complete(world, new) == ["report"]
        assert not world.node(survivor).services.status.list_problems()
        assert not world.node(new).services.status.list_problems()
        assert not (await world.import_content(new, "later", SIZE)).warnings

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_offline_member_keeps_its_name_when_node_restarts() -> None:
    async def test(world: SimCluster) -> None:
        await trio.sleep(5.0)
        await world.stop("n1")
        await world.stop("n0")
        await world.start("n0")
        await trio.sleep(30.0)
        problems = world.node("n0").services.status.list_problems()
        (lost,) = (problem for problem in problems if problem.code == QuorumLost.code)
        assert "n1" in lost.message
        for problem in problems:
            assert "forget" not in problem.hint, "the other machine may still be booting"
        reachable = {
            member.name: member.reachable
            for member in world.node("n0").services.status.list_members()
        }
        assert reachable == {"n0": True, "n1": False}
        await trio.sleep(REJOIN_PERIOD_S)
        assert any(
            "forget n1'" in problem.hint
            for problem in world.node("n0").services.status.list_problems()
        )
        result = await world.run_on_node("n0", lambda node: node.services.forgetter.forget(["n1"]))
        assert [node.name for node in result.forgotten] == ["n1"]
        assert [member.name for member in world.node("n0").services.status.list_members()] == ["n0"]

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_forget_selects_all_offline_members_when_name_is_shared() -> None:
    async def test(world: SimCluster) -> None:
        second = await reinstall(world, "n1", "n1")
        await reinstall(world, second, "n1")
        result = await world.run_on_node("n0", lambda node: node.services.forgetter.forget(["n1"]))
        assert len(result.forgotten) == 2
        assert [member.state for member in world.node("n0").services.status.list_members()] == [
            "alive"
        ] * 2
        with pytest.raises(Conflict):
            await world.run_on_node("n0", lambda node: node.services.forgetter.forget(["n1"]))

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["n0", "n2"])
def test_copies_are_restored_without_forget_when_one_of_three_is_reinstalled(lost: str) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content(lost, "report", SIZE, copies=3)
        new = await reinstall(world, lost, lost)
        await trio.sleep(10.0)
        assert list_complete(world, new) == ["report"]
        assert not world.node("n1").services.status.list_problems()

    run_in_cluster(test)


@pytest.mark.slow
def test_forgotten_member_does_not_delay_repair_when_survivor_restarts() -> None:
    async def test(world: SimCluster) -> None:
        await trio.sleep(5.0)
        await world.stop("n1")
        await world.forget_stopped_machines()
        names = [f"file-{number}" for number in range(6)]  # So that n0 owns some.
        for name in names:
            await world.import_content("n0", name, SIZE, copies=2)
        await trio.sleep(5.0)
        await world.stop("n0")
        await world.start("n0")
        new = world.add_machine().name
        await world.start(new)
        await trio.sleep(25.0)
        assert list_complete(world, new) == names

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_forgotten_member_rejoins_when_survivor_has_restarted() -> None:
    async def test(world: SimCluster) -> None:
        await trio.sleep(5.0)
        await world.stop("n0")
        await world.forget_stopped_machines()
        await trio.sleep(5.0)
        await world.stop("n1")
        for machine in world.machines.values():
            machine.config = replace(machine.config, join=())  # Only saved members remain.
        await world.start("n1")
        await world.start("n0")
        await world.wait_converged(2)

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize(("dead_count", "is_forgotten"), [(2, True), (3, False)])
def test_forget_after_applies_only_when_majority_is_left(
    dead_count: int, is_forgotten: bool
) -> None:
    async def test(world: SimCluster) -> None:
        await world.run_on_node(
            "n0", lambda node: node.services.admin.change_policy(forget_after_s=60)
        )
        await trio.sleep(5.0)
        for name in world.running_names()[-dead_count:]:
            await world.kill(name)
        await trio.sleep(55.0)
        assert world.node("n0").services.record_server.is_degraded
        await trio.sleep(45.0)
        assert world.node("n0").services.record_server.is_degraded != is_forgotten
        assert len(world.node("n1").services.status.list_members()) == (3 if is_forgotten else 5)

    run_in_cluster(test, nodes=5)


@pytest.mark.slow
def test_members_forget_node_when_it_leaves() -> None:
    async def test(world: SimCluster) -> None:
        for name in ("n2", "n3"):
            await world.import_content(name, f"from-{name}", SIZE)
            await world.run_on_node(name, lambda node: node.drain(leave=True))
            assert name in [
                member.name for member in world.node("n0").services.status.list_members()
            ]
            await world.stop(name)
            await trio.sleep(5.0)
            await world.export("n0", f"from-{name}")
        assert {member.name for member in world.node("n1").services.status.list_members()} == {
            "n0",
            "n1",
        }
        assert all(copy.dropped for copy in (await world.delete("n1", "from-n3")).copies)

    run_in_cluster(test, peers=1, prefixes=["from-"])


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_export_does_not_wait_for_forgotten_member_when_reader_joined_later(restarts: bool) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "report", 300_000)
        await world.kill("n1")
        await trio.sleep(30.0)
        await world.run_on_node("n0", lambda node: node.services.forgetter.forget(["n1"]))
        if restarts:
            await world.stop("n0")
            await world.start("n0")
        reader = world.add_machine().name
        await world.start(reader)
        await trio.sleep(15.0)
        with trio.fail_after(15.0), pytest.raises(NodeUnreachable):
            await world.export(reader, "report")

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_member_stays_forgotten_when_request_arrives_before_news_of_its_death() -> None:
    async def test(world: SimCluster) -> None:
        lost = world.machines["n2"].identity.node_id
        await trio.sleep(5.0)
        await world.kill("n2")
        assert {member.state for member in world.node("n1").services.status.list_members()} == {
            "alive"
        }
        await world.run_on_node("n0", lambda node: node.services.forgetter.broadcast([lost]))
        await trio.sleep(30.0)
        assert {member.name for member in world.node("n1").services.status.list_members()} == {
            "n0",
            "n1",
        }

    run_in_cluster(test, nodes=3)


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


@pytest.mark.slow
def test_node_that_leaves_tells_a_suspect_but_not_a_dead_member() -> None:
    async def test(world: SimCluster) -> None:
        services = world.node("n3").services
        told = []

        async def record_target(target: str, _request: Message, _send: object) -> ForgetResponse:
            told.append(target)
            return ForgetResponse()

        def has_state(name: str, state: str) -> bool:
            members = services.membership.members()
            return any(member.name == name and member.state == state for member in members)

        for name, state in (("n1", "dead"), ("n2", "suspect")):
            await FaultInjector(world).inject(Pause(node=name, for_s=120.0))
            await world.wait_for(f"{name} is {state}", partial(has_state, name, state), 60.0)
        with intercept_requests(world, "n3", ForgetRequest, record_target):
            await services.forgetter.broadcast([services.members.node_id])
        assert sorted(told) == ["n0", "n2", "n3"]

    run_in_cluster(test, nodes=4)
