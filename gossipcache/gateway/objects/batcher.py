"""Small content that is put or got by many requests at the same time is written and read together.

Alone, each one waits for the disk and for other nodes. A round of 250 waits about as long.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Generic, TypeVar

import trio

from gossipcache.errors import GossipcacheError
from gossipcache.gateway.objects.gc import Room
from gossipcache.model.ids import encode_task_name
from gossipcache.model.results import BatchItemResult, ImportResult
from gossipcache.node.node import Node
from gossipcache.requests import MAX_BATCH_ENTRIES, FetchRequest, ImportRequest, TaskQuery
from gossipcache.system.concurrency import run_and_log_errors
from gossipcache.system.metrics import Metrics

ROUNDS_AT_ONCE = 4
"""A round can wait for another node. The next requests then form a new one."""

Q = TypeVar("Q")
R = TypeVar("R")


class Small:
    """Writes and reads small content for all protocols."""

    def __init__(self, node: Node, room: Room) -> None:
        self._node = node
        self._room = room
        self._writes = _Rounds(self._write)
        self._reads = _Rounds(self._read)

    async def run(self) -> None:
        """Does the work, until cancelled."""
        async with trio.open_nursery() as nursery:
            for _ in range(ROUNDS_AT_ONCE):
                nursery.start_soon(self._writes.run, self._node.metrics, "batched write")
                nursery.start_soon(self._reads.run, self._node.metrics, "batched read")

    async def write(self, request: ImportRequest, data: bytes) -> ImportResult:
        """As `Node.import_file`."""
        outcome = await self._writes.ask((request, data))
        if isinstance(outcome, GossipcacheError):
            raise outcome
        assert isinstance(outcome, ImportResult)
        return outcome

    async def read(self, task: TaskQuery) -> tuple[bytes, str] | None:
        """The content of a task, and its digest. None: it has to be read alone. Raises
        `UsageError`."""
        encode_task_name(task.cid, task.tag)  # Otherwise the whole round would fail.
        return await self._reads.ask(task)

    async def _write(
        self, batch: Sequence[_Asked[tuple[ImportRequest, bytes], BatchItemResult]]
    ) -> None:
        requests, contents = zip(*(one.request for one in batch), strict=True)
        await self._room.make(sum(map(len, contents)))
        await self._node.import_files(
            requests, lambda number, outcome: batch[number].tell(outcome), contents
        )

    async def _read(self, batch: Sequence[_Asked[TaskQuery, tuple[bytes, str] | None]]) -> None:
        requests = [FetchRequest(one.request) for one in batch]
        found = await self._node.export_inline(list(enumerate(requests)))
        for number, one in enumerate(batch):
            data, result = found.get(number, (b"", None))
            one.tell(None if result is None else (data, result.digest))


@dataclass(eq=False)
class _Asked(Generic[Q, R]):
    request: Q
    done: trio.Event = field(default_factory=trio.Event)
    answers: list[R] = field(default_factory=list)
    failure: GossipcacheError = field(
        default_factory=lambda: GossipcacheError("the request was not processed", "try again")
    )
    """Why there is no answer."""

    def tell(self, answer: R) -> None:
        self.answers.append(answer)
        self.done.set()


class _Rounds(Generic[Q, R]):
    """Collects requests while earlier ones are being worked on."""

    def __init__(self, work: Callable[[Sequence[_Asked[Q, R]]], Awaitable[None]]) -> None:
        self._work = work
        self._sending, self._waiting = trio.open_memory_channel[_Asked[Q, R]](float("inf"))

    async def ask(self, request: Q) -> R:
        """Returns when the request has been worked on."""
        asked: _Asked[Q, R] = _Asked(request)
        self._sending.send_nowait(asked)
        await asked.done.wait()
        if not asked.answers:
            raise asked.failure
        return asked.answers[0]

    async def run(self, metrics: Metrics, what: str) -> None:
        """Works on one round after the other. `what`: see `attempt`."""
        async for first in self._waiting:
            batch = [first]
            while len(batch) < MAX_BATCH_ENTRIES:
                try:
                    batch.append(self._waiting.receive_nowait())
                except trio.WouldBlock:
                    break
            try:
                await run_and_log_errors(metrics, what, self._work_on, batch)
            finally:
                for one in batch:
                    one.done.set()

    async def _work_on(self, batch: Sequence[_Asked[Q, R]]) -> None:
        try:
            await self._work(batch)
        except GossipcacheError as error:
            for one in batch:
                one.failure = error
