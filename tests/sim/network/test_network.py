"""Tests for simulated latency, loss, partitions and host failures."""

from collections.abc import Awaitable, Callable

import pytest
import trio

from gossipcache.model.ids import Address
from gossipcache.system.env import BoundPort, ByteStream, DatagramRefused
from sim.kernel import engine
from sim.kernel.clock import SimClock
from sim.kernel.entropy import RandomStreams
from sim.kernel.trace import Trace
from sim.network.fabric import Fabric, LinkProfile
from sim.network.host import SimHost
from sim.network.impairment import Impairment

B_ADDRESS = Address("10.0.0.2", 7100)
PROFILE = LinkProfile(latency_s=0.01, jitter_s=0.0, host_bytes_per_s=1e6)


class HostPair:
    """Two hosts on one network, with `b` acting as the server."""

    def __init__(self, fabric: Fabric) -> None:
        self.fabric = fabric
        self.a = SimHost(fabric, "10.0.0.1")
        self.b = SimHost(fabric, "10.0.0.2")

    async def connect(self) -> tuple[ByteStream, ByteStream]:
        port = await self.b.bind(B_ADDRESS)
        dialled = await self.a.dial(B_ADDRESS)
        return dialled, await port.accept()

    async def bind_ports(self) -> tuple[BoundPort, BoundPort]:
        return await self.a.bind(Address("10.0.0.1", 0)), await self.b.bind(B_ADDRESS)


def run_with_hosts(body: Callable[[HostPair], Awaitable[None]], seed: int = 1) -> str:
    """Run `body` in a two-host simulation and return the trace digest."""

    async def main(clock: SimClock, streams: RandomStreams) -> str:
        trace = Trace(clock)
        await body(HostPair(Fabric(clock, streams, trace, PROFILE)))
        return trace.close()

    return engine.run(main, seed=seed, limit_s=600)


async def receive_all(stream: ByteStream) -> bytes:
    data = bytearray()
    while part := await stream.receive_some():
        data += part
    return bytes(data)


async def send_with_eof(stream: ByteStream, data: bytes) -> None:
    await stream.send_all(data)
    await stream.send_eof()


def test_transfer_time_follows_latency_and_bandwidth() -> None:
    async def body(pair: HostPair) -> None:
        client, server = await pair.connect()
        started = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_with_eof, client, bytes(2_000_000))
            assert len(await receive_all(server)) == 2_000_000
        assert trio.current_time() - started == pytest.approx(2.01, rel=0.05)

    run_with_hosts(body)


def test_senders_share_receiver_downlink() -> None:
    async def body(pair: HostPair) -> None:
        port = await pair.b.bind(B_ADDRESS)
        third = SimHost(pair.fabric, "10.0.0.3")
        started = trio.current_time()

        async def send(host: SimHost) -> None:
            await send_with_eof(await host.dial(B_ADDRESS), bytes(1_000_000))

        async def receive() -> None:
            stream = await port.accept()
            assert len(await receive_all(stream)) == 1_000_000

        async with trio.open_nursery() as nursery:
            for host in (pair.a, third):
                nursery.start_soon(send, host)
                nursery.start_soon(receive)
        assert trio.current_time() - started == pytest.approx(2.0, rel=0.1)

    run_with_hosts(body)


def test_lossy_stream_delivers_data_intact() -> None:
    async def body(pair: HostPair) -> None:
        loss = Impairment(loss=0.3)
        pair.fabric.add_impairment(loss)
        client, server = await pair.connect()
        content = bytes(range(256)) * 8_000
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_with_eof, client, content)
            assert await receive_all(server) == content
        assert loss.hits > 0

    run_with_hosts(body)


def test_datagrams_are_lost_and_duplicated() -> None:
    async def body(pair: HostPair) -> None:
        client, server = await pair.bind_ports()
        pair.fabric.add_impairment(Impairment(loss=0.2, duplication=0.2))
        for number in range(500):
            client.datagrams.send_to(number.to_bytes(2, "big"), server.address)
        seen: list[bytes] = []
        with trio.move_on_after(5):
            while True:
                seen.append((await server.datagrams.receive())[0])
        assert 350 < len(set(seen)) < 450
        assert len(seen) > len(set(seen))

    run_with_hosts(body)


def test_partition_stalls_stream_until_healed() -> None:
    async def body(pair: HostPair) -> None:
        client, server = await pair.connect()
        cut = Impairment(loss=1.0)
        pair.fabric.add_impairment(cut)
        await client.send_all(b"held")
        with trio.move_on_after(20) as scope:
            await server.receive_some()
        assert scope.cancelled_caught
        pair.fabric.remove_impairment(cut)
        assert await server.receive_some() == b"held"
        assert cut.hits > 0

    run_with_hosts(body)


def test_one_way_partition_blocks_one_direction() -> None:
    async def body(pair: HostPair) -> None:
        client, server = await pair.connect()
        pair.fabric.add_impairment(
            Impairment(frozenset({pair.a.ip}), frozenset({pair.b.ip}), loss=1.0)
        )
        await server.send_all(b"through")
        assert await client.receive_some() == b"through"
        await client.send_all(b"not through")
        with trio.move_on_after(20) as scope:
            await server.receive_some()
        assert scope.cancelled_caught

    run_with_hosts(body)


def test_dial_times_out_unless_partition_heals() -> None:
    async def body(pair: HostPair) -> None:
        await pair.b.bind(B_ADDRESS)
        cut = Impairment(loss=1.0)
        pair.fabric.add_impairment(cut)
        with pytest.raises(TimeoutError):
            await pair.a.dial(B_ADDRESS)
        pair.fabric.clock.call_later(2.0, pair.fabric.remove_impairment, cut)
        await pair.a.dial(B_ADDRESS)

    run_with_hosts(body)


def test_killed_process_closes_streams_and_refuses_connections() -> None:
    async def body(pair: HostPair) -> None:
        client, server = await pair.connect()
        await server.send_all(b"last words")
        pair.b.kill(silent=False)
        assert await receive_all(client) == b"last words"
        with pytest.raises(ConnectionRefusedError):
            await pair.a.dial(B_ADDRESS)
        mine = await pair.a.bind(Address("10.0.0.1", 0))
        mine.datagrams.send_to(b"?", B_ADDRESS)
        with pytest.raises(DatagramRefused):
            await mine.datagrams.receive()
        assert pair.b.missed_packets >= 2

    run_with_hosts(body)


def test_send_to_killed_process_causes_reset() -> None:
    async def body(pair: HostPair) -> None:
        client, _ = await pair.connect()
        pair.b.kill(silent=False)
        await client.send_all(b"x")
        await trio.sleep(1)
        with pytest.raises(trio.BrokenResourceError):
            await client.send_all(b"x")

    run_with_hosts(body)


def test_close_with_unread_data_causes_reset() -> None:
    async def body(pair: HostPair) -> None:
        client, server = await pair.connect()
        await client.send_all(b"never read")
        await trio.sleep(1)
        await server.aclose()
        await trio.sleep(1)
        with pytest.raises(trio.BrokenResourceError):
            await client.receive_some()

    run_with_hosts(body)


def test_powered_off_host_is_silent_then_resets_after_reboot() -> None:
    async def body(pair: HostPair) -> None:
        client, _ = await pair.connect()
        pair.b.kill(silent=True)
        await client.send_all(b"x")
        with trio.move_on_after(100) as scope:
            await client.receive_some()
        assert scope.cancelled_caught
        with pytest.raises(TimeoutError):
            await pair.a.dial(B_ADDRESS)
        SimHost(pair.fabric, pair.b.ip)
        await trio.sleep(2)
        with pytest.raises(trio.BrokenResourceError):
            await client.receive_some()

    run_with_hosts(body)


async def _transfer_with_loss(pair: HostPair) -> None:
    pair.fabric.add_impairment(Impairment(loss=0.1))
    client, server = await pair.connect()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(send_with_eof, client, bytes(500_000))
        await receive_all(server)


def test_trace_digest_depends_only_on_seed() -> None:
    assert run_with_hosts(_transfer_with_loss, 1) == run_with_hosts(_transfer_with_loss, 1)
    assert run_with_hosts(_transfer_with_loss, 1) != run_with_hosts(_transfer_with_loss, 2)
