"""Tests for what one of two schedulers can still tell after it has been paused."""

import trio
from trio.testing import MockClock

from gossipcache.dht.records.contact import ContactTracker
from tests.dht.records.harness import open_cluster

SUSPEND_S = 60.0
SETTLE_S = 5.0


async def test_scheduler_lacks_writes_when_other_went_offline_during_suspend(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(2) as cluster:
        sleeper, other = cluster.nodes
        assert sleeper.server.has_every_write
        sleeper.clock_ahead_s += SUSPEND_S  # The monotonic clock misses a suspend.
        other.crash()
        answers = [sleeper.server.has_every_write]
        await trio.sleep(SETTLE_S)
        assert [*answers, sleeper.server.has_every_write] == [False, False]


async def test_scheduler_has_every_write_when_it_has_met_other_since_suspend(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(2) as cluster:
        sleeper, other = cluster.nodes
        await trio.sleep(SETTLE_S)
        sleeper.clock_ahead_s += SUSPEND_S
        await trio.sleep(SETTLE_S)
        other.crash()
        await trio.sleep(SETTLE_S)
        assert sleeper.server.has_every_write


async def test_scheduler_has_every_write_when_other_was_offline_before_suspend(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(2) as cluster:
        sleeper, other = cluster.nodes
        other.crash()
        await trio.sleep(SETTLE_S)
        sleeper.clock_ahead_s += SUSPEND_S
        await trio.sleep(SETTLE_S)
        assert sleeper.server.has_every_write


async def test_listing_is_incomplete_when_other_is_silent_after_suspend(
    autojump_clock: MockClock,
) -> None:
    async with open_cluster(2) as cluster:
        sleeper, other = cluster.nodes
        sleeper.clock_ahead_s += SUSPEND_S
        cluster.board.refuse(other.node_id)  # It still counts as live.
        assert (await sleeper.service.list_tasks("", None)).unresponsive == (other.node_id,)


async def test_tracker_keeps_meeting_when_process_is_only_busy(autojump_clock: MockClock) -> None:
    tracker = ContactTracker(monotonic_time=trio.current_time, wall_time=trio.current_time)
    tracker.record_request()
    for _ in range(10):
        autojump_clock.jump(3.0)
        tracker.tick()
    assert tracker.has_met_others


async def test_tracker_ignores_messages_from_before_pause(autojump_clock: MockClock) -> None:
    tracker = ContactTracker(monotonic_time=trio.current_time, wall_time=trio.current_time)
    sent_at = trio.current_time()
    autojump_clock.jump(4.0)
    tracker.record_request()
    tracker.record_response(sent_at)
    answers = [tracker.has_met_others]
    tracker.record_response(trio.current_time())
    assert [*answers, tracker.has_met_others] == [False, True]
