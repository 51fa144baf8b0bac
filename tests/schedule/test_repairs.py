"""Tests for `WorkQueue`."""

from __future__ import annotations

import trio

from gossipcache.errors import TimedOut
from gossipcache.model.ids import TaskId
from gossipcache.schedule.client import WorkQueue
from gossipcache.system.metrics import Metrics

TASKS = [TaskId(bytes([number]) * 32) for number in range(5)]


async def test_only_so_many_are_under_way_and_all_have_their_turn(nursery: trio.Nursery) -> None:
    metrics = Metrics()
    repairs = WorkQueue(2, metrics)
    begun: list[TaskId] = []
    gate = trio.Event()

    def work(task_id: TaskId) -> None:
        async def run() -> None:
            begun.append(task_id)
            await gate.wait()
            if task_id == TASKS[1]:
                raise TimedOut("no replica responded")

        repairs.add(nursery, task_id, run)

    for task_id in (*TASKS, *TASKS):
        work(task_id)
    await trio.testing.wait_all_tasks_blocked()
    assert begun == TASKS[:2]
    gate.set()
    await trio.testing.wait_all_tasks_blocked()
    assert begun == TASKS
    assert metrics.value("announcement_repairs_failed") == 1
    work(TASKS[0])
    await trio.testing.wait_all_tasks_blocked()
    assert begun == [*TASKS, TASKS[0]]
