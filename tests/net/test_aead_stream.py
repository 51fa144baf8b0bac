"""Tests for the AES-GCM record layer."""

import errno
import os
from collections.abc import Callable
from pathlib import Path

import pytest
import trio
import trio.testing

from gossipcache.net import aead_stream
from gossipcache.net.aead_stream import MAX_RECORD_BYTES, AeadStream
from gossipcache.system.disk import OsDisk
from gossipcache.system.tcp_stream import TcpStream
from tests.fakes.tcp import tcp_pair

SECRET_A, SECRET_B = b"1" * 32, b"2" * 32
Tamper = Callable[[list[bytes]], list[bytes]]


def make_aead_pair(near: TcpStream, far: TcpStream) -> tuple[AeadStream, AeadStream]:
    return AeadStream(near, SECRET_A, SECRET_B), AeadStream(far, SECRET_B, SECRET_A)


async def receive_exactly(stream: AeadStream | TcpStream, size: int) -> bytes:
    """Receive `size` bytes: on the event loop if they are few, and otherwise in a thread."""
    received = bytearray()
    if size > 1000:
        await stream.receive_chunks(size, MAX_RECORD_BYTES, received.extend)
    while len(received) < size:
        received += await stream.receive_some(size - len(received))
    return bytes(received)


@pytest.mark.parametrize(
    "size",
    [
        1,
        65_536,
        MAX_RECORD_BYTES - 1,
        MAX_RECORD_BYTES,
        MAX_RECORD_BYTES + 1,
        3 * MAX_RECORD_BYTES + 5,
    ],
)
async def test_send_file_round_trips(tmp_path: Path, size: int) -> None:
    content = os.urandom(size + 7)
    (tmp_path / "file").write_bytes(content)
    file = OsDisk().open(tmp_path / "file", "read")
    async with tcp_pair() as streams, trio.open_nursery() as nursery:
        sender, receiver = make_aead_pair(*streams)
        nursery.start_soon(sender.send_file, file, 7, size, b"head")
        assert await receiver.receive_some(4) == b"head"
        assert await receive_exactly(receiver, size) == content[7:]
        await receiver.send_all(b"thanks")
        assert await sender.receive_some() == b"thanks"
    file.close()


@pytest.mark.parametrize("buffer_bytes", [1000, 65_536, 100_000, 1_000_000])
async def test_receive_splits_record_across_buffers(buffer_bytes: int) -> None:
    parts = [os.urandom(size) for size in (10, 70_000, 100_000, 200_000)]
    content, received = b"".join(parts), b""
    async with tcp_pair() as streams, trio.open_nursery() as nursery:
        sender, receiver = make_aead_pair(*streams)

        async def send() -> None:
            for part in parts:
                await sender.send_all(part)

        nursery.start_soon(send)
        while len(received) < len(content):
            received += await receive_exactly(
                receiver, min(buffer_bytes, len(content) - len(received))
            )
    assert received == content


async def test_send_file_raises_when_file_is_truncated(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"short")
    file = OsDisk().open(tmp_path / "file", "read")
    async with tcp_pair() as streams:
        with pytest.raises(OSError) as caught:
            await make_aead_pair(*streams)[0].send_file(file, 0, 6)
    assert caught.value.errno == errno.EIO
    file.close()


def flip_tag_bit(records: list[bytes]) -> list[bytes]:
    return [records[0], records[1][:-1] + bytes([records[1][-1] ^ 1]), records[2]]


def inflate_length(records: list[bytes]) -> list[bytes]:
    return [records[0], b"\xff" + records[1][1:], records[2]]


def replay_record(records: list[bytes]) -> list[bytes]:
    return [records[0], records[0], *records[1:]]


def drop_record(records: list[bytes]) -> list[bytes]:
    return [records[0], records[2]]


def swap_records(records: list[bytes]) -> list[bytes]:
    return [records[0], records[2], records[1]]


def truncate_record(records: list[bytes]) -> list[bytes]:
    return [records[0], records[1][:-1]]


@pytest.mark.parametrize(
    "change",
    [flip_tag_bit, inflate_length, replay_record, drop_record, swap_records, truncate_record],
)
@pytest.mark.parametrize("size", [100, 100_000])
async def test_tampered_record_breaks_stream(change: Tamper, size: int) -> None:
    parts = [bytes([number]) * size for number in range(3)]
    async with tcp_pair() as (near, tap), tcp_pair() as (wire, far):
        sender, receiver = AeadStream(near, SECRET_A, SECRET_B), AeadStream(far, SECRET_B, SECRET_A)
        records = []
        for part in parts:
            await sender.send_all(part)
            record = b""
            while len(record) < size + 20:
                record += await tap.receive_some(size + 20 - len(record))
            records.append(record)

        async with trio.open_nursery() as nursery:

            async def relay() -> None:
                for record in change(records):
                    await wire.send_all(record)
                await wire.send_eof()

            nursery.start_soon(relay)
            assert await receive_exactly(receiver, size) == parts[0]
            with pytest.raises(trio.BrokenResourceError):
                await receive_exactly(receiver, size)
            nursery.cancel_scope.cancel()


async def test_empty_record_is_rejected() -> None:
    async with tcp_pair() as streams:
        sender, receiver = make_aead_pair(*streams)
        await streams[0].send_all(sender._encrypt_record(memoryview(b"")))
        for size in (100, 100_000):
            with pytest.raises(trio.BrokenResourceError, match="length"):
                await receive_exactly(receiver, size)


async def test_cipher_rekeys_after_record_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aead_stream, "RECORDS_PER_KEY", 2)
    async with tcp_pair() as streams:
        sender, receiver = make_aead_pair(*streams)
        keys = []
        for number in range(7):
            keys.append(sender._send_cipher._cipher)
            await sender.send_all(b"%d" % number)
            assert await receiver.receive_some() == b"%d" % number
        assert [keys.index(key) for key in keys] == [0, 0, 0, 3, 3, 5, 5]


@pytest.mark.slow
async def test_send_file_is_cancellable_when_receiver_stalls(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(bytes(64 * 2**20))
    file = OsDisk().open(tmp_path / "file", "read")
    async with tcp_pair() as streams:
        sender, _ = make_aead_pair(*streams)
        with trio.move_on_after(0.2) as scope:
            await sender.send_file(file, 0, 64 * 2**20)
        assert scope.cancelled_caught
    file.close()


@pytest.mark.slow
async def test_progress_includes_partial_record() -> None:
    """Otherwise a child on a slow link would conclude that its parents have stalled."""
    async with (
        tcp_pair() as (near, tap),
        tcp_pair() as (slow_link, far),
        trio.open_nursery() as nursery,
    ):
        sender, receiver = make_aead_pair(near, far)
        nursery.start_soon(sender.send_all, bytes(100_000))
        nursery.start_soon(receive_exactly, receiver, 100_000)
        await slow_link.send_all(await receive_exactly(tap, 50_000))
        with trio.fail_after(10):
            while receiver.progress.size_bytes < 50_000:
                await trio.testing.wait_all_tasks_blocked(0.01)
        nursery.cancel_scope.cancel()
