"""Contract tests for `Network`, run against real sockets and the simulated network."""

import errno
import ipaddress
import os
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path, PurePath

import pytest
import trio
import trio.testing

from gossipcache.model.ids import Address
from gossipcache.system.disk import OsDisk
from gossipcache.system.env import BoundPort, ByteStream, DatagramRefused, Network
from gossipcache.system.filesystem import Disk
from gossipcache.system.sockets import TrioNetwork
from sim.kernel import engine
from sim.kernel.clock import SimClock
from sim.kernel.entropy import RandomStreams
from sim.kernel.trace import Trace
from sim.network.fabric import Fabric
from sim.network.host import SimHost
from sim.storage.disk import SimDisk


@dataclass
class HostPair:
    """Two hosts, and a directory for files to send."""

    a: Network
    b: Network
    address_a: Address
    address_b: Address
    disk: Disk
    home: PurePath

    @asynccontextmanager
    async def ports(self) -> AsyncIterator[tuple[BoundPort, BoundPort]]:
        one, other = await self.a.bind(self.address_a), await self.b.bind(self.address_b)
        try:
            yield one, other
        finally:
            await one.aclose()
            await other.aclose()

    async def connect(self) -> tuple[ByteStream, ByteStream]:
        port = await self.b.bind(self.address_b)
        client = await self.a.dial(port.address)
        server = await port.accept()
        await port.aclose()
        return client, server


def on_all_networks(body: Callable[[HostPair], Awaitable[None]]) -> Callable[[str], None]:
    """Turn `body` into a test that runs over IPv4, IPv6 and the simulated network."""

    async def real(host: str) -> None:
        address = Address(host, 0)
        with tempfile.TemporaryDirectory() as home, trio.fail_after(20):
            await body(
                HostPair(TrioNetwork(), TrioNetwork(), address, address, OsDisk(), Path(home))
            )

    async def simulated(clock: SimClock, streams: RandomStreams) -> None:
        fabric = Fabric(clock, streams, Trace(clock))
        a, b = Address("10.0.0.1", 0), Address("10.0.0.2", 0)
        await body(
            HostPair(
                SimHost(fabric, a.host), SimHost(fabric, b.host), a, b, SimDisk(), PurePath("/")
            )
        )

    @pytest.mark.parametrize("kind", ["127.0.0.1", "::1", "simulated"])
    def test(kind: str) -> None:
        if kind == "simulated":
            engine.run(simulated, seed=1, limit_s=600)
        else:
            trio.run(real, kind)

    test.__name__ = body.__name__
    test.__doc__ = body.__doc__
    return test


@pytest.mark.slow
@on_all_networks
async def test_stream_conforms_to_trio_half_closeable_stream(hosts: HostPair) -> None:
    async def make() -> tuple[ByteStream, ByteStream]:
        return await hosts.connect()

    async def make_clogged() -> tuple[ByteStream, ByteStream]:
        one, other = await hosts.connect()
        for stream in (one, other):
            await clog(stream)
        return one, other

    await trio.testing.check_half_closeable_stream(make, make_clogged)


async def clog(stream: ByteStream) -> None:
    """Write to `stream` until its send buffer is full."""
    while True:
        with trio.move_on_after(0.05) as waiting:
            await stream.wait_send_all_might_not_block()
        if waiting.cancelled_caught:
            break
        with trio.move_on_after(0.05):
            await stream.send_all(bytes(1 << 16))
    while stream.send_nowait(bytes(1 << 16)):  # An unwritable socket can still accept some data.
        pass


@on_all_networks
async def test_stream_reports_local_and_remote_addresses(hosts: HostPair) -> None:
    port = await hosts.b.bind(hosts.address_b)
    client = await hosts.a.dial(port.address)
    server = await port.accept()
    assert client.remote == server.local == port.address
    assert client.local == server.remote
    assert client.local.host == hosts.address_a.host
    for resource in (client, server, port):
        await resource.aclose()


@on_all_networks
async def test_receive_chunks_splits_head_and_data_into_chunks(hosts: HostPair) -> None:
    one, other = await hosts.connect()
    chunks: list[bytes] = []
    await one.send_all(b"efgnext")
    await other.receive_chunks(7, 3, lambda chunk: chunks.append(bytes(chunk)), b"abcd")
    assert chunks == [b"abc", b"def", b"g"]
    assert other.progress.size_bytes == 3
    assert await other.receive_some() == b"next"
    await one.aclose()
    await other.aclose()


@on_all_networks
async def test_receive_chunks_drops_partial_chunk_when_peer_closes(hosts: HostPair) -> None:
    one, other = await hosts.connect()
    received = bytearray()
    await one.send_all(b"abcde")
    await one.send_eof()
    with pytest.raises(trio.BrokenResourceError):
        await other.receive_chunks(6, 3, received.extend)
    assert received == b"abc"
    await one.aclose()
    await other.aclose()


@on_all_networks
async def test_receive_chunks_is_cancellable_when_peer_stalls(hosts: HostPair) -> None:
    one, other = await hosts.connect()
    with trio.move_on_after(0.01) as scope:
        await other.receive_chunks(6, 3, bytearray().extend)
    assert scope.cancelled_caught
    await one.aclose()
    await other.aclose()


@on_all_networks
async def test_send_nowait_preserves_order_and_returns_bytes_sent(
    hosts: HostPair,
) -> None:
    one, other = await hosts.connect()
    sent = one.send_nowait(b"first")
    await one.send_all(b"first"[sent:] + b"second")
    await one.send_eof()
    received = bytearray()
    while data := await other.receive_some():
        received += data
    assert received == b"firstsecond"
    await one.aclose()
    await other.aclose()


@on_all_networks
async def test_send_nowait_does_not_block_when_peer_stops_reading(hosts: HostPair) -> None:
    one, other = await hosts.connect()
    data = bytes(1 << 20)
    for _ in range(64):
        if one.send_nowait(data) < len(data):
            break
    else:
        raise AssertionError("the stream buffered 64 MiB without backpressure")
    await one.aclose()
    await other.aclose()


@on_all_networks
async def test_aclose_interrupts_bulk_send_and_receive(hosts: HostPair) -> None:
    file = hosts.disk.open(hosts.home / "file", "create")
    file.write_at(0, bytes(8 << 20))
    one, other = await hosts.connect()

    ends: list[str] = []

    async def move(step: Callable[[], Awaitable[object]], name: str) -> None:
        try:
            while True:
                await step()
        except trio.ClosedResourceError, trio.BrokenResourceError:
            ends.append(name)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(move, lambda: one.send_file(file, 0, 8 << 20), "sender")
        nursery.start_soon(move, lambda: one.receive_chunks(10, 10, bytearray().extend), "receiver")
        await trio.testing.wait_all_tasks_blocked(0.05)
        await one.aclose()
    assert sorted(ends) == ["receiver", "sender"]
    file.close()
    await other.aclose()


@on_all_networks
async def test_send_file_sends_exact_range(hosts: HostPair) -> None:
    content = bytes(range(256)) * 20_000
    file = hosts.disk.open(hosts.home / "file", "create")
    file.write_at(0, content)
    if (descriptor := file.fileno()) is not None:  # Evict part of the file from the page cache.
        file.sync()
        os.posix_fadvise(descriptor, 2_000_000, 2_000_000, os.POSIX_FADV_DONTNEED)
    one, other = await hosts.connect()
    received = bytearray()

    async def receive() -> None:
        while data := await other.receive_some():
            received.extend(data)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(receive)
        await one.send_file(file, 1000, 4_000_001, b"head")
        await one.send_file(file, 0, 0)
        await one.send_all(b"tail")
        await one.send_eof()
    assert bytes(received) == b"head" + content[1000:4_001_001] + b"tail"
    file.close()
    await one.aclose()
    await other.aclose()


@on_all_networks
async def test_send_file_fails_when_file_is_too_short(hosts: HostPair) -> None:
    file = hosts.disk.open(hosts.home / "file", "create")
    file.write_at(0, b"short")
    one, other = await hosts.connect()
    with pytest.raises(OSError) as caught:
        await one.send_file(file, 0, 10)
    assert caught.value.errno == errno.EIO
    file.close()
    await one.aclose()
    await other.aclose()


@on_all_networks
async def test_send_file_raises_broken_resource_when_peer_closed(hosts: HostPair) -> None:
    file = hosts.disk.open(hosts.home / "file", "create")
    file.write_at(0, bytes(1 << 20))
    one, other = await hosts.connect()
    await other.aclose()

    async def send_forever() -> None:
        while True:
            await one.send_file(file, 0, 1 << 20)
            await trio.sleep(0.01)

    with pytest.raises(trio.BrokenResourceError):
        await send_forever()
    file.close()
    await one.aclose()


@on_all_networks
async def test_dial_is_refused_when_port_is_closed(hosts: HostPair) -> None:
    port = await hosts.b.bind(hosts.address_b)
    await port.aclose()
    with pytest.raises(ConnectionRefusedError):
        await hosts.a.dial(port.address)


@on_all_networks
async def test_bind_uses_same_port_for_tcp_and_udp(hosts: HostPair) -> None:
    async with hosts.ports() as (one, other):
        assert one.address.port > 0
        with pytest.raises(OSError) as caught:
            await hosts.a.bind(one.address)
        assert caught.value.errno == errno.EADDRINUSE
        one.datagrams.send_to(b"to you", other.address)
        assert await other.datagrams.receive() == (b"to you", one.address)
        stream = await hosts.a.dial(other.address)
        await (await other.accept()).aclose()
        await stream.aclose()


@on_all_networks
async def test_accepted_stream_outlives_listener(hosts: HostPair) -> None:
    one, other = await hosts.connect()
    await one.send_all(b"still")
    assert await other.receive_some() == b"still"
    await one.aclose()
    await other.aclose()


@on_all_networks
async def test_closing_port_wakes_blocked_tasks(hosts: HostPair) -> None:
    port = await hosts.b.bind(hosts.address_b)

    async def expect_closed(work: Callable[[], Awaitable[object]]) -> None:
        with pytest.raises(trio.ClosedResourceError):
            await work()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(expect_closed, port.accept)
        nursery.start_soon(expect_closed, port.datagrams.receive)
        await trio.testing.wait_all_tasks_blocked()
        await port.aclose()
    await expect_closed(port.accept)
    await expect_closed(port.datagrams.receive)


@on_all_networks
async def test_datagram_refusal_is_reported_to_sender(hosts: HostPair) -> None:
    async with hosts.ports() as (one, other):
        closed = await hosts.b.bind(hosts.address_b)
        await closed.aclose()
        one.datagrams.send_to(b"anyone?", closed.address)
        with pytest.raises(DatagramRefused) as refusal:
            await one.datagrams.receive()
        assert refusal.value.address == closed.address
        one.datagrams.send_to(b"hello", other.address)
        assert await other.datagrams.receive() == (b"hello", one.address)
        other.datagrams.send_to(b"and back", one.address)
        assert await one.datagrams.receive() == (b"and back", other.address)


@on_all_networks
async def test_datagram_refusal_is_reported_when_another_send_follows(hosts: HostPair) -> None:
    async with hosts.ports() as (one, other), trio.open_nursery() as nursery:
        closed = {(await hosts.b.bind(hosts.address_b)) for _ in range(2)}
        for port in closed:
            await port.aclose()

        async def expect_refusals() -> None:
            refused = set()
            for _ in closed:
                with pytest.raises(DatagramRefused) as refusal:
                    await one.datagrams.receive()
                refused.add(refusal.value.address)
            assert refused == {port.address for port in closed}
            nursery.cancel_scope.cancel()

        nursery.start_soon(expect_refusals)
        await trio.testing.wait_all_tasks_blocked()
        for port in closed:
            one.datagrams.send_to(b"anyone?", port.address)
        one.datagrams.send_to(b"hello", other.address)
        assert (await other.datagrams.receive())[0] == b"hello"
        with trio.fail_after(5):
            await trio.sleep_forever()


@on_all_networks
async def test_datagram_refusal_does_not_drop_queued_datagrams(
    hosts: HostPair,
) -> None:
    async with hosts.ports() as (one, other):
        closed = await hosts.b.bind(hosts.address_b)
        await closed.aclose()
        sent = [bytes([number]) for number in range(40)]
        for data in sent[:20]:
            other.datagrams.send_to(data, one.address)
        one.datagrams.send_to(b"anyone?", closed.address)
        for data in sent[20:]:
            other.datagrams.send_to(data, one.address)
        received: list[bytes] = []
        refused: list[Address] = []
        while len(received) < len(sent) or not refused:
            try:
                received.append((await one.datagrams.receive())[0])
            except DatagramRefused as refusal:
                refused.append(refusal.address)
        assert sorted(received) == sent
        assert refused == [closed.address]


@on_all_networks
async def test_oversized_datagram_raises_os_error(hosts: HostPair) -> None:
    async with hosts.ports() as (one, other):
        with pytest.raises(OSError):
            one.datagrams.send_to(bytes(70_000), other.address)
        one.datagrams.send_to(bytes(1400), other.address)
        assert await other.datagrams.receive() == (bytes(1400), one.address)


@pytest.mark.parametrize("host", ["", "\0", "127.0.0.1\0", "..", "x" * 64, "é" * 100, "\ud800"])
def test_invalid_host_raises_os_error(host: str) -> None:
    async def main() -> None:
        network = TrioNetwork()
        port = await network.bind(Address("127.0.0.1", 0))
        with pytest.raises(OSError):
            port.datagrams.send_to(b"x", Address(host, 1))
        with pytest.raises(OSError):
            await network.dial(Address(host, 1))
        await port.aclose()

    trio.run(main)


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "::"])
def test_wildcard_bind_reports_reachable_address(wildcard: str) -> None:
    async def main() -> None:
        network = TrioNetwork()
        port = await network.bind(Address(wildcard, 0))
        assert not ipaddress.ip_address(port.address.host).is_unspecified
        async with await network.dial(port.address), await port.accept():
            pass
        await port.aclose()

    trio.run(main)
