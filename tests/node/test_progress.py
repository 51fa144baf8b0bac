"""Tests for how often a command reports its progress."""

import pytest
import trio
from trio.testing import MockClock

from gossipcache.model.results import Progress
from gossipcache.node.progress import MIN_REPORTED_STALL_S, ProgressTracker, run_with_progress


@pytest.mark.parametrize(("waits_for", "reports_per_s"), [("", 4), ("gpu1 (offline)", 1)])
async def test_progress_is_reported_less_often_when_command_is_stalled(
    autojump_clock: MockClock, waits_for: str, reports_per_s: int
) -> None:
    reports: list[Progress] = []

    async def count_reports(tracker: ProgressTracker) -> int:
        tracker.start_phase("download", 100)
        tracker.set_waiting_for(waits_for)
        await trio.sleep(MIN_REPORTED_STALL_S + 0.1)
        reports.clear()
        await trio.sleep(10)
        return len(reports)

    assert await run_with_progress(reports.append, count_reports) == 10 * reports_per_s
    assert {report.waits_for for report in reports} == {waits_for}


@pytest.mark.parametrize(("step_bytes", "is_rare"), [(0, True), (1, False)])
async def test_unchanged_progress_is_reported_less_often_when_event_loop_is_late(
    autojump_clock: MockClock, step_bytes: int, is_rare: bool
) -> None:
    reports: list[Progress] = []

    async def keep_loop_busy(tracker: ProgressTracker) -> None:
        tracker.start_phase("copying", 100)
        for _ in range(100):
            tracker.done_bytes += step_bytes
            autojump_clock.jump(0.2)
            await trio.lowlevel.checkpoint()

    await run_with_progress(reports.append, keep_loop_busy)
    assert (len(reports) < 10) == is_rare
