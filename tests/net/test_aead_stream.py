"""Tests for the AES-GCM record layer."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
import trio
import trio.testing

from gossipcache.model.ids import Address
from gossipcache.net import aead_stream
from gossipcache.net.aead_stream import MAX_RECORD_BYTES, AeadStream
from gossipcache.system.disk import OsDisk
from gossipcache.system.sockets import TcpStream, TrioNetwork

ONE, OTHER = b"1" * 32, b"2" * 32
Change = Callable[[list[bytes]], list[bytes]]


@asynccontextmanager
async def connected() -> AsyncIterator[tuple[TcpStream, TcpStream]]:
    """Yield both ends of a loopback TCP connection."""
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    near = await TrioNetwork().dial(port.address)
    far = await port.accept()
    try:
        yield near, far
    finally:
        for each in (near, far, port):
            await each.aclose()


def ends(near: TcpStream, far: TcpStream) -> tuple[AeadStream, AeadStream]:
    return AeadStream(near, ONE, OTHER), AeadStream(far, OTHER, ONE)


async def filled(stream: AeadStream, size: int) -> bytes:
    """Receive `size` bytes with `receive_into`, or fewer at EOF."""
    buffer = memoryview(bytearray(size))
    done = 0
    while done < size:
        count = await stream.receive_into(buffer[done:])
        if not count:
            break
        done += count
    return bytes(buffer[:done])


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
async def test_a_piece_of_a_file_arrives_whole(tmp_path: Path, size: int) -> None:
    content = os.urandom(size + 7)
    (tmp_path / "file").write_bytes(content)
    file = OsDisk().open(tmp_path / "file", "read")
    async with connected() as streams, trio.open_nursery() as nursery:
        giver, taker = ends(*streams)
        nursery.start_soon(giver.send_file, file, 7, size, b"head")
        assert await taker.receive_some(4) == b"head"
        assert await filled(taker, size) == content[7:]
        await taker.send_all(b"thanks")
        assert await giver.receive_some() == b"thanks"
    file.close()


async def test_what_has_come_is_given_without_a_wait_for_more(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(aead_stream, "_THREAD_TIME_SLICE_S", 0.0)
    received: list[int] = []
    async with connected() as streams:
        giver, taker = ends(*streams)

        async def receive() -> None:
            received.append(await taker.receive_into(memoryview(bytearray(300_000))))

        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(receive)
                await trio.testing.wait_all_tasks_blocked()
                await giver.send_all(bytes(100_000))
    assert received == [100_000]


async def test_a_piece_arrives_whole_however_little_the_socket_takes_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    content, write = os.urandom(MAX_RECORD_BYTES + 100_000), os.write
    (tmp_path / "file").write_bytes(content)
    file = OsDisk().open(tmp_path / "file", "read")
    async with connected() as streams, trio.open_nursery() as nursery:
        giver, taker = ends(*streams)
        monkeypatch.setattr(os, "write", lambda number, data: write(number, data[:50_000]))

        async def send() -> None:
            await giver.send_file(file, 0, len(content))
            await giver.send_all(b"word")
            await giver.aclose()

        nursery.start_soon(send)
        with trio.fail_after(10):
            assert await filled(taker, len(content)) == content
            assert await taker.receive_some() == b"word"
            assert await taker.receive_some() == b""
    file.close()


@pytest.mark.parametrize("buffer_bytes", [1000, 65_536, 100_000, 1_000_000])
async def test_a_buffer_may_end_in_the_middle_of_a_record(buffer_bytes: int) -> None:
    parts = [os.urandom(size) for size in (10, 70_000, 100_000, 200_000)]
    content, received = b"".join(parts), b""
    async with connected() as streams, trio.open_nursery() as nursery:
        giver, taker = ends(*streams)

        async def send() -> None:
            for part in parts:
                await giver.send_all(part)

        nursery.start_soon(send)
        while len(received) < len(content):
            received += await filled(taker, min(buffer_bytes, len(content) - len(received)))
    assert received == content


async def test_a_file_that_ends_early_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"short")
    file = OsDisk().open(tmp_path / "file", "read")
    async with connected() as streams:
        with pytest.raises(OSError, match="end of file"):
            await ends(*streams)[0].send_file(file, 0, 6)
    file.close()


async def test_the_end_of_a_record_is_not_waited_for_longer_than_it_takes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(aead_stream, "_PROGRESS_INTERVAL_S", 60)
    async with connected() as (near, tap), connected() as (line, far):
        taker, record = AeadStream(far, OTHER, ONE), b""
        await AeadStream(near, ONE, OTHER).send_all(bytes(100_000))
        while len(record) < 100_020:
            record += await tap.receive_some(100_020 - len(record))
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(taker.receive_into, memoryview(bytearray(100_000)))
                for part in (record[:60_000], record[60_000:]):
                    await line.send_all(part)
                    await trio.testing.wait_all_tasks_blocked(0.05)


async def test_the_buffers_of_a_crowd_of_receivers_are_not_kept(tmp_path: Path) -> None:
    size = 8 * 2**20
    (tmp_path / "file").write_bytes(bytes(size))
    file = OsDisk().open(tmp_path / "file", "read")
    async with AsyncExitStack() as stack:
        pairs = [ends(*await stack.enter_async_context(connected())) for _ in range(6)]
        async with trio.open_nursery() as nursery:
            for giver, _ in pairs:
                nursery.start_soon(giver.send_file, file, 0, size)
            await trio.testing.wait_all_tasks_blocked(0.05)
            for _, taker in pairs:
                assert len(await filled(taker, size)) == size
    assert len(aead_stream._buffer_pool) <= 4
    file.close()


def flip(records: list[bytes]) -> list[bytes]:
    return [records[0], records[1][:-1] + bytes([records[1][-1] ^ 1]), records[2]]


def lengthen(records: list[bytes]) -> list[bytes]:
    return [records[0], b"\xff" + records[1][1:], records[2]]


def repeat(records: list[bytes]) -> list[bytes]:
    return [records[0], records[0], *records[1:]]


def leave_out(records: list[bytes]) -> list[bytes]:
    return [records[0], records[2]]


def reorder(records: list[bytes]) -> list[bytes]:
    return [records[0], records[2], records[1]]


def cut(records: list[bytes]) -> list[bytes]:
    return [records[0], records[1][:-1]]


@pytest.mark.parametrize("change", [flip, lengthen, repeat, leave_out, reorder, cut])
@pytest.mark.parametrize("size", [100, 100_000])
async def test_a_changed_record_ends_the_connection(change: Change, size: int) -> None:
    parts = [bytes([number]) * size for number in range(3)]
    async with connected() as (near, tap), connected() as (line, far):
        giver, taker = AeadStream(near, ONE, OTHER), AeadStream(far, OTHER, ONE)
        records = []
        for part in parts:
            await giver.send_all(part)
            record = b""
            while len(record) < size + 20:
                record += await tap.receive_some(size + 20 - len(record))
            records.append(record)

        async with trio.open_nursery() as nursery:

            async def relay() -> None:
                for record in change(records):
                    await line.send_all(record)
                await line.send_eof()

            nursery.start_soon(relay)
            assert await filled(taker, size) == parts[0]
            with pytest.raises(trio.BrokenResourceError):
                await filled(taker, size)
            nursery.cancel_scope.cancel()


async def test_empty_records_without_end_keep_no_thread_busy() -> None:
    async with connected() as streams:
        giver, taker = ends(*streams)
        await streams[0].send_all(giver._encrypt_record(memoryview(b"")))
        for size in (100, 100_000):
            with pytest.raises(trio.BrokenResourceError, match="length"):
                await filled(taker, size)


async def test_the_key_is_replaced_after_many_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aead_stream, "RECORDS_PER_KEY", 2)
    async with connected() as streams:
        giver, taker = ends(*streams)
        keys = []
        for number in range(7):
            keys.append(giver._send_cipher._cipher)
            await giver.send_all(b"%d" % number)
            assert await taker.receive_some() == b"%d" % number
        assert [keys.index(key) for key in keys] == [0, 0, 0, 3, 3, 5, 5]


async def test_a_receiver_that_stops_reading_does_not_hold_up_the_end(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(bytes(64 * 2**20))
    file = OsDisk().open(tmp_path / "file", "read")
    async with connected() as streams:
        giver, _ = ends(*streams)
        with trio.move_on_after(0.2) as scope:
            await giver.send_file(file, 0, 64 * 2**20)
        assert scope.cancelled_caught
    file.close()
