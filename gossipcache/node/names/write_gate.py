"""End the writes of a node that is about to leave, because their only copy would leave with it."""

from collections.abc import Iterator
from contextlib import contextmanager

import trio

from gossipcache.errors import Busy


class WriteGate:
    """Admits this node's writes until a drain closes it."""

    def __init__(self) -> None:
        self._is_closed = False
        self._running: list[trio.Event] = []

    @contextmanager
    def admit(self) -> Iterator[None]:
        """Count the block as a running write. Raises `Busy` if the gate is closed."""
        if self._is_closed:
            raise Busy("cannot write: this machine is being drained", "use another machine")
        ended = trio.Event()
        self._running.append(ended)
        try:
            yield
        finally:
            self._running.remove(ended)
            ended.set()

    async def close(self) -> None:
        """Refuse new writes, and wait for the running ones."""
        self._is_closed = True
        while self._running:
            await self._running[0].wait()

    def reopen(self) -> None:
        self._is_closed = False
