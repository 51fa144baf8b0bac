"""Tests for Sybil attacks, in which one peer controls many keys."""

import pytest
import trio

from gossipcache.protocol.messages.schedule import PieceNeed
from gossipcache.schedule import holder_table
from tests.fakes.identities import identity
from tests.fakes.manifests import make_signed_manifest
from tests.node.harness import SimCluster, run_in_cluster
from tests.node.helpers import delete_local, get_current
from tests.schedule.fixtures import SchedulerHarness, make_entry
from tests.security.scenario import AttackScenario, run_scenario
from tests.security.test_malicious_members import get_member, make_accusation


@pytest.mark.slow
def test_sybil_accusations_do_not_kill_node() -> None:
    async def test(cluster: AttackScenario) -> None:
        await cluster.start(3)
        keys = [cluster.add_member(("peer",)) for _ in range(2)]
        for key in keys:
            await cluster.world.start(key.name)
        everybody = {"alive"}
        await cluster.world.expect_eventually(
            "the keys are members",
            lambda: all(cluster.states(key.name) == everybody for key in keys),
            within_s=30.0,
        )
        states: set[str] = set()
        for _ in range(10):
            victim = get_member(cluster, "n0")
            for key in keys:
                await cluster.notify(key.name, make_accusation(key, victim, "dead"), ["n1", "n2"])
            await trio.sleep(0.1)
            states |= cluster.states("n0")
        assert "dead" not in states

    run_scenario(test)


@pytest.mark.slow
def test_fake_holders_do_not_hide_publisher() -> None:
    replica, publisher = SchedulerHarness(), identity(1)
    task = make_signed_manifest("model", publisher=publisher)
    replica.add_records(task)
    for node in (*(identity(number) for number in range(1000, 2000)), publisher):
        replica.announce(node, make_entry(task))
    named = replica.scheduler.find_holders(task.task_id).holders
    assert named[0].node_id == publisher.node_id
    child = identity(2)
    stalled = PieceNeed(is_blocked=True)
    assert publisher.node_id in replica.register(child, task, need=stalled).parents


def test_announcement_flood_leaves_capacity_for_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holder_table, "MAX_TOTAL_ENTRIES", 20)
    replica, honest, attacker = SchedulerHarness(), identity(1), identity(2)
    tasks = [make_entry(make_signed_manifest(str(number))) for number in range(30)]
    assert len(replica.announce(attacker, *tasks).refused) == 10
    assert len(replica.announce(honest, *tasks).refused) == 20
    replica.scheduler.on_member_down(attacker.node_id, replica.now)
    assert len(replica.announce(honest, *tasks).refused) == 10


@pytest.mark.slow
def test_fake_announcements_do_not_allow_evicting_last_copy() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "model", 10_000)
        stored = get_current(world, "n0", "model")
        for key in ("n1", "n2"):
            scheduler_client = world.node(key).services.scheduler_client
            scheduler_client.announce(make_entry(stored.signed))
            assert not await scheduler_client.flush_all([stored.task_id], 5.0)
        assert not await delete_local(world, "n0", "model")
        await world.export("n2", "model", sync=True)
        assert await delete_local(world, "n0", "model")

    run_in_cluster(test)
