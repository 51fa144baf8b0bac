"""Tests for `ObjectStore` with a fake node."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from gossipcache.errors import GossipcacheError, NodeUnreachable, TimedOut
from gossipcache.gateway.objects import HOLDER_PROBE_DELAY_S, ObjectStore, format_etag
from gossipcache.node.node import Node
from gossipcache.requests import TaskQuery


def make_slow_store(stat_error: GossipcacheError) -> ObjectStore:
    async def stat(_query: TaskQuery, *, needs_shards: bool) -> None:
        raise stat_error

    @asynccontextmanager
    async def open_reader(_query: TaskQuery, **_options: object) -> AsyncIterator[Mock]:
        await trio.sleep(10 * HOLDER_PROBE_DELAY_S)
        yield Mock(is_cached=True)

    node = cast(Node, Mock(stat=stat, open_reader=open_reader))
    return ObjectStore(
        node, records=Mock(), catalog=Mock(), quota=Mock(), indexes=Mock(), sweeper=Mock(), copies=1
    )


async def test_open_keeps_waiting_when_holder_lookup_times_out(autojump_clock: object) -> None:
    async with make_slow_store(TimedOut("no scheduler responded")).open(TaskQuery("a")) as reader:
        assert reader.is_cached


async def test_open_fails_early_when_no_holder_is_reachable(autojump_clock: object) -> None:
    with pytest.raises(NodeUnreachable), trio.fail_after(2 * HOLDER_PROBE_DELAY_S):
        async with make_slow_store(NodeUnreachable("offline")).open(TaskQuery("a")):
            pass


async def test_open_fails_early_when_only_second_probe_finds_holder_lost(
    autojump_clock: object,
) -> None:
    store = make_slow_store(TimedOut("unused"))
    store.node.stat = AsyncMock(side_effect=[None, NodeUnreachable("offline")])  # type: ignore[method-assign]
    with pytest.raises(NodeUnreachable):
        async with store.open(TaskQuery("a")):
            pass


@pytest.mark.parametrize("stored", ["", "not an md5", '"\r\n<x>'])
def test_format_etag_uses_digest_when_stored_etag_is_invalid(stored: str) -> None:
    assert format_etag(f"blake3:{'a' * 64}", stored) == f'"{"a" * 32}-1"'
