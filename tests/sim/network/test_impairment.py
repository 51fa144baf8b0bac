"""Tests for each link impairment, using a pair of hosts."""

import pytest
import trio

from gossipcache.system.env import BoundPort
from sim.network.impairment import BurstLossModel, Impairment
from tests.sim.network.test_network import (
    B_ADDRESS,
    HostPair,
    receive_all,
    run_with_hosts,
    send_with_eof,
)

DATAGRAM_COUNT = 400


async def _send_datagrams(
    pair: HostPair, impairment: Impairment, size: int = 8
) -> list[tuple[float, bytes]]:
    """Send a numbered datagram every millisecond and return (time, data) for each arrival."""
    sender, receiver = await pair.bind_ports()
    pair.fabric.add_impairment(impairment)
    seen: list[tuple[float, bytes]] = []

    async def send(port: BoundPort) -> None:
        for number in range(DATAGRAM_COUNT):
            port.datagrams.send_to(number.to_bytes(size, "big"), B_ADDRESS)
            await trio.sleep(0.001)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send, sender)
        with trio.move_on_after(30):
            while True:
                data, _ = await receiver.datagrams.receive()
                seen.append((trio.current_time(), data))
    return seen


def test_bursty_loss_drops_consecutive_packets() -> None:
    async def body(pair: HostPair) -> None:
        seen = await _send_datagrams(
            pair, Impairment(burst=BurstLossModel(enter=0.02, exit=0.2, loss=1.0))
        )
        delivered = {int.from_bytes(data, "big") for _, data in seen}
        lost = [number for number in range(DATAGRAM_COUNT) if number not in delivered]
        in_a_row = sum(number - 1 not in delivered for number in lost[1:])
        assert 10 < len(lost) < DATAGRAM_COUNT // 2
        assert in_a_row > len(lost) / 2

    run_with_hosts(body)


def test_duplicates_arrive_after_configured_delay() -> None:
    async def body(pair: HostPair) -> None:
        seen = await _send_datagrams(pair, Impairment(duplication=0.1, duplicate_delay_s=10.0))
        first: dict[bytes, float] = {}
        late = [at - first[data] for at, data in seen if first.setdefault(data, at) < at]
        assert len(late) > 10
        assert all(gap == pytest.approx(10.0, abs=0.1) for gap in late)

    run_with_hosts(body)


def test_reordering_changes_order_without_loss() -> None:
    async def body(pair: HostPair) -> None:
        held = Impairment(carrier="datagram", reordering=0.2, jitter_s=0.1)
        seen = [data for _, data in await _send_datagrams(pair, held)]
        assert len(seen) == DATAGRAM_COUNT
        assert seen != sorted(seen)

    run_with_hosts(body)


def test_corruption_alters_datagrams_without_loss() -> None:
    async def body(pair: HostPair) -> None:
        corruption = Impairment(corruption=0.2)
        seen = [data for _, data in await _send_datagrams(pair, corruption)]
        sent = {number.to_bytes(8, "big") for number in range(DATAGRAM_COUNT)}
        assert len(seen) == DATAGRAM_COUNT
        assert corruption.hits == pytest.approx(80, abs=30)
        assert sum(data not in sent for data in seen) > 10

    run_with_hosts(body)


def test_short_queue_drops_and_unbounded_queue_delays() -> None:
    rate = 10_000.0  # Well below the send rate.

    async def capped(pair: HostPair) -> None:
        seen = await _send_datagrams(pair, Impairment(bytes_per_s=rate, queue_s=0.05))
        assert len(seen) < DATAGRAM_COUNT * 0.9

    async def bloated(pair: HostPair) -> None:
        seen = await _send_datagrams(pair, Impairment(bytes_per_s=rate))
        assert len(seen) == DATAGRAM_COUNT
        assert seen[-1][0] > 0.8

    run_with_hosts(capped)
    run_with_hosts(bloated)


def test_mtu_black_hole_drops_large_packets() -> None:
    async def body(pair: HostPair) -> None:
        hole = Impairment(mtu_bytes=1000)
        assert await _send_datagrams(pair, hole, size=1200) == []
        sender = await pair.a.dial(B_ADDRESS)
        await sender.send_all(bytes(5_000))
        await trio.sleep(1.0)
        assert hole.hits > DATAGRAM_COUNT

    run_with_hosts(body)


def test_blocking_datagrams_leaves_streams_working() -> None:
    async def body(pair: HostPair) -> None:
        assert await _send_datagrams(pair, Impairment(loss=1.0, carrier="datagram")) == []
        sender = await pair.a.dial(B_ADDRESS)
        await sender.send_all(b"through")

    run_with_hosts(body)


def test_blackhole_affects_only_existing_connection() -> None:
    async def body(pair: HostPair) -> None:
        port = await pair.b.bind(B_ADDRESS)
        old = await pair.a.dial(B_ADDRESS)
        await port.accept()
        (stream,) = pair.a.streams
        count_dropped = stream.blackhole()
        await old.send_all(b"lost")
        new = await pair.a.dial(B_ADDRESS)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_with_eof, new, b"there")
            assert await receive_all(await port.accept()) == b"there"
        assert count_dropped() == 1

    run_with_hosts(body)


def test_reset_truncates_message() -> None:
    async def body(pair: HostPair) -> None:
        sender, receiver = await pair.connect()
        pair.fabric.add_impairment(broken := Impairment(resets=1))
        with pytest.raises(trio.BrokenResourceError):
            await sender.send_all(b"halves")
        assert await receiver.receive_some() == b"hal"
        with pytest.raises(trio.BrokenResourceError):
            await receiver.receive_some()
        assert (broken.resets, broken.hits) == (0, 1)

    run_with_hosts(body)


def test_dial_times_out_when_backlog_is_full() -> None:
    async def body(pair: HostPair) -> None:
        await pair.b.bind(B_ADDRESS)
        pair.fabric.add_impairment(full := Impairment(full_backlog=True))
        with pytest.raises(TimeoutError):
            await pair.a.dial(B_ADDRESS)
        pair.fabric.remove_impairment(full)
        await pair.a.dial(B_ADDRESS)
        assert full.hits > 3

    run_with_hosts(body)
