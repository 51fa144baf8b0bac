"""What only the real network has to mind; tests/contract says what every network does."""

from __future__ import annotations

import errno
import os
import socket
import struct
import threading
from collections.abc import Sequence
from contextlib import closing, nullcontext
from ipaddress import IPv4Address
from pathlib import Path

import pytest
import trio
import trio.testing

from gossipcache.model.ids import Address
from gossipcache.system import sockets
from gossipcache.system.disk import OsDisk
from gossipcache.system.filesystem import Disk
from gossipcache.system.sockets import (
    READ_CHUNK_BYTES,
    SEND_CHUNK_BYTES,
    THREADED_RECEIVE_MIN_BYTES,
    TrioNetwork,
    TrioPort,
)
from sim.storage.disk import SimDisk
from tests.fakes.forked import forked_child


async def test_a_socket_keeps_its_number_while_a_thread_reads_from_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    begun, released = threading.Event(), threading.Event()
    numbers: list[bool] = []

    def slow_readv(descriptor: int, buffers: Sequence[memoryview]) -> int:
        begun.set()
        released.wait(10)
        numbers.append(os.path.exists(f"/proc/self/fd/{descriptor}"))
        return os.preadv(descriptor, buffers, -1)

    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    sender = await TrioNetwork().dial(port.address)
    receiver = await port.accept()
    monkeypatch.setattr(os, "readv", slow_readv)
    received: list[int] = []

    async def receive() -> None:
        received.append(
            await receiver.receive_into(memoryview(bytearray(THREADED_RECEIVE_MIN_BYTES)))
        )

    async with trio.open_nursery() as nursery:
        nursery.start_soon(receive)
        await sender.send_all(b"piece")
        await trio.to_thread.run_sync(begun.wait)
        nursery.start_soon(receiver.aclose)
        await trio.testing.wait_all_tasks_blocked()
        released.set()
    assert (numbers, received) == ([True], [5])
    await sender.aclose()
    await port.aclose()


async def test_a_socket_closes_after_the_last_thread_that_uses_it() -> None:
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    stream = await TrioNetwork().dial(port.address)
    released = threading.Event()
    found: list[bool] = []

    def look_later(descriptor: int) -> None:
        released.wait(10)
        found.append(os.path.exists(f"/proc/self/fd/{descriptor}"))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream.run_with_fd, look_later)
        await stream.run_with_fd(lambda _descriptor: None)
        nursery.start_soon(stream.aclose)
        await trio.testing.wait_all_tasks_blocked()
        released.set()
    assert found == [True]
    await port.aclose()


async def test_a_file_without_a_descriptor_that_is_too_short_is_an_error(tmp_path: Path) -> None:
    disk = SimDisk()
    disk.make_dirs(tmp_path)
    with closing(disk.open(tmp_path / "file", "create")) as file:
        file.write_at(0, b"short")
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    stream = await TrioNetwork().dial(port.address)
    file = disk.open(tmp_path / "file", "read")
    with closing(file), pytest.raises(OSError, match="1 bytes missing"):
        await stream.send_file(file, 0, 6)
    for end in (stream, port):
        await end.aclose()


async def test_a_receiver_wakes_once_for_a_piece_that_comes_in_many_parts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sockets, "LOW_WATERMARK_TIMEOUT_S", 60)
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    sender = await TrioNetwork().dial(port.address)
    receiver = await port.accept()
    piece, received = memoryview(bytearray(2**18)), []

    async def receive() -> None:
        received.append(await receiver.receive_into(piece))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(receive)
        for _ in range(16):
            await trio.testing.wait_all_tasks_blocked()
            await sender.send_all(bytes(len(piece) // 16))
    assert received == [len(piece)]
    for end in (sender, receiver, port):
        await end.aclose()


@pytest.mark.parametrize("has_descriptor", [False, True])
async def test_a_file_of_which_the_kernel_sends_nothing_is_sent_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_descriptor: bool
) -> None:
    def refuse(*_arguments: int) -> int:
        raise OSError(errno.EINVAL, "this file system has no sendfile")

    monkeypatch.setattr(os, "sendfile", refuse)
    disk: Disk = OsDisk() if has_descriptor else SimDisk()
    path = tmp_path / "file"
    disk.make_dirs(tmp_path)
    data = bytes(range(256)) * (2 * READ_CHUNK_BYTES // 256) + b"end"
    with closing(disk.open(path, "create")) as file:
        file.write_at(0, data)
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    sender = await TrioNetwork().dial(port.address)
    receiver, received = await port.accept(), b""
    with closing(disk.open(path, "read")) as file:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sender.send_file, file, 1, len(data) - 1, b"head")
            while len(received) < len(data) + 3:
                received += await receiver.receive_some(65536)
    assert received == b"head" + data[1:]
    for end in (sender, receiver, port):
        await end.aclose()


async def test_the_head_of_a_file_is_sent_whole_however_little_the_kernel_takes_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").write_bytes(b"piece")
    port, write = await TrioNetwork().bind(Address("127.0.0.1", 0)), os.write
    sender = await TrioNetwork().dial(port.address)
    receiver, received = await port.accept(), b""
    monkeypatch.setattr(os, "write", lambda number, data: write(number, data[:3]))
    with closing(OsDisk().open(tmp_path / "file", "read")) as file:
        await sender.send_file(file, 0, 5, b"head ")
    while len(received) < 10:
        received += await receiver.receive_some()
    assert received == b"head piece"
    for end in (sender, receiver, port):
        await end.aclose()


async def test_the_event_loop_does_not_wait_for_a_file_that_comes_from_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = os.urandom(2 * SEND_CHUNK_BYTES + 1000)
    (tmp_path / "file").write_bytes(data)
    file, pread = OsDisk().open(tmp_path / "file", "read"), os.pread
    read: list[int] = []

    def look(_descriptor: int, _buffers: object, offset: int, _flags: int) -> int:
        if not any(there <= offset < there + READ_CHUNK_BYTES for there in read):
            raise BlockingIOError
        return 1

    def fetch(descriptor: int, count: int, offset: int) -> bytes:
        assert threading.current_thread() is not threading.main_thread()
        read.append(offset)
        return pread(descriptor, count, offset)

    monkeypatch.setattr(os, "preadv", look)
    monkeypatch.setattr(os, "pread", fetch)
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    sender = await TrioNetwork().dial(port.address)
    receiver, received = await port.accept(), bytearray()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(sender.send_file, file, 500, len(data) - 500)
        while len(received) < len(data) - 500:
            received += await receiver.receive_some()
    assert received == data[500:]
    assert set(read) == {*range(500, len(data), READ_CHUNK_BYTES), len(data) - 1}
    for end in (sender, receiver, port):
        await end.aclose()
    file.close()


async def test_if_one_address_of_a_name_does_not_answer_the_next_is_dialled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def two_hosts(_address: Address) -> list[tuple[int, str]]:
        return [(socket.AF_INET, "127.0.0.2"), (socket.AF_INET, "127.0.0.1")]

    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    monkeypatch.setattr(sockets, "resolve_host", two_hosts)
    monkeypatch.setattr(sockets, "CONNECT_FALLBACK_DELAY_S", 0.01)
    silent = "127.0.0.2", port.address.port
    # The kernel answers nobody when the queue is full.
    with socket.create_server(silent, backlog=0), socket.create_connection(silent):
        with trio.fail_after(5):
            stream = await TrioNetwork().dial(Address("a name", port.address.port))
    assert stream.remote == port.address
    await stream.aclose()
    await port.aclose()


async def test_a_dial_that_failed_leaves_no_socket_open() -> None:
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    await port.aclose()
    before = len(os.listdir("/proc/self/fd"))
    failures = []
    for _ in range(3):
        try:
            await TrioNetwork().dial(port.address)
        except ConnectionRefusedError as error:
            failures.append(error)  # it holds the socket, which nothing else closes
    assert len(failures) == 3
    assert len(os.listdir("/proc/self/fd")) <= before


async def test_a_connection_that_was_reset_before_it_was_accepted_is_passed_over() -> None:
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    with socket.create_connection(("127.0.0.1", port.address.port)) as gone:
        gone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", True, 0))
    sender = await TrioNetwork().dial(port.address)
    receiver = await port.accept()
    assert receiver.remote == sender.local
    for end in (sender, receiver, port):
        await end.aclose()


async def test_without_free_descriptors_a_connection_waits(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    refusals, accept = [errno.EMFILE, errno.ENFILE, errno.ECONNABORTED], port._listener.accept

    async def refuse_first() -> object:
        if refusals:
            raise OSError(refusals.pop(), "refused")
        return await accept()

    monkeypatch.setattr(port._listener, "accept", refuse_first)
    sender = await TrioNetwork().dial(port.address)
    begun_at = trio.current_time()
    receiver = await port.accept()
    assert not refusals
    assert trio.current_time() - begun_at >= 0.2, "the machine has other work meanwhile"
    refusals.append(errno.EINVAL)
    with pytest.raises(OSError, match="refused"):
        await port.accept()
    for end in (sender, receiver, port):
        await end.aclose()


async def test_a_forked_child_holds_neither_port_nor_connection() -> None:
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    sender = await TrioNetwork().dial(port.address)
    receiver = await port.accept()
    with forked_child():
        await sender.aclose()
        await receiver.aclose()
        await port.aclose()
        with trio.fail_after(10):
            again = await _bind_when_free(port.address)
        await again.aclose()


async def _bind_when_free(address: Address) -> TrioPort:
    while True:
        try:
            return await TrioNetwork().bind(address)
        except OSError:  # the child may not have closed its copy yet
            await trio.sleep(0.001)


@pytest.mark.parametrize(
    ("any_host", "outward", "named"),
    [
        ("0.0.0.0", "192.0.2.7", "192.0.2.7"),
        ("0.0.0.0", None, "127.0.0.1"),
        ("::", None, "::1"),
        ("127.0.0.1", "192.0.2.7", "127.0.0.1"),
    ],
)
def test_a_node_on_any_address_names_one_that_others_can_dial(
    monkeypatch: pytest.MonkeyPatch, any_host: str, outward: str | None, named: str
) -> None:
    monkeypatch.setattr(sockets, "find_external_ip", lambda _family: outward)
    family = socket.AF_INET6 if ":" in any_host else socket.AF_INET
    assert sockets.advertised_address(Address(any_host, 7), family) == Address(named, 7)


def test_the_address_on_the_way_to_other_networks_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket.socket, "connect", lambda _socket, _address: None)
    monkeypatch.setattr(socket.socket, "getsockname", lambda _socket: ("192.0.2.7", 1))
    assert sockets.advertised_address(Address("0.0.0.0", 7), socket.AF_INET) == Address(
        "192.0.2.7", 7
    )


@pytest.mark.parametrize(("family", "sign"), [(socket.AF_INET, "."), (socket.AF_INET6, ":")])
def test_the_way_is_looked_for_in_the_family_of_the_address(
    monkeypatch: pytest.MonkeyPatch, family: int, sign: str
) -> None:
    beyond: list[str] = []
    monkeypatch.setattr(socket.socket, "connect", lambda _, address: beyond.append(address[0]))
    sockets.advertised_address(Address("::" if sign == ":" else "0.0.0.0", 7), family)
    assert sign in beyond[0]


def test_without_a_default_route_the_address_of_an_interface_is_named(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refuse(_socket: socket.socket, _address: object) -> None:
        raise OSError(errno.ENETUNREACH, "no route")

    found = [("lo", IPv4Address("127.0.0.1")), ("eth0", IPv4Address("192.0.2.7"))]
    monkeypatch.setattr(socket.socket, "connect", refuse)
    monkeypatch.setattr(sockets, "iter_interface_addresses", lambda: found)
    assert sockets.advertised_address(Address("0.0.0.0", 7), socket.AF_INET) == Address(
        "192.0.2.7", 7
    )


async def test_a_node_names_another_address_only_after_its_machine_lost_the_last_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sockets, "find_external_ip", lambda _family: outward)
    outward: str | None = "192.0.2.7"
    port = await TrioNetwork().bind(Address("0.0.0.0", 0))
    outward = "192.0.2.8"
    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "bind", lambda _socket, _address: None)
        assert port.address.host == "192.0.2.7", "a VPN has begun"
    assert port.address.host == "192.0.2.8"
    outward = None
    assert port.address.host == "192.0.2.8", "a cable was pulled"
    await port.aclose()


async def test_a_node_that_began_without_a_network_names_its_address_once_there_is_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sockets, "find_external_ip", lambda _family: outward)
    outward: str | None = None
    port = await TrioNetwork().bind(Address("0.0.0.0", 0))
    assert port.address.host == "127.0.0.1"
    outward = "192.0.2.7"
    assert port.address.host == "192.0.2.7"
    await port.aclose()


@pytest.mark.parametrize(
    ("number", "taken", "tries"), [(0, 3, 4), (0, 1000, sockets._MAX_BIND_ATTEMPTS), (7000, 3, 1)]
)
async def test_only_a_port_that_the_caller_did_not_choose_is_replaced_if_it_is_taken(
    monkeypatch: pytest.MonkeyPatch, number: int, taken: int, tries: int
) -> None:
    tried: list[int] = []

    def bind(_family: int, _host: str, port: int) -> None:
        tried.append(port)
        if len(tried) <= taken:
            raise OSError(errno.EADDRINUSE, "it is taken")

    monkeypatch.setattr(sockets, "_bind_tcp_and_udp", bind)
    with pytest.raises(OSError, match="taken") if tries <= taken else nullcontext():
        await TrioNetwork().bind(Address("127.0.0.1", number))
    assert tried == [number] * tries
