"""Content on its way into the cache and out of it, without a node."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from types import SimpleNamespace
from typing import cast

import msgspec
import pytest
import trio
import trio.testing

from gossipcache.dht.records.mutations import TaskRecord
from gossipcache.errors import PreconditionFailed, TaskNotFound, TimedOut
from gossipcache.gateway.objects.batcher import Small
from gossipcache.gateway.objects.blobs import HELD_BYTES, Upload
from gossipcache.gateway.objects.gc import Room
from gossipcache.gateway.objects.refs import Names, Standing, Value, unless_gone
from gossipcache.node.node import Node
from gossipcache.requests import TaskQuery
from tests.fakes.manifests import make_signed_manifest


class Body:
    """The body of a request in these parts."""

    def __init__(self, *parts: bytes) -> None:
        self._left = iter(parts)

    def __aiter__(self) -> Body:
        return self

    async def __anext__(self) -> bytes:
        for part in self._left:
            return part
        raise StopAsyncIteration


async def test_an_upload_keeps_its_beginning_if_the_client_goes_when_it_grows(
    autojump_clock: object,
) -> None:
    upload = Upload("id", None)
    await upload.write(Body(b"a" * HELD_BYTES))
    with trio.move_on_after(1):  # The store does not take anything yet.
        await upload.write(Body(b"b"))
    assert upload.size == HELD_BYTES
    async with trio.open_nursery() as nursery, aclosing(upload.parts()) as stored:
        nursery.start_soon(upload.write, Body(b"b"), str(HELD_BYTES))
        assert await anext(stored) == b"a" * HELD_BYTES
        assert await anext(stored) == b"b"
        nursery.cancel_scope.cancel()


async def test_an_upload_refuses_what_an_earlier_request_has_brought_meanwhile() -> None:
    upload = Upload("id", None)
    may_end = trio.Event()

    async def slow_parts() -> AsyncIterator[bytes]:
        yield b"01"
        await may_end.wait()
        yield b"23"

    async def go_on() -> None:
        with pytest.raises(PreconditionFailed):
            await upload.write(Body(b"23"), "2")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(upload.write, slow_parts())
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(go_on)
        await trio.testing.wait_all_tasks_blocked()
        may_end.set()
    assert upload.held == b"0123"


async def test_a_download_goes_on_although_no_scheduler_tells_who_holds_the_content(
    autojump_clock: object,
) -> None:
    class Hesitant:
        async def stat(self, _task: TaskQuery) -> None:
            raise TimedOut("no scheduler has answered in time")

    async def download() -> bytes:
        await trio.sleep(10)
        return b"data"

    assert await unless_gone(cast("Node", Hesitant()), TaskQuery("name"), download) == b"data"


async def test_a_name_that_moves_just_when_it_is_read_is_read_again() -> None:
    value = Value(digest=f"sha256:{'0' * 64}", size=1, modified_at=1)
    answers = [None, (msgspec.json.encode(value), "new version")]

    class Reads:
        async def read(self, _task: TaskQuery) -> tuple[bytes, str] | None:
            return answers.pop(0)

    class Moving:
        services = SimpleNamespace(
            records=SimpleNamespace(
                get_cached=lambda _task_id: TaskRecord(
                    make_signed_manifest("cache/name"), None, 1, ()
                )
            )
        )

        def open_reader(self, _task: TaskQuery) -> None:
            raise TaskNotFound("'cache/name' has other content now")

    node, small = cast("Node", Moving()), cast("Small", Reads())
    found = await Names(node, Room(node), small, copies=1).find("cache/name")
    assert found == Standing(value, "new version")
