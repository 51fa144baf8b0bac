"""Tests for `StartQueues`, in virtual time."""

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from gossipcache.model.ids import NodeId, TaskId
from gossipcache.net.round_trips import RoundTripTable
from gossipcache.system.work_queue import Job
from gossipcache.transfer.download.start_queues import (
    MAX_STARTING_DOWNLOADS,
    START_PATIENCE_S,
    StartQueues,
)
from tests.fakes.manifests import make_reference, manifest_for

BULK, WANTED = (make_reference(manifest_for(b"x", cid=cid)) for cid in ("bulk", "wanted"))
PUBLISHER, OTHER = BULK.signed.publisher, NodeId(bytes(16))


@pytest.mark.parametrize(
    ("holders", "expected_s"),
    [
        ([OTHER], 0),
        ([PUBLISHER, OTHER], 0),
        ([PUBLISHER], START_PATIENCE_S),
        ([], START_PATIENCE_S),
    ],
)
async def test_download_waits_only_when_no_idle_holder_is_known(
    holders: list[NodeId], expected_s: float, autojump_clock: MockClock
) -> None:
    async def find_holders(task_id: TaskId) -> list[NodeId]:
        return holders if task_id == WANTED.task_id else [PUBLISHER]

    queues = StartQueues(RoundTripTable(), find_holders)
    for _ in range(MAX_STARTING_DOWNLOADS):
        assert queues.try_enter(Job(), BULK)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(queues.enter, Job(), BULK)
        await wait_all_tasks_blocked()
        assert not queues.try_enter(Job(), WANTED)
        await queues.enter(Job(), WANTED)
        assert trio.current_time() == expected_s
