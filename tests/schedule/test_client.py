"""Tests for `SchedulerClient` against real schedulers on a fake network."""

import pytest
import trio
from trio.testing import MockClock

from gossipcache.errors import EntryNotFound, NodeUnreachable
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.net.interface import Peer
from gossipcache.protocol.messages.schedule import (
    MAX_TASKS_PER_MESSAGE,
    MIN_COPIES_LIMIT,
    AnnounceRequest,
    AssignParents,
    HolderEntry,
    HoldersRequest,
    HoldersResponse,
    RegisterPeerRequest,
    ReportPiecesRequest,
)
from gossipcache.protocol.swarm import PieceReport
from gossipcache.schedule.announcer import HEARTBEAT_INTERVAL_S
from gossipcache.schedule.client import (
    SLOW_REPLICA_QUORUM_WAIT_S,
    SLOW_REPLICA_WAIT_S,
    HolderLookup,
    SchedulerClient,
)
from tests.fakes.identities import identity
from tests.fakes.manifests import make_signed_manifest, make_signed_tombstone
from tests.schedule.fixtures import FakeRecord, FixedRing, SchedulerCluster, make_entry

TASK = make_signed_manifest("a")
REPLICA_1, REPLICA_2, REPLICA_3, SEED, CHILD = (
    identity(number).node_id for number in (101, 102, 103, 2, 3)
)


class Scenario:
    """Three replicas, a seed that has announced `TASK`, and a child."""

    def __init__(
        self, cluster: SchedulerCluster, seed: SchedulerClient, child: SchedulerClient
    ) -> None:
        self.cluster, self.seed, self.child = cluster, seed, child

    def count_requests(self, message_type: type, replica: NodeId) -> int:
        return sum(
            target == replica and isinstance(message, message_type)
            for _, target, message in self.cluster.board.sent
        )


async def start_scenario(nursery: trio.Nursery) -> Scenario:
    cluster = SchedulerCluster()
    for number in (101, 102, 103):
        await cluster.start_node(nursery, number, replica=True)
    seed = await cluster.start_node(nursery, 2)
    child = await cluster.start_node(nursery, 3)
    cluster.publish(TASK)
    seed.announce(make_entry(TASK))
    assert not await seed.flush_all([TASK.task_id], 5.0)
    return Scenario(cluster, seed, child)


async def test_flushed_announcement_is_visible_to_all_nodes(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    expected = (HolderEntry(SEED, 8, complete=True),)
    assert (await scenario.child.find_holders(TASK.task_id, 5.0)).online == expected
    assert (await scenario.seed.find_holders(TASK.task_id, 5.0)).online == expected


async def test_withdrawn_task_has_no_holders(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    scenario.seed.withdraw(TASK.task_id)
    await trio.sleep(1.0)
    assert await scenario.child.find_holders(TASK.task_id, 5.0) == HolderLookup(
        online=(), has_all_pieces=False
    )


async def test_unreachable_replicas_do_not_block_flush_or_lookup(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    scenario.cluster.kill(101)
    scenario.cluster.board.silence(REPLICA_2)
    other = make_signed_manifest("b")
    scenario.seed.announce(make_entry(other))
    assert not await scenario.seed.flush_all([other.task_id], 6.0)
    started_at = trio.current_time()
    assert (await scenario.child.find_holders(other.task_id, 5.0)).online == (
        HolderEntry(SEED, 8, complete=True),
    )
    assert trio.current_time() - started_at < 1.0


@pytest.mark.parametrize(
    ("silent", "wait_s"), [(1, SLOW_REPLICA_QUORUM_WAIT_S), (2, SLOW_REPLICA_WAIT_S)]
)
async def test_lookup_waits_longer_without_majority(
    nursery: trio.Nursery, autojump_clock: MockClock, silent: int, wait_s: float
) -> None:
    scenario = await start_scenario(nursery)
    for replica in (REPLICA_2, REPLICA_3)[:silent]:
        scenario.cluster.board.silence(replica)
    started_at = trio.current_time()
    assert (await scenario.child.find_holders(TASK.task_id, 5.0)).online
    assert trio.current_time() - started_at == pytest.approx(wait_s, abs=0.01)


async def test_lookup_queries_each_replica_once_in_redirect_loop(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)

    async def redirect(_peer: Peer, _message: HoldersRequest) -> HoldersResponse:
        return HoldersResponse(holders=(), replicas=(REPLICA_1,))

    for number in (101, 102, 103):
        scenario.cluster.board.join(identity(number)).register_handler(HoldersRequest, redirect)
    with pytest.raises(NodeUnreachable):
        await scenario.child.find_holders(TASK.task_id, 5.0)
    assert [
        scenario.count_requests(HoldersRequest, replica)
        for replica in (REPLICA_1, REPLICA_2, REPLICA_3)
    ] == [1, 1, 1]


async def test_flush_waits_until_replica_recovers(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    for number in (101, 102, 103):
        scenario.cluster.kill(number)
    other = make_signed_manifest("b")
    scenario.cluster.publish(other)
    scenario.seed.announce(make_entry(other))
    nursery.start_soon(scenario.seed.flush_all, [other.task_id], 10.0)
    await trio.sleep(2.0)
    scenario.cluster.board.revive(REPLICA_1, REPLICA_2, REPLICA_3)
    await trio.sleep(5.0)
    assert scenario.seed.is_confirmed(other.task_id)


async def test_flush_and_lookup_fail_when_all_replicas_are_down(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    for number in (101, 102, 103):
        scenario.cluster.kill(number)
    with pytest.raises(NodeUnreachable):
        await scenario.child.find_holders(TASK.task_id, 5.0)
    other = make_signed_manifest("b")
    scenario.seed.announce(make_entry(other))
    assert await scenario.seed.flush_all([other.task_id], 5.0) == {other.task_id}


async def test_flush_does_not_wait_for_hung_replica(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    scenario.cluster.board.silence(REPLICA_2)
    other = make_signed_manifest("b")
    scenario.cluster.publish(other)
    scenario.seed.announce(make_entry(other))
    with trio.fail_after(0.5):
        assert not await scenario.seed.flush_all([other.task_id], 5.0)
    assert scenario.seed.is_confirmed(other.task_id)


async def test_holder_of_replaced_task_loses_confirmation(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    scenario.cluster.publish(make_signed_manifest("a", generation=2))
    await trio.sleep(10)
    assert not scenario.seed.is_confirmed(TASK.task_id)
    assert (SEED, TASK.task_id) in scenario.cluster.changed
    assert scenario.count_requests(AnnounceRequest, REPLICA_1) == 1


async def test_heartbeats_renew_expires_at_holder_dies(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    await trio.sleep(300)
    assert (await scenario.child.find_holders(TASK.task_id, 5.0)).online
    scenario.cluster.kill(2)
    await trio.sleep(31)
    assert (await scenario.child.find_holders(TASK.task_id, 5.0)).online == ()


async def test_heartbeats_keep_holder_listed_with_single_scheduler(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    cluster = SchedulerCluster()
    await cluster.start_node(nursery, 101, replica=True)
    seed = await cluster.start_node(nursery, 2)
    seed.announce(make_entry(TASK))
    await trio.sleep(300)
    assert (await seed.find_holders(TASK.task_id, 5.0)).online


async def test_sample_holders_excludes_requester_and_prefers_its_zone(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    scenario.child.announce(make_entry(TASK))
    assert not await scenario.child.flush_all([TASK.task_id], 5.0)
    scheduler = scenario.cluster.schedulers[REPLICA_1]
    assert scheduler.sample_holders(TASK.task_id, CHILD) == (SEED,)
    assert {scheduler.sample_holders(TASK.task_id, REPLICA_1) for _ in range(20)} == {
        (SEED, CHILD), (CHILD, SEED),
    }  # fmt: skip
    scenario.cluster.zones = {REPLICA_1: "here", SEED: "here", CHILD: "there"}
    assert {scheduler.sample_holders(TASK.task_id, REPLICA_1) for _ in range(20)} == {(SEED, CHILD)}


async def test_lookup_reports_locally_dead_holder_as_offline(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    child = await scenario.cluster.start_node(nursery, 4, is_alive=lambda node: node != SEED)
    lookup = await child.find_holders(TASK.task_id, 5.0)
    assert (lookup.online, lookup.offline) == ((), (SEED,))


async def test_new_replica_learns_holders_within_two_seconds(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    await scenario.cluster.start_node(nursery, 104, replica=True)
    new = identity(104).node_id
    scenario.cluster.publish(TASK)
    scenario.cluster.set_ring(new, REPLICA_1, REPLICA_2)
    await trio.sleep(2.0)
    for number in (101, 102):
        scenario.cluster.kill(number)
    assert (await scenario.child.find_holders(TASK.task_id, 5.0)).online == (
        HolderEntry(SEED, 8, complete=True),
    )


async def test_returning_holder_is_notified_of_deletion(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    scenario.cluster.kill(2)
    scenario.cluster.write_record(TASK.task_id, FakeRecord(tombstone=make_signed_tombstone(TASK)))
    await trio.sleep(60)
    scenario.cluster.board.revive(SEED)
    await trio.sleep(60)
    assert (SEED, TASK.task_id) in scenario.cluster.changed
    assert (await scenario.child.find_holders(TASK.task_id, 5.0)).online == ()


async def test_flush_waits_for_withdrawal(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    scenario = await start_scenario(nursery)
    scenario.seed.withdraw(TASK.task_id)
    assert not await scenario.seed.flush_all([TASK.task_id], 5.0)
    assert (await scenario.child.find_holders(TASK.task_id, 5.0)).online == ()


async def test_missing_record_is_reported_to_holder(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    lost = make_signed_manifest("lost")
    scenario.seed.announce(make_entry(lost))
    assert not await scenario.seed.flush_all([lost.task_id], 5.0)
    await trio.sleep(0.1)
    assert (SEED, lost.task_id) in scenario.cluster.unknown


async def test_session_receives_parents(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    scenario = await start_scenario(nursery)
    async with scenario.child.open_session(TASK, ()) as swarm:
        assert await swarm.next_parents() == (SEED,)


async def test_concurrent_sessions_are_independent(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    other = make_signed_manifest("b")
    scenario.cluster.publish(other)
    async with (
        scenario.child.open_session(TASK, ()) as swarm,
        scenario.child.open_session(other, ()) as empty_swarm,
    ):
        assert await swarm.next_parents() == (SEED,)
        assert await empty_swarm.next_parents() == ()


async def test_new_holder_is_pushed_as_parent(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    second = await scenario.cluster.start_node(nursery, 4)
    async with scenario.child.open_session(TASK, ()) as swarm:
        await swarm.next_parents()
        second.announce(make_entry(TASK))
        with trio.fail_after(1.0):
            assert set(await swarm.next_parents()) == {SEED, identity(4).node_id}


async def test_batched_piece_reports_make_child_visible_as_holder(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    async with scenario.child.open_session(TASK, (0,)) as swarm:
        await swarm.next_parents()
        for piece in range(1, 6):
            report = PieceReport(SEED, 1024, 0.01)
            swarm.report_pieces((piece,), (report,))
            await trio.sleep(0.01)
        await trio.sleep(1.0)
        assert scenario.count_requests(ReportPiecesRequest, REPLICA_1) <= 2
        lookup = (await scenario.child.find_holders(TASK.task_id, 5.0)).online
        assert HolderEntry(CHILD, 6, complete=False) in lookup
    await trio.sleep(0.1)
    assert len((await scenario.child.find_holders(TASK.task_id, 5.0)).online) == 1


async def test_session_fails_over_with_its_pieces_when_owner_dies(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    async with scenario.child.open_session(TASK, (0, 1)) as swarm:
        assert await swarm.next_parents() == (SEED,)
        scenario.cluster.kill(101)
        swarm.report_pieces((2,), ())
        await trio.sleep(3.0)
        (moved,) = [
            message
            for _, target, message in scenario.cluster.board.sent
            if target == REPLICA_2 and isinstance(message, RegisterPeerRequest)
        ]
        assert sum(run.count for run in moved.have) == 3
        assert moved.parents == (SEED,)
        scenario.cluster.mark_dead(101)
        swarm.report_pieces((3,), ())
        await trio.sleep(3.0)
        assert (
            HolderEntry(CHILD, 4, complete=False)
            in (await scenario.child.find_holders(TASK.task_id, 5.0)).online
        )
        with trio.move_on_after(5.0):
            assert await swarm.next_parents() == (SEED,), "failover should keep the parents"


async def test_session_fails_over_when_owner_hangs(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    scenario.cluster.board.silence(REPLICA_1)
    async with scenario.child.open_session(TASK, ()) as swarm:
        with trio.fail_after(3.0):
            assert await swarm.next_parents() == (SEED,)


async def test_session_survives_loss_of_two_replicas(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    scenario.cluster.kill(101)
    scenario.cluster.kill(102)
    async with scenario.child.open_session(TASK, ()) as swarm:
        with trio.fail_after(3.0):
            assert await swarm.next_parents() == (SEED,)


async def test_session_retries_until_scheduler_recovers(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    for number in (101, 102, 103):
        scenario.cluster.kill(number)
    async with scenario.child.open_session(TASK, ()) as swarm:
        with trio.move_on_after(60.0) as waited:
            await swarm.next_parents()
        assert waited.cancelled_caught
        scenario.cluster.board.revive(REPLICA_1, REPLICA_2, REPLICA_3)
        with trio.fail_after(30.0):
            while SEED not in await swarm.next_parents():
                pass


async def test_session_moves_to_new_owner(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    scenario = await start_scenario(nursery)
    async with scenario.child.open_session(TASK, ()) as swarm:
        await swarm.next_parents()
        scenario.cluster.set_ring(REPLICA_2, REPLICA_3, REPLICA_1)
        await trio.sleep(1.0)
        assert scenario.count_requests(RegisterPeerRequest, REPLICA_2) == 1


async def test_client_with_stale_ring_follows_redirect(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    await scenario.cluster.start_node(nursery, 104, replica=True)
    scenario.cluster.set_ring(REPLICA_1, REPLICA_2, REPLICA_3)
    stale_ring = FixedRing((identity(104).node_id,))
    lost = await scenario.cluster.start_node(nursery, 4, ring=stale_ring)
    assert (await lost.find_holders(TASK.task_id, 5.0)).online == (
        HolderEntry(SEED, 8, complete=True),
    )
    async with lost.open_session(TASK, ()) as swarm:
        with trio.fail_after(5.0):
            assert await swarm.next_parents() == (SEED,)


async def test_deletion_ends_session(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    scenario = await start_scenario(nursery)
    async with scenario.child.open_session(TASK, ()) as swarm:
        await swarm.next_parents()
        scenario.cluster.write_record(
            TASK.task_id, FakeRecord(tombstone=make_signed_tombstone(TASK))
        )
        with trio.fail_after(1.0), pytest.raises(EntryNotFound):
            await swarm.next_parents()


async def test_session_ignores_deletion_of_older_generation(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    newer = make_signed_manifest("a", generation=2)
    scenario.cluster.publish(newer)
    scenario.seed.announce(make_entry(newer))
    assert not await scenario.seed.flush_all([newer.task_id], 5.0)
    scenario.cluster.records[REPLICA_1][TASK.task_id] = FakeRecord(
        tombstone=make_signed_tombstone(TASK)
    )
    async with scenario.child.open_session(newer, ()) as swarm:
        with trio.fail_after(5.0):
            assert await swarm.next_parents() == (SEED,)


async def test_assignment_from_non_replica_is_ignored(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    async with scenario.child.open_session(TASK, ()) as swarm:
        assert await swarm.next_parents() == (SEED,)
        sent = (message for _, _, message in scenario.cluster.board.sent)
        (number,) = {item.session for item in sent if isinstance(item, RegisterPeerRequest)}
        transport = scenario.cluster.board.join(identity(66))
        await transport.notify(
            CHILD,
            AssignParents(
                task_id=TASK.task_id,
                session=number,
                version=2**40,
                parents=(identity(66).node_id,),
            ),
        )
        with trio.move_on_after(5.0):
            assert await swarm.next_parents() == (), "accepted an assignment from a non-replica"


async def test_failed_parent_is_replaced_immediately(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    second = await scenario.cluster.start_node(nursery, 4)
    second.announce(make_entry(TASK))
    assert not await second.flush_all([TASK.task_id], 5.0)
    async with scenario.child.open_session(TASK, ()) as swarm:
        assert set(await swarm.next_parents()) == {SEED, identity(4).node_id}
        swarm.report_failure(SEED)
        with trio.fail_after(0.1):
            assert await swarm.next_parents() == (identity(4).node_id,)


async def test_dead_parent_is_removed_immediately(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    async with scenario.child.open_session(TASK, ()) as swarm:
        assert await swarm.next_parents() == (SEED,)
        await trio.sleep(1.5)
        scenario.cluster.mark_dead(2)
        with trio.fail_after(0.1):
            assert await swarm.next_parents() == ()


@pytest.mark.slow
async def test_change_backlog_drains_within_one_heartbeat_interval(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    cluster = SchedulerCluster()
    await cluster.start_node(nursery, 101, replica=True)
    seed = await cluster.start_node(nursery, 2)
    task_ids = [TaskId(number.to_bytes(32, "big")) for number in range(4 * MAX_TASKS_PER_MESSAGE)]
    for task_id in task_ids:
        cluster.write_record(task_id, FakeRecord(TASK))
        seed.announce(make_entry(TASK, task_id=task_id))
    await seed.flush_all(task_ids, 5.0)
    for task_id in task_ids:
        cluster.write_record(task_id, FakeRecord(TASK, renewals=1))
    await trio.sleep(1.3 * HEARTBEAT_INTERVAL_S)
    assert cluster.changed == [(SEED, task_id) for task_id in task_ids]


@pytest.mark.slow
async def test_batched_queries_cover_all_tasks_when_replica_hangs(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    task_ids = [TaskId(number.to_bytes(32, "big")) for number in range(MAX_TASKS_PER_MESSAGE + 1)]
    for holder in (scenario.seed, scenario.child):
        for task_id in task_ids:
            scenario.cluster.write_record(task_id, FakeRecord(TASK))
            holder.announce(make_entry(TASK, task_id=task_id))
        await holder.flush_all(task_ids, 5.0)
    scenario.cluster.board.silence(REPLICA_1)
    with trio.fail_after(1.0):
        copies = await scenario.seed.find_copies(task_ids)
        assert copies == dict.fromkeys(task_ids, sorted((SEED, CHILD)))
        spare, _ = await scenario.seed.sample_tasks("spare")
        assert set() < set(spare) <= set(task_ids)


async def test_find_copies_omits_task_when_no_replica_responds(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    for number in (101, 102, 103):
        scenario.cluster.kill(number)
    assert await scenario.seed.find_copies([TASK.task_id]) == {}


async def test_find_copies_keeps_publisher_when_truncated(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    holders = sorted(range(200, 220), key=lambda number: identity(number).node_id)
    publisher = identity(holders[-1])
    signed = make_signed_manifest("popular", publisher=publisher)
    scenario.cluster.publish(signed)
    for number in holders:
        holder = await scenario.cluster.start_node(nursery, number)
        holder.announce(make_entry(signed))
        assert not await holder.flush_all([signed.task_id], 5.0)
    lowest = [identity(number).node_id for number in holders[: MIN_COPIES_LIMIT - 1]]
    assert await scenario.child.find_copies([signed.task_id]) == {
        signed.task_id: [*lowest, publisher.node_id]
    }


async def test_under_replicated_task_is_reported_only_by_first_live_replica(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scenario = await start_scenario(nursery)
    scenario.cluster.publish(make_signed_manifest("a", copies=2))
    assert await scenario.seed.sample_tasks("under_replicated") == ([TASK.task_id], 1)
    scenario.cluster.kill(101)
    assert await scenario.seed.sample_tasks("under_replicated") == ([], 0)
    scenario.cluster.dead.add(REPLICA_1)
    assert await scenario.seed.sample_tasks("under_replicated") == ([TASK.task_id], 1)
