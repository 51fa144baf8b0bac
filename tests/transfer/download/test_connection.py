"""Tests for fetching digest pages from several parents and for connection shutdown."""

import random
from collections.abc import Callable
from typing import cast

import pytest
import trio

from gossipcache.errors import NodeUnreachable, ProtocolError
from gossipcache.model.ids import NodeId
from gossipcache.net.interface import RpcTransport
from gossipcache.protocol.blob import BlobInfo
from gossipcache.protocol.messages.transfer import (
    MAX_PAGES_PER_REQUEST,
    BlobRefused,
    DigestPageResponse,
    OpenBlobResponse,
)
from gossipcache.transfer.download.connection import ParentConnection, SharedDigestTree
from gossipcache.transfer.download.events import (
    ChannelOpened,
    Event,
    ParentHasPieces,
    ParentLost,
    ParentRefused,
)
from gossipcache.transfer.merkle import FANOUT, DigestTree
from tests.fakes.manifests import PIECE, manifest_for

PAGES = 2 * MAX_PAGES_PER_REQUEST + 3
TREE = DigestTree(random.Random(1).randbytes(PAGES * FANOUT * 32))


def page(level: int, index: int) -> DigestPageResponse:
    return DigestPageResponse(level=level, index=index, data=TREE.get_page(level, index))


def test_digest_pages_are_split_across_parents() -> None:
    size = PAGES * FANOUT * PIECE
    pages = SharedDigestTree(BlobInfo(size, PIECE, TREE.root))
    assert [pages.next_page_range(turn) for turn in range(2)] == [(1, 0, 1)] * 2
    pages.add_page(page(1, 0))
    wanted = [pages.next_page_range(turn) for turn in range(4)]
    assert wanted == [(0, 0, 16), (0, 16, 16), (0, 32, 3), (0, 13, 16)]
    pages.add_page(page(0, 2))
    assert pages.next_page_range(0) == (0, 0, 2)
    for index in range(PAGES):
        assert not pages.completed.is_set()
        pages.add_page(page(0, index))
    assert pages.completed.is_set()
    assert pages.next_page_range(0) is None
    assert pages.tree.root == TREE.root


PARENT = NodeId(b"p" * 32)


class BreakingChannel:
    """A channel whose flush fails just as the parent's final message arrives."""

    received_bytes = 0

    def __init__(self, last_word: BlobRefused | Exception) -> None:
        self.on_break: Callable[[], None] = lambda: None
        self._last_word = last_word
        self._is_open = False
        self._broken = trio.Event()

    async def open_channel(self, _node: NodeId) -> BreakingChannel:
        return self

    async def send(self, _message: object) -> None:
        pass

    def send_nowait(self, _message: object) -> bool:
        return False

    def cancel_piece(self, _request_id: int) -> None:
        pass

    async def flush(self) -> None:
        self.on_break()
        self._broken.set()
        raise NodeUnreachable("the connection broke")

    async def receive(self) -> OpenBlobResponse | BlobRefused:
        if not self._is_open:
            self._is_open = True
            return OpenBlobResponse(complete=True)
        with trio.CancelScope(shield=True):
            await self._broken.wait()
        if isinstance(self._last_word, Exception):
            raise self._last_word
        return self._last_word

    async def aclose(self) -> None:
        pass


@pytest.mark.parametrize(
    ("last_word", "ending"),
    [
        (ProtocolError("garbage"), ParentLost(PARENT, cause="hostile")),
        (BlobRefused(code="damaged"), ParentRefused(PARENT, "damaged")),
        (trio.EndOfChannel(), ParentLost(PARENT, graceful=True)),
    ],
)
async def test_final_parent_message_takes_precedence_over_connection_error(
    last_word: BlobRefused | Exception, ending: Event
) -> None:
    assert (await collect_events(BreakingChannel(last_word)))[-1] == ending


async def test_connection_error_during_close_emits_no_event() -> None:
    """A late event could be mistaken for one from a new connection to the same parent."""
    events = await collect_events(BreakingChannel(trio.EndOfChannel()), closes=True)
    assert [type(event) for event in events] == [ChannelOpened, ParentHasPieces]


async def collect_events(channel: BreakingChannel, *, closes: bool = False) -> list[Event]:
    """Run a connection until it breaks and return its events.

    With `closes`, the child closes the connection at the moment it breaks.
    """

    def emit(event: Event) -> None:
        events.append(event)
        if isinstance(event, ChannelOpened):
            connection.cancel_request(0, request_id=1)

    events: list[Event] = []
    blob, links = manifest_for(b"").manifest.blob, cast(RpcTransport, channel)
    connection = ParentConnection(links, PARENT, blob, SharedDigestTree(blob), emit)
    if closes:
        channel.on_break = connection.close
    await connection.run(connections=1, parent_index=0)
    return events
