"""Tests specific to real sockets. Behaviour shared with the simulator is in tests/contract."""

from __future__ import annotations

import errno
import os
import socket
import struct
import threading
from collections.abc import Sequence
from contextlib import aclosing, closing, nullcontext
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
    SENDFILE_CHUNK_BYTES,
    THREADED_RECEIVE_MIN_BYTES,
    TrioNetwork,
    TrioPort,
)
from sim.storage.disk import SimDisk
from tests.fakes.forked import forked_child


async def test_aclose_keeps_descriptor_open_during_threaded_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    started, released = threading.Event(), threading.Event()
    fd_was_open: list[bool] = []

    def slow_readv(descriptor: int, buffers: Sequence[memoryview]) -> int:
        started.set()
        released.wait(10)
        fd_was_open.append(os.path.exists(f"/proc/self/fd/{descriptor}"))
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
        await trio.to_thread.run_sync(started.wait)
        nursery.start_soon(receiver.aclose)
        await trio.testing.wait_all_tasks_blocked()
        released.set()
    assert (fd_was_open, received) == ([True], [5])
    await sender.aclose()
    await port.aclose()


async def test_aclose_waits_for_all_threads_using_descriptor() -> None:
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    stream = await TrioNetwork().dial(port.address)
    released = threading.Event()
    found: list[bool] = []

    def check_fd_later(descriptor: int) -> None:
        released.wait(10)
        found.append(os.path.exists(f"/proc/self/fd/{descriptor}"))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(stream.run_with_fd, check_fd_later)
        await stream.run_with_fd(lambda _descriptor: None)
        nursery.start_soon(stream.aclose)
        await trio.testing.wait_all_tasks_blocked()
        released.set()
    assert found == [True]
    await port.aclose()


async def test_send_file_fallback_fails_when_file_is_too_short(tmp_path: Path) -> None:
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


async def test_receiver_wakes_once_for_fragmented_piece(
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
async def test_send_file_falls_back_when_sendfile_is_unavailable(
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


async def test_send_file_completes_header_after_partial_writes(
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


async def test_send_file_reads_uncached_pages_in_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = os.urandom(2 * SENDFILE_CHUNK_BYTES + 1000)
    (tmp_path / "file").write_bytes(data)
    file, pread = OsDisk().open(tmp_path / "file", "read"), os.pread
    read: list[int] = []

    def fake_preadv(_descriptor: int, _buffers: object, offset: int, _flags: int) -> int:
        if not any(start <= offset < start + READ_CHUNK_BYTES for start in read):
            raise BlockingIOError
        return 1

    def fake_pread(descriptor: int, count: int, offset: int) -> bytes:
        assert threading.current_thread() is not threading.main_thread()
        read.append(offset)
        return pread(descriptor, count, offset)

    monkeypatch.setattr(os, "preadv", fake_preadv)
    monkeypatch.setattr(os, "pread", fake_pread)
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


async def test_dial_tries_next_address_when_first_hangs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def two_hosts(_address: Address) -> list[tuple[int, str]]:
        return [(socket.AF_INET, "127.0.0.2"), (socket.AF_INET, "127.0.0.1")]

    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    monkeypatch.setattr(sockets, "resolve_host", two_hosts)
    monkeypatch.setattr(sockets, "CONNECT_FALLBACK_DELAY_S", 0.01)
    silent = "127.0.0.2", port.address.port
    # With a full backlog, the kernel drops SYNs, so connecting to this address hangs.
    with socket.create_server(silent, backlog=0), socket.create_connection(silent):
        with trio.fail_after(5):
            stream = await TrioNetwork().dial(Address("a name", port.address.port))
    assert stream.remote == port.address
    await stream.aclose()
    await port.aclose()


async def test_failed_dial_does_not_leak_socket() -> None:
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    await port.aclose()
    before = len(os.listdir("/proc/self/fd"))
    failures = []
    for _ in range(3):
        try:
            await TrioNetwork().dial(port.address)
        except ConnectionRefusedError as error:
            failures.append(error)  # Keep the traceback, so that GC cannot close a leaked socket.
    assert len(failures) == 3
    assert len(os.listdir("/proc/self/fd")) <= before


async def test_accept_skips_connection_reset_in_backlog() -> None:
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    with socket.create_connection(("127.0.0.1", port.address.port)) as gone:
        gone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", True, 0))
    sender = await TrioNetwork().dial(port.address)
    receiver = await port.accept()
    assert receiver.remote == sender.local
    for end in (sender, receiver, port):
        await end.aclose()


async def test_accept_retries_when_out_of_descriptors(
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
    started_at = trio.current_time()
    receiver = await port.accept()
    assert not refusals
    assert trio.current_time() - started_at >= 0.2, "accept should back off between retries"
    refusals.append(errno.EINVAL)
    with pytest.raises(OSError, match="refused"):
        await port.accept()
    for end in (sender, receiver, port):
        await end.aclose()


async def test_forked_child_does_not_keep_sockets_open() -> None:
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
        except OSError:  # The child may not have closed its copy yet.
            await trio.sleep(0.001)


@pytest.mark.parametrize(
    ("any_host", "external_ip", "advertised"),
    [
        ("0.0.0.0", "192.0.2.7", "192.0.2.7"),
        ("0.0.0.0", None, "127.0.0.1"),
        ("::", None, "::1"),
        ("127.0.0.1", "192.0.2.7", "127.0.0.1"),
    ],
)
def test_advertised_address_replaces_wildcard_host(
    monkeypatch: pytest.MonkeyPatch, any_host: str, external_ip: str | None, advertised: str
) -> None:
    monkeypatch.setattr(sockets, "find_external_ip", lambda _family: external_ip)
    family = socket.AF_INET6 if ":" in any_host else socket.AF_INET
    assert sockets.advertised_address(Address(any_host, 7), family) == Address(advertised, 7)


def test_advertised_address_uses_default_route(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket.socket, "connect", lambda _socket, _address: None)
    monkeypatch.setattr(socket.socket, "getsockname", lambda _socket: ("192.0.2.7", 1))
    assert sockets.advertised_address(Address("0.0.0.0", 7), socket.AF_INET) == Address(
        "192.0.2.7", 7
    )


@pytest.mark.parametrize(("family", "separator"), [(socket.AF_INET, "."), (socket.AF_INET6, ":")])
def test_route_lookup_uses_family_of_bound_address(
    monkeypatch: pytest.MonkeyPatch, family: int, separator: str
) -> None:
    targets: list[str] = []
    monkeypatch.setattr(socket.socket, "connect", lambda _, address: targets.append(address[0]))
    sockets.advertised_address(Address("::" if separator == ":" else "0.0.0.0", 7), family)
    assert separator in targets[0]


def test_advertised_address_uses_interface_without_default_route(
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


@pytest.mark.parametrize(
    ("remote_hosts", "current", "expected"),
    [
        ([], "127.0.0.1", ["10.0.2.15", "10.8.0.2", "192.0.2.7", "172.17.0.1"]),
        ([], "10.8.0.2", ["10.8.0.2", "10.0.2.15", "192.0.2.7", "172.17.0.1"]),
        ([], "172.17.0.1", ["10.0.2.15", "10.8.0.2", "192.0.2.7", "172.17.0.1"]),
        (["192.0.2.9"], "10.8.0.2", ["192.0.2.7", "10.8.0.2", "10.0.2.15", "172.17.0.1"]),
    ],
)
async def test_list_hosts_ranks_routed_host_first_and_container_bridge_last(
    monkeypatch: pytest.MonkeyPatch, remote_hosts: list[str], current: str, expected: list[str]
) -> None:
    interfaces = {"lo": "127.0.0.1", "docker0": "172.17.0.1", "tun0": "10.8.0.2"}
    interfaces |= {"eth0": "10.0.2.15", "br0": "192.0.2.7"}
    found = [(name, IPv4Address(host)) for name, host in interfaces.items()]
    monkeypatch.setattr(sockets, "iter_interface_addresses", lambda: found)
    monkeypatch.setattr(sockets, "find_external_ip", lambda _family: "10.0.2.15")
    monkeypatch.setattr(sockets, "_find_source_ip", lambda _family, _host: "192.0.2.7")
    async with aclosing(await TrioNetwork().bind(Address("0.0.0.0", 0))) as port:
        assert port.list_hosts(remote_hosts, current) == expected


async def test_list_hosts_keeps_current_host_when_network_is_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sockets, "iter_interface_addresses", list)
    monkeypatch.setattr(sockets, "find_external_ip", lambda _family: None)
    async with aclosing(await TrioNetwork().bind(Address("0.0.0.0", 0))) as port:
        assert port.list_hosts([], "192.0.2.7") == ["192.0.2.7"]


@pytest.mark.parametrize(
    ("number", "taken", "tries"), [(0, 3, 4), (0, 1000, sockets._MAX_BIND_ATTEMPTS), (7000, 3, 1)]
)
async def test_bind_retries_only_for_ephemeral_port(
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
