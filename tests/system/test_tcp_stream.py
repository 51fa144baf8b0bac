"""Tests specific to real TCP streams. Behaviour shared with the simulator is in tests/contract."""

import errno
import os
import threading
from contextlib import closing
from pathlib import Path

import pytest
import trio
import trio.testing

from gossipcache.system.disk import OsDisk
from gossipcache.system.filesystem import BytesFile
from gossipcache.system.tcp_stream import READ_CHUNK_BYTES
from tests.fakes.tcp import tcp_pair


async def test_aclose_keeps_descriptor_open_when_thread_is_running() -> None:
    started, released = threading.Event(), threading.Event()
    descriptors: list[int] = []

    def consume(_chunk: memoryview) -> None:
        started.set()
        released.wait(10)
        descriptors.append(receiver._socket.fileno())

    async with tcp_pair() as (sender, receiver), trio.open_nursery() as nursery:
        nursery.start_soon(receiver.receive_chunks, 5, 5, consume)
        await sender.send_all(b"piece")
        await trio.to_thread.run_sync(started.wait)
        assert receiver.progress.is_consuming
        nursery.start_soon(receiver.aclose)
        await trio.testing.wait_all_tasks_blocked()
        released.set()
    assert descriptors[0] >= 0
    assert receiver._socket.fileno() == -1


async def test_receive_chunks_calls_consumer_in_one_thread() -> None:
    threads: list[int] = []
    async with tcp_pair() as (sender, receiver):
        await sender.send_all(b"abcdef")
        await receiver.receive_chunks(6, 2, lambda _chunk: threads.append(threading.get_ident()))
    assert threads == 3 * threads[:1]
    assert threads[0] != threading.get_ident()


async def test_send_file_fails_when_file_is_too_short() -> None:
    async with tcp_pair() as (sender, _):
        with pytest.raises(OSError) as raised:
            await sender.send_file(BytesFile(b"short"), 0, 6)
    assert raised.value.errno == errno.EIO


@pytest.mark.parametrize("has_descriptor", [False, True])
async def test_send_file_falls_back_when_sendfile_is_unavailable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_descriptor: bool
) -> None:
    def refuse(*_arguments: int) -> int:
        raise OSError(errno.EINVAL, "this file system has no sendfile")

    monkeypatch.setattr(os, "sendfile", refuse)
    data, received = os.urandom(2 * READ_CHUNK_BYTES + 3), bytearray()
    (tmp_path / "file").write_bytes(data)
    with closing(OsDisk().open(tmp_path / "file", "read")) as file:
        async with tcp_pair() as (sender, receiver), trio.open_nursery() as nursery:
            source = file if has_descriptor else BytesFile(data)
            nursery.start_soon(sender.send_file, source, 1, len(data) - 1, b"head")
            await receiver.receive_chunks(len(data) + 3, 65_536, received.extend)
    assert received == b"head" + data[1:]
