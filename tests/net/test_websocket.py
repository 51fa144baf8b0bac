"""Tests for `WebSocketStream`."""

import pytest
import trio
import trio.testing

from gossipcache.net.frames import FrameLimits, encode_piece_prefix
from gossipcache.net.websocket import WebSocketStream, encode_frame, encode_frame_header
from gossipcache.system.metrics import Metrics
from tests.fakes.channels import BufferSink
from tests.net.memory import stream_pair

HEAD = b"HTTP/1.1 101 Switching Protocols\r\n\r\n"
PONG = b"\x8a\x00"


async def test_messages_over_byte_rate_are_throttled(
    autojump_clock: trio.testing.MockClock,
) -> None:
    near, far = stream_pair()
    metrics = Metrics()
    stream = WebSocketStream(near, metrics, is_client=True, limits=FrameLimits(byte_rate=1000.0))
    await far.send_all(HEAD)
    assert await stream.receive_some() == HEAD
    started_at = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream.receive_some)
        for _ in range(4):
            await far.send_all(encode_frame(bytes(950)))
            assert await stream.receive_message() == bytes(950)
        nursery.cancel_scope.cancel()
    assert trio.current_time() - started_at > 2.8


async def test_cancelling_other_piece_does_not_affect_current_piece() -> None:
    near, far = stream_pair()
    stream = WebSocketStream(near, Metrics(), is_client=True, allow_pieces=True)
    await far.send_all(HEAD)
    assert await stream.receive_some() == HEAD
    buffer, arrived = bytearray(2**17), trio.Event()
    stream.expect_piece(2, BufferSink(buffer, arrived.set))
    prefix = encode_piece_prefix(2, len(buffer))
    piece = encode_frame_header(len(prefix) + len(buffer)) + prefix + b"x" * len(buffer)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream.receive_some)
        await far.send_all(piece[:-10])
        await trio.testing.wait_all_tasks_blocked()
        stream.cancel_piece(1)
        await far.send_all(piece[-10:])
        with trio.fail_after(5):
            await arrived.wait()
        nursery.cancel_scope.cancel()
    assert buffer == piece[-len(buffer) :]


async def test_interrupted_send_closes_stream() -> None:
    near, _far = stream_pair()
    stream = WebSocketStream(near, Metrics(), is_client=False)
    with trio.CancelScope() as scope:
        scope.cancel()
        await stream.send_all(encode_frame(b"first"))
    assert stream.is_closing
    for message in (b"second", b"third"):
        with pytest.raises(trio.ClosedResourceError), trio.fail_after(5):
            await stream.send_messages([message], ())


async def test_send_nowait_does_not_interleave_with_frame_in_progress(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def write_all(data: bytes | bytearray) -> int:
        near.sent += data
        return len(data)

    async def send_in_halves(data: bytes) -> None:
        near.sent += data[:3]
        half_sent.set()
        await resume.wait()
        near.sent += data[3:]

    half_sent, resume = trio.Event(), trio.Event()
    near, _far = stream_pair()
    stream = WebSocketStream(near, Metrics(), is_client=False)
    monkeypatch.setattr(near, "send_all", send_in_halves)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream.send_messages, [b"first"], ())
        await half_sent.wait()
        monkeypatch.setattr(near, "send_nowait", write_all)
        assert not stream.send_nowait([b"second"], ())
        resume.set()
    await stream.send_messages([], ())
    assert near.sent == encode_frame(b"first") + encode_frame(b"second")


@pytest.mark.parametrize("next_frame", ["pong", "close"])
async def test_buffered_frame_is_completed_before_control_frame(
    monkeypatch: pytest.MonkeyPatch, next_frame: str
) -> None:
    def write_three_bytes(data: bytes | bytearray) -> int:
        near.sent += data[:3]
        return 3

    near, _far = stream_pair()
    monkeypatch.setattr(near, "send_nowait", write_three_bytes)
    stream = WebSocketStream(near, Metrics(), is_client=False)
    assert not stream.send_nowait([b"message"], ())
    if next_frame == "pong":
        await stream.send_all(PONG)
        assert near.sent == encode_frame(b"message") + PONG
    else:
        await stream.send_close(1000)
        assert near.sent == encode_frame(b"message") + b"\x88\x02\x03\xe8"


async def test_nothing_is_sent_after_close_frame() -> None:
    near, _far = stream_pair()
    stream = WebSocketStream(near, Metrics(), is_client=False)
    await stream.send_close(1000)
    sent = bytes(near.sent)
    await stream.send_close(1000)
    with pytest.raises(trio.ClosedResourceError):
        await stream.send_messages([b"late"], ())
    assert near.sent == sent
