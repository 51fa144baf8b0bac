"""Tests for idle timeouts and the detection of dead connections."""

from __future__ import annotations

import pytest
import trio

from gossipcache.errors import NodeUnreachable, TimedOut
from gossipcache.net.pool import HandshakeLimiter, PendingHandshake
from gossipcache.net.rpc import (
    KEEPALIVE_INTERVAL_S,
    OUTBOX_SIZE,
    RESPONSIVE_WINDOW_S,
    WRITE_BATCH_BYTES,
)
from tests.net.harness import Answer, Ask, LinkNode, env_over, make_node, serving
from tests.net.memory import MemoryNetwork


def two_nodes() -> tuple[MemoryNetwork, LinkNode, LinkNode]:
    network = MemoryNetwork()
    env = env_over(network)
    return network, make_node(1, env=env), make_node(2, env=env)


async def test_an_idle_connection_is_closed_and_made_anew(autojump_clock: object) -> None:
    network, one, two = two_nodes()
    async with serving(one, two, network=network):
        await one.ask(two)
        await trio.sleep(100)
        assert two.metrics.value("link_opened") == 1
        await one.ask(two)
        assert two.metrics.value("link_opened") == 2
    assert one.refused == two.refused == []


async def test_a_connection_stays_while_it_carries_notices_and_not_much_longer(
    autojump_clock: object,
) -> None:
    network, one, two = two_nodes()
    async with serving(one, two, network=network):
        for _ in range(10):
            await one.pool.notify(two.node_id, Ask(text="update"))
            await trio.sleep(40)
        assert two.metrics.value("link_opened") == 1
        await trio.sleep(60)
        await one.ask(two)
        assert two.metrics.value("link_opened") == 2


async def test_a_long_request_keeps_its_connection(autojump_clock: object) -> None:
    network, one, two = two_nodes()
    async with serving(one, two, network=network), trio.open_nursery() as nursery:

        async def wait() -> None:
            with trio.move_on_after(200):
                await one.ask(two, "sleep", timeout_s=1000)

        nursery.start_soon(wait)
        await trio.sleep(150)
        await one.ask(two)
        assert two.metrics.value("link_opened") == 1


async def test_a_half_open_connection_is_noticed(autojump_clock: object) -> None:
    network, one, two = two_nodes()
    async with serving(one, two, network=network):
        await one.ask(two)
        for end in network.streams[0]:
            end.frozen = True
        begun_at = trio.current_time()
        with pytest.raises(NodeUnreachable):
            await one.ask(two, timeout_s=100)
        assert trio.current_time() - begun_at < 30
        assert await one.ask(two) == "HI"
        assert one.refused == [], "a live node should not be reported as dead"


async def test_a_connection_that_becomes_half_open_during_a_long_request_is_noticed(
    autojump_clock: object,
) -> None:
    network, one, two = two_nodes()

    async def freeze() -> None:
        await trio.sleep(35)
        for end in network.streams[0]:
            end.frozen = True

    async with serving(one, two, network=network), trio.open_nursery() as nursery:
        begun_at = trio.current_time()
        nursery.start_soon(freeze)
        with pytest.raises(NodeUnreachable):
            await one.ask(two, "sleep", timeout_s=1000)
        assert trio.current_time() - begun_at < 35 + 30


async def test_a_half_open_connection_is_noticed_by_short_requests(
    autojump_clock: object,
) -> None:
    network, one, two = two_nodes()
    async with serving(one, two, network=network):
        await one.ask(two)
        for end in network.streams[0]:
            end.frozen = True
        with pytest.raises(TimedOut):
            await one.ask(two, timeout_s=1)
        network.end(two.address)
        await trio.sleep(30)
        assert one.refused == [two.node_id]


async def test_of_two_connections_the_newer_one_is_used() -> None:
    """The older connection may be half-open, for example after an address change."""
    network, one, two = two_nodes()
    async with serving(one, two, network=network):
        await one.ask(two)
        for end in network.streams[0]:
            end.frozen = True
        assert one.address is not None
        await two.pool.request_address(one.address, Ask(text="I have moved"), Answer, 5.0)
        assert await one.ask(two, timeout_s=5.0) == "HI"


async def test_a_node_that_has_ended_is_given_up_at_once(autojump_clock: object) -> None:
    """A refused dial must not wait for a reverse dial, even if a scheduler still lists the node."""
    network, one, two = two_nodes()
    scheduler = make_node(3, env=env_over(network))
    async with serving(one, two, scheduler, network=network):
        one.schedulers = (scheduler.node_id,)
        await two.ask(scheduler)
        for end in network.streams[0]:
            end.frozen = True
        network.end(two.address)
        begun_at = trio.current_time()
        with pytest.raises(NodeUnreachable, match="connection refused"):
            await one.ask(two)
        assert trio.current_time() == begun_at


async def test_a_node_that_dies_is_noticed_at_once(autojump_clock: object) -> None:
    network, one, two = two_nodes()
    async with serving(one, two, network=network), trio.open_nursery() as nursery:

        async def ask() -> None:
            with pytest.raises(NodeUnreachable):
                await one.ask(two, "sleep", timeout_s=100)

        begun_at = trio.current_time()
        for _ in range(3):
            nursery.start_soon(ask)
        await trio.testing.wait_all_tasks_blocked()
        # Close without a close frame, as the kernel does for a killed process.
        network.end(two.address)
        await network.streams[0][1].aclose()
        await two.cancelled.wait()
        await trio.testing.wait_all_tasks_blocked()
        assert one.refused == [two.node_id]
        assert trio.current_time() - begun_at < 1


async def test_whoever_waits_to_ask_a_node_that_ends_is_told_so(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The peer reads nothing, so some callers are blocked on the full outbox."""

    async def never(_data: bytes) -> None:
        await trio.sleep_forever()

    async def ask() -> None:
        with pytest.raises(NodeUnreachable):
            await one.ask(two, "x" * WRITE_BATCH_BYTES, timeout_s=60)

    network, one, two = two_nodes()
    async with serving(one, two, network=network):
        await one.ask(two)
        monkeypatch.setattr(network.streams[0][0], "send_all", never)
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                for _ in range(3 * OUTBOX_SIZE):
                    nursery.start_soon(ask)
                await trio.testing.wait_all_tasks_blocked()
                await network.streams[0][1].aclose()


async def test_a_node_that_died_is_noticed_by_whoever_sends_to_it_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def fail(_data: bytes) -> None:
        raise trio.BrokenResourceError("the connection was reset")

    network, one, two = two_nodes()
    async with serving(one, two, network=network):
        await one.ask(two)
        monkeypatch.setattr(network.streams[0][0], "send_all", fail)
        network.end(two.address)
        with pytest.raises(NodeUnreachable):
            await one.ask(two)
        await trio.testing.wait_all_tasks_blocked()
        assert one.refused == [two.node_id]


async def test_a_node_that_broke_its_connection_and_runs_is_not_suspected() -> None:
    network, one, two = two_nodes()
    async with serving(one, two, network=network):
        await one.ask(two)
        await network.streams[0][1].aclose()
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert one.refused == []
        assert await one.ask(two, "again") == "AGAIN"


async def test_a_node_that_leaves_in_order_raises_no_suspicion() -> None:
    network, one, two = two_nodes()
    async with serving(one, network=network):
        async with serving(two, network=network):
            one.knows(two)
            await one.ask(two)
        await trio.testing.wait_all_tasks_blocked()
        assert one.refused == []


def test_the_antechamber_evicts_the_oldest_of_the_largest_crowd() -> None:
    evicted: list[str] = []
    room = HandshakeLimiter(limit=4, limit_per_host=3)

    def stranger(host: str, name: str) -> PendingHandshake:
        return PendingHandshake(host, lambda: evicted.append(name))

    assert not any(room.add(stranger("a", f"a{number}")) for number in range(3))
    assert room.add(stranger("a", "a3"))
    last = stranger("b", "b0")
    assert not room.add(last)
    assert room.add(stranger("c", "c0"))
    assert evicted == ["a0", "a1"]
    assert len(room) == 4
    room.discard(last)
    room.discard(last)
    assert len(room) == 3


async def test_a_connection_that_rests_sends_nothing(autojump_clock: object) -> None:
    network, one, two = two_nodes()
    async with serving(one, two, network=network):
        await one.ask(two)
        sent = [len(end.sent) for end in network.streams[0]]
        await trio.sleep(55)
        assert [len(end.sent) for end in network.streams[0]] == sent
        assert two.metrics.value("link_opened") == 1


async def test_a_connection_with_a_long_request_is_looked_at_rarely(
    autojump_clock: object,
) -> None:
    network, one, two = two_nodes()
    async with serving(one, two, network=network):
        await one.ask(two)
        before = sum(end.writes for end in network.streams[0])
        with trio.move_on_after(100):
            await one.ask(two, "sleep", timeout_s=1000)
        looks = sum(end.writes for end in network.streams[0]) - before
        assert looks <= 2 * 2 * 100 / KEEPALIVE_INTERVAL_S + 2, (
            "expected one ping and one pong per side and interval"
        )


async def test_requests_of_the_same_moment_travel_together() -> None:
    network, one, two = two_nodes()
    async with serving(one, two, network=network):
        await one.ask(two)
        dialled, _ = network.streams[0]
        before = dialled.writes
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(one.ask, two)
        assert dialled.writes == before + 1


async def test_a_node_is_reached_if_it_was_dialled_and_answers(autojump_clock: object) -> None:
    network, one, two = two_nodes()
    async with serving(one, two, network=network):
        assert not one.pool.is_reachable(two.node_id)
        await one.ask(two)
        assert one.pool.is_reachable(two.node_id)
        assert not two.pool.is_reachable(one.node_id), "an inbound connection proves nothing"
        with pytest.raises(TimedOut):
            await one.ask(two, "sleep", timeout_s=0.1)
        assert not one.pool.is_reachable(two.node_id), "the last request timed out"
        await one.ask(two)
        assert one.pool.is_reachable(two.node_id)
        await trio.sleep(2 * RESPONSIVE_WINDOW_S)
        assert not one.pool.is_reachable(two.node_id), "the last response is too old"
