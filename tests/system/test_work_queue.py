"""Tests for `WorkQueue`, in virtual time."""

import pytest
import trio
import trio.testing

from gossipcache.system.work_queue import Job, WorkQueue

SIZE = 4
PATIENCE_S = 1.0
FOREVER_S = 1000.0


class Jobs:
    """Runs jobs through a queue, and records when each has started."""

    def __init__(self, nursery: trio.Nursery, *, releases_all: bool = False) -> None:
        self.queue = WorkQueue(SIZE, lambda: PATIENCE_S, releases_all=releases_all)
        self.started_at: dict[str, float] = {}
        self.running_count = self.peak_count = 0
        self._nursery = nursery

    async def add(self, name: str, duration_s: float, job: Job | None = None) -> None:
        self._nursery.start_soon(self._run, name, duration_s, job or Job())
        await trio.testing.wait_all_tasks_blocked()

    async def add_many(self, count: int, duration_s: float, name: str = "job") -> None:
        for number in range(count):
            await self.add(f"{name} {number}", duration_s)

    async def _run(self, name: str, duration_s: float, job: Job) -> None:
        await self.queue.enter(job)
        self.started_at[name] = trio.current_time()
        self.running_count += 1
        self.peak_count = max(self.peak_count, self.running_count)
        await trio.sleep(duration_s)
        self.running_count -= 1
        self.queue.leave(job)


async def test_queue_runs_a_window_of_jobs_in_order(
    autojump_clock: trio.abc.Clock, nursery: trio.Nursery
) -> None:
    jobs = Jobs(nursery)
    await jobs.add_many(100, 0.5)
    assert jobs.queue.waiting_count == 100 - SIZE
    await trio.sleep(FOREVER_S)
    assert list(jobs.started_at) == [f"job {number}" for number in range(100)]
    assert (jobs.peak_count, jobs.queue.waiting_count) == (SIZE, 0)


async def test_other_client_does_not_wait_for_the_backlog(
    autojump_clock: trio.abc.Clock, nursery: trio.Nursery
) -> None:
    jobs = Jobs(nursery)
    await jobs.add_many(100, 0.5)
    await jobs.add("other", 0.5, Job(client="other"))
    await trio.sleep(FOREVER_S)
    assert jobs.started_at["other"] == 0.5


@pytest.mark.parametrize(("releases_all", "patience_count"), [(False, 5), (True, 1)])
async def test_jobs_that_never_end_do_not_block_the_queue(
    autojump_clock: trio.abc.Clock, nursery: trio.Nursery, releases_all: bool, patience_count: int
) -> None:
    jobs = Jobs(nursery, releases_all=releases_all)
    await jobs.add_many(6 * SIZE, FOREVER_S)
    await trio.sleep(FOREVER_S / 2)
    assert len(jobs.started_at) == 6 * SIZE
    assert max(jobs.started_at.values()) == patience_count * PATIENCE_S
    assert jobs.queue.try_enter(Job())


async def test_overtaken_jobs_lose_their_places(
    autojump_clock: trio.abc.Clock, nursery: trio.Nursery
) -> None:
    jobs = Jobs(nursery)
    await jobs.add_many(SIZE - 1, FOREVER_S, "long")
    await jobs.add_many(100, 0.5)
    await trio.sleep(10 * SIZE * 0.5 / 2)
    assert jobs.peak_count == (SIZE - 1) + SIZE


async def test_queue_moves_when_only_jobs_outside_the_window_end(
    autojump_clock: trio.abc.Clock, nursery: trio.Nursery
) -> None:
    jobs = Jobs(nursery)
    for number in range(10 * SIZE):  # These end one by one, from 20 s on.
        await jobs.add(f"slow {number}", 20 + number / 2 - number // SIZE)
    await trio.sleep(20.1)
    await jobs.add("long", FOREVER_S)
    await jobs.add("short", 0.1)
    await trio.sleep(2 * PATIENCE_S)
    assert "short" in jobs.started_at


async def test_cancelled_job_takes_no_place(
    autojump_clock: trio.abc.Clock, nursery: trio.Nursery
) -> None:
    jobs = Jobs(nursery)
    await jobs.add_many(SIZE, 0.5)
    cancelled = Job()
    with trio.move_on_after(0.1):
        await jobs.queue.enter(cancelled)
    jobs.queue.leave(cancelled)
    assert not jobs.queue.try_enter(Job())
    await trio.sleep(0.5)
    assert all(jobs.queue.try_enter(Job()) for _ in range(SIZE))


async def test_user_gains_no_turns_with_more_clients(
    autojump_clock: trio.abc.Clock, nursery: trio.Nursery
) -> None:
    jobs = Jobs(nursery)
    for number in range(100):
        await jobs.add(f"job {number}", 0.5, Job("greedy", client=number))
    await jobs.add("other", 0.5, Job("other"))
    await trio.sleep(FOREVER_S)
    assert jobs.started_at["other"] == 0.5


async def test_paused_jobs_lose_their_places_although_others_keep_ending(
    autojump_clock: trio.abc.Clock, nursery: trio.Nursery
) -> None:
    jobs = Jobs(nursery)
    for number in range(SIZE - 1):
        await jobs.add(f"paused {number}", FOREVER_S, Job(is_paused=lambda: True))
    await jobs.add_many(SIZE + 1, 0.75)
    await trio.sleep(1.0)
    assert len(jobs.started_at) == (SIZE - 1) + (SIZE + 1)
