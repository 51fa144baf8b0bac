"""Tests for `WorkQueue`."""

from __future__ import annotations

import trio

from gossipcache.errors import TimedOut
from gossipcache.model.ids import TaskId
from gossipcache.schedule.client import WorkQueue
from gossipcache.system.metrics import Metrics

TASKS = [TaskId(bytes([number]) * 32) for number in range(5)]


async def test_work_queue_limits_concurrency_deduplicates_and_survives_errors(
    nursery: trio.Nursery,
) -> None:
    metrics = Metrics()
    queue = WorkQueue(2, metrics)
    started: list[TaskId] = []
    gate = trio.Event()

    def add_job(task_id: TaskId) -> None:
        async def run() -> None:
            started.append(task_id)
            await gate.wait()
            if task_id == TASKS[1]:
                raise TimedOut("no replica responded")

        queue.add(nursery, task_id, run)

    for task_id in (*TASKS, *TASKS):
        add_job(task_id)
    await trio.testing.wait_all_tasks_blocked()
    assert started == TASKS[:2]
    gate.set()
    await trio.testing.wait_all_tasks_blocked()
    assert started == TASKS
    assert metrics.value("announcement_repairs_failed") == 1
    add_job(TASKS[0])
    await trio.testing.wait_all_tasks_blocked()
    assert started == [*TASKS, TASKS[0]]
