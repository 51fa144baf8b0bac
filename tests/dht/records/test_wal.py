"""Tests for group commit and failure handling in the write-ahead log."""

import errno
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from pathlib import PurePath
from unittest.mock import patch

import pytest
import trio
from trio.testing import MockClock

from gossipcache.dht.records.acceptor import Acceptor
from gossipcache.dht.records.wal import WriteAheadLog
from gossipcache.model.ids import TaskId
from gossipcache.protocol.messages.paxos import Ballot, PaxosPrepareRequest
from gossipcache.system.metrics import Metrics
from sim.storage.disk import SimDisk
from tests.dht.records.harness import open_cluster
from tests.fakes.env import InlineWorkers, fake_env
from tests.fakes.identities import node_id


class SlowWorkers(InlineWorkers):
    async def run[R](self, work: Callable[[], R]) -> R:
        """Run `work` after a one-second delay."""
        await trio.sleep(1.0)
        return work()


class Scheduler:
    """An acceptor and its write-ahead log."""

    def __init__(self, disk: SimDisk) -> None:
        self.replica = Acceptor(node_id(1))
        env = replace(fake_env(disk), workers=SlowWorkers())
        self.faults: list[str] = []
        self.log = WriteAheadLog(
            env, PurePath("/records"), Metrics(), self.replica, self.faults.append
        )

    async def start(self) -> None:
        await self.log.open()
        if not self.replica.ring.number:
            self.replica.bootstrap_ring(1)
            await self.log.commit()

    def promise(self, number: int, counter: int = 1) -> None:
        """Modify a register in memory without committing it."""
        ring, key = self.replica.ring, TaskId(bytes([number]) * 32)
        ballot = Ballot(ring.epoch, ring.number, counter, bytes(8))
        message = PaxosPrepareRequest(ring=ring, keys=(key,), ballot=ballot)
        self.replica.handle_request(message, self.replica.me)


async def test_failed_sync_fails_and_rolls_back_all_dependent_commits(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    disk = SimDisk()
    scheduler = Scheduler(disk)
    await scheduler.start()
    failed: list[str] = []

    async def write(who: str) -> None:
        try:
            await scheduler.log.commit()
        except OSError:
            failed.append(who)

    scheduler.promise(1)
    await scheduler.log.commit()
    before = dict(scheduler.replica.registers)
    disk.fail_next("sync")
    for counter in (2, 3):
        scheduler.promise(1, counter)
    nursery.start_soon(write, "the first")
    await trio.sleep(0.5)
    nursery.start_soon(write, "a reader of the first change")
    await trio.sleep(0.1)
    scheduler.promise(2)
    nursery.start_soon(write, "the second")
    await trio.sleep(0.1)
    scheduler.promise(3)
    await trio.sleep(2.0)
    assert sorted(failed) == ["a reader of the first change", "the first", "the second"]
    assert scheduler.replica.registers == before


async def test_cancelled_commit_still_persists_change(
    autojump_clock: MockClock,
) -> None:
    disk = SimDisk()
    scheduler = Scheduler(disk)
    await scheduler.start()
    scheduler.promise(1)
    with trio.move_on_after(0.5):
        await scheduler.log.commit()
    await scheduler.log.close()
    restarted = Scheduler(disk)
    await restarted.start()
    assert restarted.replica.registers == scheduler.replica.registers != {}


async def test_commit_waits_for_sync_when_change_is_in_another_batch(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    disk = SimDisk()
    scheduler = Scheduler(disk)
    await scheduler.start()
    scheduler.promise(1)
    nursery.start_soon(scheduler.log.commit)
    await trio.sleep(0.5)
    await scheduler.log.commit()
    restarted = Scheduler(deepcopy(disk).crash())
    await restarted.log.open()
    assert restarted.replica.registers == scheduler.replica.registers != {}


async def test_log_is_not_idle_until_changes_are_synced(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scheduler = Scheduler(SimDisk())
    await scheduler.start()
    scheduler.promise(1)
    states = [scheduler.log.is_idle]
    nursery.start_soon(scheduler.log.commit)
    for _ in range(2):
        await trio.sleep(0.75)
        states.append(scheduler.log.is_idle)
    assert states == [False, False, True]


@pytest.mark.parametrize(("schedulers", "writes"), [(1, 1), (2, 4)])
async def test_promise_is_logged_unless_proposer_is_only_replica(
    autojump_clock: MockClock, schedulers: int, writes: int
) -> None:
    async with open_cluster(schedulers) as cluster:
        operations: list[str] = []
        await trio.sleep(5)
        for node in cluster.nodes:
            node.disk.medium.observer = lambda kind, *_: operations.append(kind)
        await cluster.nodes[0].publish("model")
        assert operations.count("write") == writes


@pytest.mark.parametrize(
    ("error", "fault"),
    [
        (RuntimeError("can't start new thread"), ""),
        (MemoryError(), ""),
        (KeyboardInterrupt(), ""),
        (OSError(errno.EMFILE, "Too many open files"), ""),
        (OSError(errno.EIO, "Input/output error"), "failing"),
    ],
)
async def test_no_commit_of_batch_succeeds_when_write_raises(
    error: BaseException, fault: str, autojump_clock: MockClock
) -> None:
    scheduler = Scheduler(SimDisk())
    await scheduler.start()

    async def commit(number: int) -> None:
        scheduler.promise(number)
        with pytest.raises(type(error)):
            await scheduler.log.commit()

    # The second commit joins the batch of the first, which is still taking the lock.
    with patch.object(SlowWorkers, "run", side_effect=error):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(commit, 1)
            nursery.start_soon(commit, 2)
    assert not scheduler.replica.registers
    assert scheduler.log.fault == fault


async def test_commits_return_together_when_they_share_a_write(autojump_clock: MockClock) -> None:
    """A pass of a busy event loop can take a second, so each must not need one of its own."""
    scheduler = Scheduler(SimDisk())
    await scheduler.start()
    finished: list[int] = []

    async def commit(number: int) -> None:
        if number % 2:  # The others only read.
            scheduler.promise(number)
        await scheduler.log.commit()
        finished.append(number)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(commit, 101)
        await trio.sleep(0.5)
        for number in range(100):
            nursery.start_soon(commit, number)
        await trio.sleep(1.5)
        for _ in range(5):
            await trio.lowlevel.checkpoint()
        assert len(finished) == 101
