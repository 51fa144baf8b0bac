"""Tests for the batching of concurrent requests."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from gossipcache.errors import NoSpace
from gossipcache.node.batcher import MAX_BATCH_DELAY_S, Batcher
from gossipcache.requests import MAX_BATCH_ENTRIES
from gossipcache.system.concurrency import BackgroundTasks
from gossipcache.system.metrics import Metrics


class Doubler:
    """A client of a batcher whose batches take one second."""

    def __init__(self) -> None:
        self.background = BackgroundTasks(Metrics())
        self.batcher = Batcher(self.background)
        self.batches: list[list[int]] = []

    async def process(self, items: list[int]) -> list[int]:
        self.batches.append(items)
        await trio.sleep(1)
        if min(items) < 0:
            raise NoSpace("the store is full")
        return [2 * item for item in items]

    async def submit(self, item: int, key: str = "") -> None:
        assert await self.batcher.submit(key, self.process, item) == 2 * item


@asynccontextmanager
async def run_doubler() -> AsyncIterator[tuple[Doubler, trio.Nursery]]:
    doubler = Doubler()
    async with trio.open_nursery() as nursery:
        await nursery.start(doubler.background.run)
        async with trio.open_nursery() as clients:
            yield doubler, clients
        nursery.cancel_scope.cancel()


async def test_submit_adds_no_delay_when_idle(autojump_clock: object) -> None:
    async with run_doubler() as (doubler, _):
        for item in range(2):
            await doubler.submit(item)
    assert trio.current_time() == 2


async def test_submit_batches_by_key_and_does_not_wait_for_slow_batch(
    autojump_clock: object,
) -> None:
    async with run_doubler() as (doubler, clients):
        clients.start_soon(doubler.submit, 0)
        await trio.sleep(0.1)
        for item in range(MAX_BATCH_ENTRIES + 2):
            clients.start_soon(doubler.submit, item)
        clients.start_soon(doubler.submit, 0, "other")
    assert sorted(map(len, doubler.batches)) == [1, 1, 2, MAX_BATCH_ENTRIES]
    assert trio.current_time() == pytest.approx(1.1 + MAX_BATCH_DELAY_S)


async def test_submit_raises_in_every_caller_when_batch_fails(autojump_clock: object) -> None:
    async def submit() -> None:
        with pytest.raises(NoSpace):
            await doubler.submit(-1)

    async with run_doubler() as (doubler, clients):
        for _ in range(3):
            clients.start_soon(submit)


async def test_submit_succeeds_when_first_caller_is_cancelled(autojump_clock: object) -> None:
    async def submit_later() -> None:
        await trio.sleep(MAX_BATCH_DELAY_S / 2)
        await doubler.submit(2)

    async with run_doubler() as (doubler, clients):
        clients.start_soon(doubler.submit, 0)
        await trio.sleep(0.1)
        clients.start_soon(submit_later)
        with trio.move_on_after(0.1):
            await doubler.submit(1)
    assert doubler.batches == [[0], [1, 2]]
