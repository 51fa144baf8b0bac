"""The limits of a node's transfers: rates up and down, and number of uploads. They can be changed
at any time. Control messages have other connections and are never limited."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import trio

from gossipcache.model.config import TransferConfig
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.requests import LimitsChange, TaskLimitsChange
from gossipcache.system.rate_limit import BandwidthLimits, RateLimiter
from gossipcache.transfer.upload.slots import UploadSlots

QUEUED_INTERVAL_S = 2.0
"""How often a parent tells waiting children that their requests are queued. So the children know
that the parent is alive, and ask others meanwhile."""

Tell = Callable[[bool], Awaitable[None]]
"""Tells a child that its request still waits (False), and a last time that its turn has come."""


class TransferLimits:
    """The limits of one node, shared by its `PieceServer` and its `Downloader`."""

    def __init__(self, config: TransferConfig) -> None:
        self.upload = BandwidthLimits(config.upload_rate, config.task_upload_rate)
        self.download = BandwidthLimits(config.download_rate, config.task_download_rate)
        self.slots: UploadSlots[trio.Event] = UploadSlots(config.max_uploads)
        self._changed = trio.Event()

    async def wait_change(self) -> None:
        """Returns when a limit has changed."""
        await self._changed.wait()

    def change(self, wanted: LimitsChange) -> None:
        """Sets new limits for the node. Fields that are None in `wanted` stay."""
        now = trio.current_time()
        for rate, setter in (
            (wanted.upload_rate, self.upload.set_rate),
            (wanted.download_rate, self.download.set_rate),
            (wanted.task_upload_rate, self.upload.set_default_task_rate),
            (wanted.task_download_rate, self.download.set_default_task_rate),
        ):
            if rate is not None:
                setter(rate or None, now)
        if wanted.max_uploads is not None:
            self.slots.total = wanted.max_uploads
        self._has_changed()

    def change_task(self, task_id: TaskId, wanted: TaskLimitsChange) -> None:
        """New limits for one task, from now on."""
        now = trio.current_time()
        for direction, rate in (
            (self.upload, wanted.upload_rate),
            (self.download, wanted.download_rate),
        ):
            if wanted.reset:
                direction.clear_task_rate(task_id, now)
            if rate is not None:
                direction.set_task_rate(task_id, rate or None, now)
        self._has_changed()

    def _has_changed(self) -> None:
        self._grant()
        self._changed.set()
        self._changed = trio.Event()

    async def pay(self, pace: RateLimiter, size_bytes: int) -> None:
        """Waits until the rate limit allows `size_bytes`."""
        pace.consume(size_bytes, trio.current_time())
        while (paid_at := pace.ready_at()) > trio.current_time():
            with trio.move_on_at(paid_at):
                await self.wait_change()

    @asynccontextmanager
    async def slot(self, child: NodeId, tell: Tell | None = None) -> AsyncIterator[None]:
        """Holds one upload slot for a piece to `child`; waits for its turn."""
        turn = trio.Event()
        self.slots.ask(child, turn)
        self._grant()
        try:
            if not turn.is_set():
                await self._wait_turn(turn, tell)
            yield
        finally:
            self.slots.end(child, turn)
            self._grant()

    async def _wait_turn(self, turn: trio.Event, tell: Tell | None) -> None:
        tells_at = trio.current_time() + QUEUED_INTERVAL_S
        was_told = False
        while not turn.is_set():
            grants_at = self.slots.next_timeout(trio.current_time())
            with trio.move_on_at(min(tells_at, math.inf if grants_at is None else grants_at)):
                await turn.wait()
            self._grant()
            if trio.current_time() >= tells_at and not turn.is_set():
                tells_at = trio.current_time() + QUEUED_INTERVAL_S
                if tell is not None:
                    was_told = True
                    await tell(False)
        if tell is not None and was_told:
            await tell(True)

    def _grant(self) -> None:
        for turn in self.slots.grant(trio.current_time()):
            turn.set()
