"""Tests for `WebSocketStream`."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from gossipcache.net.frames import FrameLimits, encode_piece_prefix
from gossipcache.net.websocket import WebSocketStream, encode_frame, encode_frame_header
from gossipcache.system.metrics import Metrics
from tests.net.memory import stream_pair

HEAD = b"HTTP/1.1 101 Switching Protocols\r\n\r\n"
PONG = b"\x8a\x00"


async def test_messages_above_the_allowed_rate_are_taken_in_more_slowly(
    autojump_clock: trio.testing.MockClock,
) -> None:
    near, far = stream_pair()
    metrics = Metrics()
    bulk = WebSocketStream(near, metrics, is_client=True, limits=FrameLimits(byte_rate=1000.0))
    await far.send_all(HEAD)
    assert await bulk.receive_some() == HEAD
    begun = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bulk.receive_some)
        for throttled in range(4):
            await far.send_all(encode_frame(bytes(950)))
            assert await bulk.receive_message() == bytes(950)
            assert metrics.value("link_throttled") == throttled
        nursery.cancel_scope.cancel()
    assert trio.current_time() - begun > 2.8


async def test_to_forget_a_piece_that_has_come_does_no_harm_to_the_next_one() -> None:
    near, far = stream_pair()
    bulk = WebSocketStream(near, Metrics(), is_client=True, allow_pieces=True)
    await far.send_all(HEAD)
    assert await bulk.receive_some() == HEAD
    buffer, arrived = bytearray(2**17), trio.Event()
    bulk.expect_piece(2, memoryview(buffer), arrived.set)
    prefix = encode_piece_prefix(2, len(buffer))
    piece = encode_frame_header(len(prefix) + len(buffer)) + prefix + b"x" * len(buffer)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bulk.receive_some)
        await far.send_all(piece[:-10])
        await trio.testing.wait_all_tasks_blocked()
        bulk.cancel_piece(1)
        await far.send_all(piece[-10:])
        with trio.fail_after(5):
            await arrived.wait()
        nursery.cancel_scope.cancel()
    assert buffer == piece[-len(buffer) :]


async def test_nothing_follows_a_frame_that_was_cut_off() -> None:
    near, _far = stream_pair()
    bulk = WebSocketStream(near, Metrics(), is_client=False)
    with trio.CancelScope() as scope:
        scope.cancel()
        await bulk.send_all(encode_frame(b"first"))
    assert bulk.is_closing
    for message in (b"second", b"third"):
        with pytest.raises(trio.ClosedResourceError), trio.fail_after(5):
            await bulk.send_messages([message], ())


async def test_what_is_posted_while_a_frame_goes_out_follows_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def take_all(data: bytes | bytearray) -> int:
        near.sent += data
        return len(data)

    async def send_in_halves(data: bytes) -> None:
        near.sent += data[:3]
        half.set()
        await rest.wait()
        near.sent += data[3:]

    half, rest = trio.Event(), trio.Event()
    near, _far = stream_pair()
    bulk = WebSocketStream(near, Metrics(), is_client=False)
    monkeypatch.setattr(near, "send_all", send_in_halves)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bulk.send_messages, [b"first"], ())
        await half.wait()
        monkeypatch.setattr(near, "send_nowait", take_all)
        assert not bulk.send_nowait([b"second"], ())
        rest.set()
    await bulk.send_messages([], ())
    assert near.sent == encode_frame(b"first") + encode_frame(b"second")


@pytest.mark.parametrize("next_frame", ["pong", "close"])
async def test_what_was_posted_is_sent_to_its_end_before_the_next_frame(
    monkeypatch: pytest.MonkeyPatch, next_frame: str
) -> None:
    def take_three(data: bytes | bytearray) -> int:
        near.sent += data[:3]
        return 3

    near, _far = stream_pair()
    monkeypatch.setattr(near, "send_nowait", take_three)
    bulk = WebSocketStream(near, Metrics(), is_client=False)
    assert not bulk.send_nowait([b"message"], ())
    if next_frame == "pong":
        await bulk.send_all(PONG)
        assert near.sent == encode_frame(b"message") + PONG
    else:
        await bulk.send_close(1000)
        assert near.sent == encode_frame(b"message") + b"\x88\x02\x03\xe8"


async def test_nothing_follows_a_goodbye() -> None:
    near, _far = stream_pair()
    bulk = WebSocketStream(near, Metrics(), is_client=False)
    await bulk.send_close(1000)
    said = bytes(near.sent)
    await bulk.send_close(1000)
    with pytest.raises(trio.ClosedResourceError):
        await bulk.send_messages([b"late"], ())
    assert near.sent == said
