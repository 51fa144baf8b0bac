"""Tests for `SchedulerClient` against real schedulers on a fake network."""

from __future__ import annotations

import errno

import pytest
import trio
from trio.testing import MockClock

from gossipcache.errors import NodeUnreachable, TaskNotFound, TimedOut
from gossipcache.model.ids import NodeId
from gossipcache.net.interface import Peer
from gossipcache.protocol.messages.schedule import (
    AssignParents,
    HoldersRequest,
    HoldersResponse,
    RegisterPeerRequest,
    ReportPiecesRequest,
)
from gossipcache.protocol.swarm import PieceReport
from gossipcache.schedule.client import (
    QUORUM_STRAGGLER_WAIT_S,
    STRAGGLER_WAIT_S,
    HolderInfo,
    HolderLookup,
    SchedulerClient,
)
from tests.fakes.identities import identity
from tests.fakes.manifests import manifest_named, tombstone_of
from tests.schedule.fixtures import Cast, Record

TASK = manifest_named("a")
ONE, TWO, THREE, SEED, CHILD = (identity(number).node_id for number in (101, 102, 103, 2, 3))


class Stage:
    """Three replicas, a seed that has announced `TASK`, and a child."""

    def __init__(self, cast: Cast, seed: SchedulerClient, child: SchedulerClient) -> None:
        self.cast, self.seed, self.child = cast, seed, child

    def requests(self, kind: type, replica: NodeId) -> int:
        return sum(
            target == replica and isinstance(message, kind)
            for _, target, message in self.cast.board.sent
        )


async def set_stage(nursery: trio.Nursery) -> Stage:
    cast = Cast()
    for number in (101, 102, 103):
        await cast.add(nursery, number, replica=True)
    seed = await cast.add(nursery, 2)
    child = await cast.add(nursery, 3)
    cast.publish(TASK)
    seed.announce(TASK.task_id, TASK.hash, 8, 8)
    await seed.flush(TASK.task_id, 5.0)
    return Stage(cast, seed, child)


async def test_what_is_flushed_is_found_by_anyone(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    expected = (HolderInfo(SEED, 8, complete=True),)
    assert (await stage.child.find_holders(TASK.task_id, 5.0)).online == expected
    assert (await stage.seed.find_holders(TASK.task_id, 5.0)).online == expected


async def test_a_dropped_task_is_not_found(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    stage.seed.withdraw(TASK.task_id)
    await trio.sleep(1.0)
    assert await stage.child.find_holders(TASK.task_id, 5.0) == HolderLookup(
        online=(), has_all_pieces=False
    )


async def test_an_unreachable_replica_delays_neither_flush_nor_lookup_for_long(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    stage.cast.kill(101)
    stage.cast.board.silence(TWO)
    other = manifest_named("b")
    stage.seed.announce(other.task_id, other.hash, 8, 8)
    await stage.seed.flush(other.task_id, 6.0)
    started_at = trio.current_time()
    assert (await stage.child.find_holders(other.task_id, 5.0)).online == (
        HolderInfo(SEED, 8, complete=True),
    )
    assert trio.current_time() - started_at < 1.0


@pytest.mark.parametrize(
    ("silent", "wait_s"), [(1, QUORUM_STRAGGLER_WAIT_S), (2, STRAGGLER_WAIT_S)]
)
async def test_a_lookup_waits_longer_until_most_replicas_have_answered(
    nursery: trio.Nursery, autojump_clock: MockClock, silent: int, wait_s: float
) -> None:
    stage = await set_stage(nursery)
    for replica in (TWO, THREE)[:silent]:
        stage.cast.board.silence(replica)
    started_at = trio.current_time()
    assert (await stage.child.find_holders(TASK.task_id, 5.0)).online
    assert trio.current_time() - started_at == pytest.approx(wait_s, abs=0.01)


async def test_replicas_that_send_a_lookup_in_circles_are_asked_once(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)

    async def redirect(_peer: Peer, _message: HoldersRequest) -> HoldersResponse:
        return HoldersResponse(holders=(), replicas=(ONE,))

    for number in (101, 102, 103):
        stage.cast.board.join(identity(number)).register_handler(HoldersRequest, redirect)
    with pytest.raises(NodeUnreachable):
        await stage.child.find_holders(TASK.task_id, 5.0)
    assert [stage.requests(HoldersRequest, replica) for replica in (ONE, TWO, THREE)] == [1, 1, 1]


async def test_a_flush_waits_for_the_first_replica_that_answers(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    for number in (101, 102, 103):
        stage.cast.kill(number)
    other = manifest_named("b")
    stage.cast.publish(other)
    stage.seed.announce(other.task_id, other.hash, 8, 8)
    nursery.start_soon(stage.seed.flush, other.task_id, 10.0)
    await trio.sleep(2.0)
    stage.cast.board.revive(ONE, TWO, THREE)
    await trio.sleep(5.0)
    assert stage.seed.is_confirmed(other.task_id)


async def test_without_any_replica_flush_and_lookup_say_so(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    for number in (101, 102, 103):
        stage.cast.kill(number)
    with pytest.raises(NodeUnreachable):
        await stage.child.find_holders(TASK.task_id, 5.0)
    stage.seed.announce(manifest_named("b").task_id, bytes(32), 8, 8)
    with pytest.raises(TimedOut):
        await stage.seed.flush(manifest_named("b").task_id, 5.0)


async def test_a_replica_that_hangs_does_not_hold_up_an_announcement(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    stage.cast.board.silence(TWO)
    other = manifest_named("b")
    stage.cast.publish(other)
    stage.seed.announce(other.task_id, other.hash, 8, 8)
    with trio.fail_after(0.5):
        await stage.seed.flush(other.task_id, 5.0)
    assert stage.seed.is_confirmed(other.task_id)


async def test_holders_of_a_generation_that_is_over_announce_themselves_anew(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    stage.cast.publish(manifest_named("a", generation=2))
    for scheduler in stage.cast.schedulers.values():
        scheduler.on_generation_ended(TASK.task_id)
    await trio.sleep(10)
    assert not stage.seed.is_confirmed(TASK.task_id)
    assert (SEED, TASK.task_id) in stage.cast.restored


async def test_a_holder_stays_known_by_heartbeats_and_a_silent_one_does_not(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    await trio.sleep(300)
    assert (await stage.child.find_holders(TASK.task_id, 5.0)).online
    stage.cast.kill(2)
    await trio.sleep(31)
    assert (await stage.child.find_holders(TASK.task_id, 5.0)).online == ()


async def test_a_holder_stays_known_to_the_only_scheduler(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    cast = Cast()
    await cast.add(nursery, 101, replica=True)
    seed = await cast.add(nursery, 2)
    seed.announce(TASK.task_id, TASK.hash, 8, 8)
    await trio.sleep(300)
    assert (await seed.find_holders(TASK.task_id, 5.0)).online


async def test_a_scheduler_names_other_holders(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    stage.child.announce(TASK.task_id, TASK.hash, 8, 8)
    await stage.child.flush(TASK.task_id, 5.0)
    scheduler = stage.cast.schedulers[ONE]
    assert scheduler.sample_holders(TASK.task_id, CHILD) == (SEED,)
    assert {scheduler.sample_holders(TASK.task_id, ONE) for _ in range(20)} == {
        (SEED, CHILD), (CHILD, SEED),
    }  # fmt: skip
    scheduler._zone_of = {ONE: "here", SEED: "here", CHILD: "there"}.__getitem__
    assert {scheduler.sample_holders(TASK.task_id, ONE) for _ in range(20)} == {(SEED, CHILD)}


async def test_a_lookup_tells_which_holders_only_the_schedulers_take_for_alive(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    stage.child._is_alive = lambda node: node != SEED
    found = await stage.child.find_holders(TASK.task_id, 5.0)
    assert (found.online, found.offline) == ((), (SEED,))


async def test_a_new_replica_learns_the_holders_within_two_seconds(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    await stage.cast.add(nursery, 104, replica=True)
    new = identity(104).node_id
    stage.cast.publish(TASK)
    stage.cast.set_ring(new, ONE, TWO)
    await trio.sleep(2.0)
    for number in (101, 102):
        stage.cast.kill(number)
    assert (await stage.child.find_holders(TASK.task_id, 5.0)).online == (
        HolderInfo(SEED, 8, complete=True),
    )


async def test_a_returning_holder_of_a_deleted_task_drops_it(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    stage.cast.kill(2)
    for replica, scheduler in stage.cast.schedulers.items():
        stage.cast.records[replica][TASK.task_id] = Record(tombstone=tombstone_of(TASK))
        scheduler.on_generation_ended(TASK.task_id)
    await trio.sleep(60)
    stage.cast.board.revive(SEED)
    await trio.sleep(60)
    assert (SEED, TASK.task_id) in stage.cast.dropped
    assert (await stage.child.find_holders(TASK.task_id, 5.0)).online == ()


async def test_who_drops_a_task_can_wait_until_the_replicas_know(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    stage.seed.withdraw(TASK.task_id)
    await stage.seed.flush(TASK.task_id, 5.0)
    assert (await stage.child.find_holders(TASK.task_id, 5.0)).online == ()


async def test_a_replica_without_the_record_has_it_restored(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    lost = manifest_named("lost")
    stage.seed.announce(lost.task_id, lost.hash, 8, 8)
    await stage.seed.flush(lost.task_id, 5.0)
    await trio.sleep(0.1)
    assert (SEED, lost.task_id) in stage.cast.restored


async def test_a_session_is_told_its_parents(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    async with stage.child.open_session(TASK, ()) as swarm:
        assert await swarm.next_parents() == (SEED,)


async def test_downloads_that_begin_together_have_sessions_of_their_own(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    other = manifest_named("b")
    stage.cast.publish(other)
    async with (
        stage.child.open_session(TASK, ()) as swarm,
        stage.child.open_session(other, ()) as without,
    ):
        assert await swarm.next_parents() == (SEED,)
        assert await without.next_parents() == ()


async def test_a_better_parent_is_pushed(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    stage = await set_stage(nursery)
    second = await stage.cast.add(nursery, 4)
    async with stage.child.open_session(TASK, ()) as swarm:
        await swarm.next_parents()
        second.announce(TASK.task_id, TASK.hash, 8, 8)
        with trio.fail_after(1.0):
            assert set(await swarm.next_parents()) == {SEED, identity(4).node_id}


async def test_pieces_are_reported_in_batches_and_make_the_child_a_holder(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    async with stage.child.open_session(TASK, (0,)) as swarm:
        await swarm.next_parents()
        for piece in range(1, 6):
            report = PieceReport(SEED, (piece,), 1024, 0.01, 0)
            swarm.report_pieces((piece,), (report,))
            await trio.sleep(0.01)
        await trio.sleep(1.0)
        assert stage.requests(ReportPiecesRequest, ONE) <= 2
        found = (await stage.child.find_holders(TASK.task_id, 5.0)).online
        assert HolderInfo(CHILD, 6, complete=False) in found
    await trio.sleep(0.1)
    assert len((await stage.child.find_holders(TASK.task_id, 5.0)).online) == 1


async def test_when_the_owner_dies_the_session_moves_with_its_pieces(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    async with stage.child.open_session(TASK, (0, 1)) as swarm:
        assert await swarm.next_parents() == (SEED,)
        stage.cast.kill(101)
        swarm.report_pieces((2,), ())
        await trio.sleep(3.0)
        (moved,) = [
            message
            for _, target, message in stage.cast.board.sent
            if target == TWO and isinstance(message, RegisterPeerRequest)
        ]
        assert sum(run.count for run in moved.have) == 3
        assert moved.parents == (SEED,)
        stage.cast.notice_death(101)
        swarm.report_pieces((3,), ())
        await trio.sleep(3.0)
        assert (
            HolderInfo(CHILD, 4, complete=False)
            in (await stage.child.find_holders(TASK.task_id, 5.0)).online
        )
        with trio.move_on_after(5.0):
            assert await swarm.next_parents() == (SEED,), "failover should keep the parents"


async def test_a_silent_owner_is_left_too(nursery: trio.Nursery, autojump_clock: MockClock) -> None:
    stage = await set_stage(nursery)
    stage.cast.board.silence(ONE)
    async with stage.child.open_session(TASK, ()) as swarm:
        with trio.fail_after(3.0):
            assert await swarm.next_parents() == (SEED,)


async def test_two_replicas_may_die_at_once(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    stage.cast.kill(101)
    stage.cast.kill(102)
    async with stage.child.open_session(TASK, ()) as swarm:
        with trio.fail_after(3.0):
            assert await swarm.next_parents() == (SEED,)


async def test_while_no_scheduler_answers_it_keeps_trying(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    for number in (101, 102, 103):
        stage.cast.kill(number)
    async with stage.child.open_session(TASK, ()) as swarm:
        with trio.move_on_after(60.0) as waited:
            await swarm.next_parents()
        assert waited.cancelled_caught
        stage.cast.board.revive(ONE, TWO, THREE)
        with trio.fail_after(30.0):
            while SEED not in await swarm.next_parents():
                pass


async def test_when_the_owner_changes_the_session_follows(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    async with stage.child.open_session(TASK, ()) as swarm:
        await swarm.next_parents()
        stage.cast.set_ring(TWO, THREE, ONE)
        await trio.sleep(1.0)
        assert stage.requests(RegisterPeerRequest, TWO) == 1


async def test_a_node_that_is_not_a_replica_redirects(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    stranger = await stage.cast.add(nursery, 104, replica=True)
    del stranger
    stage.cast.set_ring(ONE, TWO, THREE)
    lost = stage.child

    class StaleRing:
        epoch = b"stale"

        def replicas(self, task_id: object) -> tuple[NodeId, ...]:
            return (identity(104).node_id,)

    lost._ring = StaleRing
    assert (await lost.find_holders(TASK.task_id, 5.0)).online == (
        HolderInfo(SEED, 8, complete=True),
    )
    async with lost.open_session(TASK, ()) as swarm:
        with trio.fail_after(5.0):
            assert await swarm.next_parents() == (SEED,)


async def test_a_deleted_task_ends_the_session(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    async with stage.child.open_session(TASK, ()) as swarm:
        await swarm.next_parents()
        for replica, scheduler in stage.cast.schedulers.items():
            stage.cast.records[replica][TASK.task_id] = Record(tombstone=tombstone_of(TASK))
            scheduler.on_generation_ended(TASK.task_id)
        with trio.fail_after(1.0), pytest.raises(TaskNotFound, match="was deleted"):
            await swarm.next_parents()
    assert (CHILD, TASK.task_id) in stage.cast.dropped, "local pieces should be dropped"


async def test_a_download_hears_of_a_deletion_though_the_disk_refuses_to_remove_its_pieces(
    nursery: trio.Nursery, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_proof: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    stage = await set_stage(nursery)
    monkeypatch.setattr(stage.child, "_on_deleted", fail)
    for replica in stage.cast.schedulers:
        stage.cast.records[replica][TASK.task_id] = Record(tombstone=tombstone_of(TASK))
    with pytest.raises(TaskNotFound, match="was deleted"):
        async with stage.child.open_session(TASK, ()) as swarm:
            await swarm.next_parents()


async def test_a_deletion_of_an_older_generation_does_not_end_it(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    newer = manifest_named("a", generation=2)
    stage.cast.publish(newer)
    stage.seed.announce(newer.task_id, newer.hash, 8, 8)
    await stage.seed.flush(newer.task_id, 5.0)
    stage.cast.records[ONE][TASK.task_id] = Record(tombstone=tombstone_of(TASK))
    async with stage.child.open_session(newer, ()) as swarm:
        with trio.fail_after(5.0):
            assert await swarm.next_parents() == (SEED,)


async def test_only_the_present_replica_assigns(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    async with stage.child.open_session(TASK, ()) as swarm:
        assert await swarm.next_parents() == (SEED,)
        (number,) = stage.child._sessions
        links = stage.cast.board.join(identity(66))
        await links.notify(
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


async def test_a_failed_parent_is_replaced_at_once(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    second = await stage.cast.add(nursery, 4)
    second.announce(TASK.task_id, TASK.hash, 8, 8)
    await second.flush(TASK.task_id, 5.0)
    async with stage.child.open_session(TASK, ()) as swarm:
        assert set(await swarm.next_parents()) == {SEED, identity(4).node_id}
        swarm.report_failure(SEED, "digest mismatch")
        with trio.fail_after(0.1):
            assert await swarm.next_parents() == (identity(4).node_id,)


async def test_a_dead_parent_is_replaced_at_once(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    async with stage.child.open_session(TASK, ()) as swarm:
        assert await swarm.next_parents() == (SEED,)
        await trio.sleep(1.5)
        stage.cast.notice_death(2)
        with trio.fail_after(0.1):
            assert await swarm.next_parents() == ()


async def test_the_last_complete_copy_may_not_be_dropped(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    assert not await stage.seed.request_eviction(TASK.task_id, [CHILD], 5.0)
    stage.child.announce(TASK.task_id, TASK.hash, 7, 8)
    await stage.child.flush(TASK.task_id, 5.0)
    assert not await stage.seed.request_eviction(TASK.task_id, [CHILD], 5.0)


async def test_of_two_copies_only_one_may_be_dropped(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    stage.child.announce(TASK.task_id, TASK.hash, 8, 8)
    await stage.child.flush(TASK.task_id, 5.0)
    assert await stage.seed.request_eviction(TASK.task_id, [CHILD], 5.0)
    assert not await stage.child.request_eviction(TASK.task_id, [SEED], 5.0)
    stage.seed.withdraw(TASK.task_id)
    await trio.sleep(60)
    assert not await stage.child.request_eviction(TASK.task_id, [SEED], 5.0)


async def test_of_three_copies_one_goes_where_two_are_to_stay(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    third = await stage.cast.add(nursery, 4)
    for holder in (stage.child, third):
        holder.announce(TASK.task_id, TASK.hash, 8, 8)
        await holder.flush(TASK.task_id, 5.0)
    last = identity(4).node_id
    assert await stage.seed.request_eviction(TASK.task_id, [CHILD, last], 5.0)
    assert not await stage.child.request_eviction(TASK.task_id, [SEED, last], 5.0)
    assert await stage.child.request_eviction(TASK.task_id, [last], 5.0)


async def test_leave_to_drop_takes_most_of_the_replicas(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    stage.child.announce(TASK.task_id, TASK.hash, 8, 8)
    await stage.child.flush(TASK.task_id, 5.0)
    stage.cast.kill(101)
    stage.cast.kill(102)
    assert not await stage.seed.request_eviction(TASK.task_id, [CHILD], 5.0)
    stage.cast.board.revive(TWO)
    await trio.sleep(31)
    assert await stage.seed.request_eviction(TASK.task_id, [CHILD], 5.0)


async def test_of_two_schedulers_both_must_give_leave_to_drop(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    stage = await set_stage(nursery)
    stage.child.announce(TASK.task_id, TASK.hash, 8, 8)
    stage.cast.set_ring(ONE, TWO)
    await stage.child.flush(TASK.task_id, 5.0)
    stage.cast.kill(102)
    assert not await stage.seed.request_eviction(TASK.task_id, [CHILD], 5.0)
