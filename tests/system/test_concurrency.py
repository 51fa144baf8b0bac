"""Tests for restarting background tasks and logging their errors."""

import errno
import signal
from contextlib import suppress
from itertools import pairwise
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from gossipcache.errors import Interrupted, NoSpace, NotPermitted, UnsupportedVersion
from gossipcache.system.concurrency import (
    RESTART_BACKOFF,
    BackgroundTasks,
    Future,
    log_errors,
    run_alongside,
    run_and_log_errors,
    run_in_thread,
    supervise,
)
from gossipcache.system.metrics import Metrics


async def test_supervise_restarts_with_exponential_backoff(
    autojump_clock: MockClock,
) -> None:
    metrics, started_at = Metrics(), list[float]()

    async def loop() -> None:
        started_at.append(trio.current_time())
        if len(started_at) <= 8:
            raise OSError(errno.ENOSPC, "full")

    start = trio.current_time()
    await supervise(metrics, "a loop", loop)
    delays = [later - earlier for earlier, later in pairwise(started_at)]
    assert delays == [1, 2, 4, 8, 16, 32, RESTART_BACKOFF.longest_s, RESTART_BACKOFF.longest_s]
    assert started_at[0] == start
    assert metrics.value("background_system_errors") == 8


def test_log_errors_does_not_count_not_permitted_as_bug(
    caplog: pytest.LogCaptureFixture,
) -> None:
    metrics = Metrics()
    with log_errors(metrics, "looking after deletions"):
        raise NotPermitted("the certificate was replaced")
    assert metrics.value("background_internal_errors") == 0
    assert "the certificate was replaced" in caplog.text


async def test_supervise_resets_backoff_after_healthy_run(autojump_clock: MockClock) -> None:
    ended_at, started_at = list[float](), list[float]()

    async def loop() -> None:
        started_at.append(trio.current_time())
        if len(started_at) == 5:
            return
        await trio.sleep(2 * RESTART_BACKOFF.longest_s if len(started_at) == 4 else 0.0)
        ended_at.append(trio.current_time())
        raise NoSpace("full")

    await supervise(Metrics(), "a loop", loop)
    assert started_at[-1] - ended_at[-1] == 1


async def test_unexpected_error_is_logged_without_cancelling_siblings(bugs: list[str]) -> None:
    metrics = Metrics()

    async def work(number: int) -> None:
        if number == 1:
            raise ValueError("planted")
        done.append(number)

    done: list[int] = []
    async with trio.open_nursery() as nursery:
        for number in range(3):
            nursery.start_soon(run_and_log_errors, metrics, "some work", work, number)
    assert sorted(done) == [0, 2]
    assert metrics.value("background_internal_errors") == 1
    assert "ValueError: planted" in bugs.pop()


async def test_supervise_propagates_cancellation_when_cleanup_fails(bugs: list[str]) -> None:
    async def fail() -> None:
        try:
            await trio.sleep_forever()
        finally:
            raise KeyError("planted")

    async def loop() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail)
            nursery.start_soon(trio.sleep_forever)

    with trio.move_on_after(0) as scope:
        await supervise(Metrics(), "a loop", loop)
    assert scope.cancelled_caught
    assert "planted" in bugs.pop()


def test_log_errors_reraises_fatal_errors() -> None:
    with pytest.raises(UnsupportedVersion), log_errors(Metrics(), "work", (UnsupportedVersion,)):
        raise UnsupportedVersion("newer")


async def test_future_raises_given_error_when_work_is_cancelled(autojump_clock: MockClock) -> None:
    future = Future[None](Interrupted("stopped"))
    with trio.move_on_after(1):
        await future.run(trio.sleep_forever)
    with pytest.raises(Interrupted):
        await future.wait()


async def test_background_tasks_refuse_work_when_stopped(autojump_clock: MockClock) -> None:
    background = BackgroundTasks(Metrics())
    with trio.move_on_after(1):
        await background.run()
    with pytest.raises(Interrupted):
        background.start_soon("a nap", trio.sleep, 1)


@pytest.mark.parametrize("steps", range(6))
async def test_background_tasks_start_or_refuse_work_when_stopping(steps: int) -> None:
    background = BackgroundTasks(Metrics())
    async with trio.open_nursery() as nursery:
        await nursery.start(background.run)
        nursery.cancel_scope.cancel()
        for _ in range(steps):
            await trio.lowlevel.cancel_shielded_checkpoint()
        with suppress(Interrupted):
            background.start_soon("a nap", trio.sleep, 1)


def test_run_in_thread_waits_for_work_when_interrupted_at_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    start_thread_soon = trio.lowlevel.start_thread_soon

    def start_and_interrupt(*args: Any) -> None:
        start_thread_soon(*args)
        signal.raise_signal(signal.SIGINT)

    results = []

    async def main() -> None:
        results.append(await run_in_thread(lambda: "done"))

    monkeypatch.setattr(trio.lowlevel, "start_thread_soon", start_and_interrupt)
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            trio.run(main)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert results == ["done"]


async def test_run_alongside_overlaps_work_with_block(autojump_clock: MockClock) -> None:
    async def work() -> str:
        await trio.sleep(2)
        return "done"

    async with run_alongside(work) as future:
        await trio.sleep(1)
        early_result = future.result
        assert await future.wait() == future.result == "done"
    assert early_result is None
    assert trio.current_time() == 2


async def test_run_alongside_cancels_block_when_work_fails(autojump_clock: MockClock) -> None:
    async def work() -> None:
        raise NoSpace("the disk is full")

    with trio.fail_after(1), pytest.raises(NoSpace):
        async with run_alongside(work):
            await trio.sleep_forever()


async def test_run_alongside_cancels_work_when_block_fails(autojump_clock: MockClock) -> None:
    with trio.fail_after(1), pytest.raises(NoSpace):
        async with run_alongside(trio.sleep_forever):
            raise NoSpace("the disk is full")
