"""Small content of many requests at the same time."""

from __future__ import annotations

from typing import cast

import pytest
import trio

from gossipcache.errors import NoSpace
from gossipcache.gateway.objects.batcher import Small
from gossipcache.gateway.objects.gc import Room
from gossipcache.requests import ImportRequest
from tests.fakes.node import FakeNode


class FullStore:
    """A `Room` that makes none."""

    async def make(self, size_bytes: int) -> None:
        raise NoSpace(f"no room for {size_bytes} bytes")


async def test_each_request_of_a_round_hears_why_the_round_failed() -> None:
    small = Small(FakeNode(), cast(Room, FullStore()))

    async def write(cid: str) -> None:
        with pytest.raises(NoSpace, match="no room"):
            await small.write(ImportRequest(None, cid), b"data")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(small.run)
        async with trio.open_nursery() as clients:
            clients.start_soon(write, "a")
            clients.start_soon(write, "b")
        nursery.cancel_scope.cancel()
