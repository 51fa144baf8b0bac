"""Combine concurrent requests into batches, as in the group commit of a database.

A small import or lookup mostly waits for the disk and for other nodes, and a batch of 250 waits
about as long. A request that arrives when the node is idle is not delayed.
"""

from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import trio

from gossipcache.errors import Interrupted
from gossipcache.requests import MAX_BATCH_ENTRIES
from gossipcache.system.concurrency import BackgroundTasks, Future

MAX_BATCH_DELAY_S = 0.1
"""How long a batch waits for its predecessor, which may be stuck on an unresponsive node."""


@dataclass
class _Batch[T, R]:
    items: list[T] = field(default_factory=list)
    has_started: bool = False
    results: Future[Sequence[R]] = field(
        default_factory=lambda: Future(Interrupted("the request was interrupted", "try again"))
    )


class Batcher:
    """Runs batches in the background, so that cancelling one request does not affect the others."""

    def __init__(self, background: BackgroundTasks) -> None:
        self._background = background
        self.worker_lock = trio.Lock()
        """Serializes the work of batches in threads, where they would contend for the GIL."""
        self._latest: dict[Hashable, _Batch[Any, Any]] = {}

    async def submit[T, R](
        self, key: Hashable, process: Callable[[list[T]], Awaitable[Sequence[R]]], item: T
    ) -> R:
        """Add `item` to the next batch for `key`, and return its result.

        Calls with equal keys must pass equivalent functions, because a batch runs the `process` of
        its first call, in the `contextvars` context of that call.
        """
        batch: _Batch[T, R] | None = self._latest.get(key)
        if batch is None or batch.has_started or len(batch.items) == MAX_BATCH_ENTRIES:
            previous, batch = batch, _Batch()
            self._background.start_soon("a batch", self._run_batch, key, process, batch, previous)
            self._latest[key] = batch
        position = len(batch.items)
        batch.items.append(item)
        return (await batch.results.wait())[position]

    def is_idle(self, key: Hashable) -> bool:
        """Return whether a request for `key` would have nothing to wait for."""
        return key not in self._latest

    @contextmanager
    def occupy(self, key: Hashable) -> Iterator[None]:
        """Count the block as a batch for an idle `key`, so that later requests gather behind it.

        This lets a lone request do its work in its own task, where it can be cancelled.
        """
        assert self.is_idle(key)
        batch = self._latest[key] = _Batch[Any, Any](has_started=True)
        try:
            yield
        finally:
            batch.results.set(())
            self._forget_batch(key, batch)

    async def _run_batch[T, R](
        self,
        key: Hashable,
        process: Callable[[list[T]], Awaitable[Sequence[R]]],
        batch: _Batch[T, R],
        previous: _Batch[T, R] | None,
    ) -> None:
        async def process_in_turn() -> Sequence[R]:
            if previous is not None:
                with trio.move_on_after(MAX_BATCH_DELAY_S):
                    await previous.results.done.wait()
            batch.has_started = True
            return await process(batch.items)

        try:
            await batch.results.run(process_in_turn)
        finally:
            self._forget_batch(key, batch)

    def _forget_batch(self, key: Hashable, batch: _Batch[Any, Any]) -> None:
        if self._latest.get(key) is batch:
            del self._latest[key]
