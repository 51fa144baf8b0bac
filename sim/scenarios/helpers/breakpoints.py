"""Stop a coroutine between two of its steps, while the rest of its node keeps running."""

import types
from collections.abc import Awaitable, Generator
from typing import Any

import trio


class Breakpoint:
    """Holds a coroutine before its step number `step`, until `release` is set.

    A step is what runs between two checkpoints. The coroutine's child tasks are not held.
    """

    def __init__(self, step: int, release: trio.Event) -> None:
        self._step = step
        self._release = release
        self.step_count = 0
        """The steps that the coroutine has begun."""

    @types.coroutine
    def run[R](self, work: Awaitable[R]) -> Generator[Any, Any, R]:
        steps, resumed_with = work.__await__(), None
        while True:
            if self.step_count == self._step:
                yield from self._wait().__await__()
            self.step_count += 1
            try:
                suspension = steps.send(resumed_with)
            except StopIteration as finished:
                result: R = finished.value
                return result
            resumed_with = yield suspension

    async def _wait(self) -> None:
        # As in a stopped process, the deadlines that pass meanwhile take effect afterwards.
        with trio.CancelScope(shield=True):
            await self._release.wait()
