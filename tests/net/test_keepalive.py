"""Tests for idle timeouts and the detection of dead connections."""

import pytest
import trio

from gossipcache.errors import NodeUnreachable, TimedOut
from gossipcache.net.handshake_limiter import (
    MAX_PENDING_HANDSHAKES,
    HandshakeLimiter,
    PendingHandshake,
)
from gossipcache.net.rpc import (
    KEEPALIVE_INTERVAL_S,
    OUTBOX_SIZE,
    RECENT_TRAFFIC_WINDOW_S,
    WRITE_BATCH_BYTES,
)
from tests.net.harness import EchoRequest, EchoResponse, RpcNode, make_env, make_node, run_nodes
from tests.net.memory import MemoryNetwork


def make_node_pair() -> tuple[MemoryNetwork, RpcNode, RpcNode]:
    network = MemoryNetwork()
    env = make_env(network)
    return network, make_node(1, env=env), make_node(2, env=env)


async def test_idle_connection_is_closed_and_reopened_on_demand(autojump_clock: object) -> None:
    network, one, two = make_node_pair()
    async with run_nodes(one, two, network=network):
        await one.echo(two)
        await trio.sleep(100)
        assert two.metrics.value("connections_opened") == 1
        await one.echo(two)
        assert two.metrics.value("connections_opened") == 2
    assert one.refused == two.refused == []


async def test_notifications_reset_idle_timeout(
    autojump_clock: object,
) -> None:
    network, one, two = make_node_pair()
    async with run_nodes(one, two, network=network):
        for _ in range(10):
            await one.pool.notify(two.node_id, EchoRequest(text="update"))
            await trio.sleep(40)
        assert two.metrics.value("connections_opened") == 1
        await trio.sleep(60)
        await one.echo(two)
        assert two.metrics.value("connections_opened") == 2


async def test_long_request_prevents_idle_timeout(autojump_clock: object) -> None:
    network, one, two = make_node_pair()
    async with run_nodes(one, two, network=network), trio.open_nursery() as nursery:

        async def wait() -> None:
            with trio.move_on_after(200):
                await one.echo(two, "sleep", timeout_s=1000)

        nursery.start_soon(wait)
        await trio.sleep(150)
        await one.echo(two)
        assert two.metrics.value("connections_opened") == 1


async def test_half_open_connection_is_detected(autojump_clock: object) -> None:
    network, one, two = make_node_pair()
    async with run_nodes(one, two, network=network):
        await one.echo(two)
        for end in network.streams[0]:
            end.frozen = True
        started_at = trio.current_time()
        with pytest.raises(NodeUnreachable):
            await one.echo(two, timeout_s=100)
        assert trio.current_time() - started_at < 30
        assert await one.echo(two) == "HI"
        assert one.refused == [], "a live node should not be reported as dead"


async def test_half_open_connection_is_detected_during_long_request(
    autojump_clock: object,
) -> None:
    network, one, two = make_node_pair()

    async def freeze() -> None:
        await trio.sleep(35)
        for end in network.streams[0]:
            end.frozen = True

    async with run_nodes(one, two, network=network), trio.open_nursery() as nursery:
        started_at = trio.current_time()
        nursery.start_soon(freeze)
        with pytest.raises(NodeUnreachable):
            await one.echo(two, "sleep", timeout_s=1000)
        assert trio.current_time() - started_at < 35 + 30


async def test_half_open_connection_is_detected_after_request_times_out(
    autojump_clock: object,
) -> None:
    network, one, two = make_node_pair()
    async with run_nodes(one, two, network=network):
        await one.echo(two)
        for end in network.streams[0]:
            end.frozen = True
        with pytest.raises(TimedOut):
            await one.echo(two, timeout_s=1)
        network.stop_listening(two.address)
        await trio.sleep(30)
        assert one.refused == [two.node_id]


async def test_newest_connection_is_preferred() -> None:
    """The older connection may be half-open, for example after an address change."""
    network, one, two = make_node_pair()
    async with run_nodes(one, two, network=network):
        await one.echo(two)
        for end in network.streams[0]:
            end.frozen = True
        assert one.address is not None
        await two.pool.request_address(
            one.address, EchoRequest(text="I have moved"), EchoResponse, 5.0
        )
        assert await one.echo(two, timeout_s=5.0) == "HI"


async def test_refused_dial_fails_immediately(autojump_clock: object) -> None:
    """A refused dial must not wait for a reverse dial, even if a scheduler still lists the node."""
    network, one, two = make_node_pair()
    scheduler = make_node(3, env=make_env(network))
    async with run_nodes(one, two, scheduler, network=network):
        one.schedulers = (scheduler.node_id,)
        await two.echo(scheduler)
        for end in network.streams[0]:
            end.frozen = True
        network.stop_listening(two.address)
        started_at = trio.current_time()
        with pytest.raises(NodeUnreachable):
            await one.echo(two)
        assert trio.current_time() == started_at


async def test_peer_crash_is_reported_immediately(autojump_clock: object) -> None:
    network, one, two = make_node_pair()
    async with run_nodes(one, two, network=network), trio.open_nursery() as nursery:

        async def expect_unreachable() -> None:
            with pytest.raises(NodeUnreachable):
                await one.echo(two, "sleep", timeout_s=100)

        started_at = trio.current_time()
        for _ in range(3):
            nursery.start_soon(expect_unreachable)
        await trio.testing.wait_all_tasks_blocked()
        # Close without a close frame, as the kernel does for a killed process.
        network.stop_listening(two.address)
        await network.streams[0][1].aclose()
        await two.handler_cancelled.wait()
        await trio.testing.wait_all_tasks_blocked()
        assert one.refused == [two.node_id]
        assert trio.current_time() - started_at < 1


async def test_blocked_senders_fail_when_peer_disconnects(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The peer reads nothing, so some callers are blocked on the full outbox."""

    async def block_forever(_data: bytes) -> None:
        await trio.sleep_forever()

    async def expect_unreachable() -> None:
        with pytest.raises(NodeUnreachable):
            await one.echo(two, "x" * WRITE_BATCH_BYTES, timeout_s=60)

    network, one, two = make_node_pair()
    async with run_nodes(one, two, network=network):
        await one.echo(two)
        monkeypatch.setattr(network.streams[0][0], "send_all", block_forever)
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                for _ in range(3 * OUTBOX_SIZE):
                    nursery.start_soon(expect_unreachable)
                await trio.testing.wait_all_tasks_blocked()
                await network.streams[0][1].aclose()


async def test_send_failure_triggers_redial_and_report(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def fail(_data: bytes) -> None:
        raise trio.BrokenResourceError("the connection was reset")

    network, one, two = make_node_pair()
    async with run_nodes(one, two, network=network):
        await one.echo(two)
        monkeypatch.setattr(network.streams[0][0], "send_all", fail)
        network.stop_listening(two.address)
        with pytest.raises(NodeUnreachable):
            await one.echo(two)
        await trio.testing.wait_all_tasks_blocked()
        assert one.refused == [two.node_id]


async def test_live_node_is_not_reported_after_connection_breaks() -> None:
    network, one, two = make_node_pair()
    async with run_nodes(one, two, network=network):
        await one.echo(two)
        await network.streams[0][1].aclose()
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert one.refused == []
        assert await one.echo(two, "again") == "AGAIN"


async def test_graceful_shutdown_is_not_reported_as_failure() -> None:
    network, one, two = make_node_pair()
    async with run_nodes(one, network=network):
        async with run_nodes(two, network=network):
            one.add_peer(two)
            await one.echo(two)
        await trio.testing.wait_all_tasks_blocked()
        assert one.refused == []


def test_handshake_limiter_evicts_oldest_from_busiest_host() -> None:
    evicted: list[str] = []
    limiter = HandshakeLimiter(limit=4, limit_per_host=3)

    def make_handshake(host: str, name: str) -> PendingHandshake:
        return PendingHandshake(host, lambda: evicted.append(name))

    assert not any(limiter.add(make_handshake("a", f"a{number}")) for number in range(3))
    assert limiter.add(make_handshake("a", "a3"))
    last = make_handshake("b", "b0")
    assert not limiter.add(last)
    assert limiter.add(make_handshake("c", "c0"))
    assert evicted == ["a0", "a1"]
    limiter.discard(last)
    limiter.discard(last)
    assert not limiter.add(make_handshake("d", "d0"))
    assert limiter.add(make_handshake("e", "e0"))


def test_handshake_limiter_spares_a_burst_from_the_largest_cluster() -> None:
    limiter = HandshakeLimiter(MAX_PENDING_HANDSHAKES)
    burst = [PendingHandshake(f"host {number}", lambda: None) for number in range(2000)]
    assert not any(map(limiter.add, burst))


async def test_idle_connection_sends_no_pings(autojump_clock: object) -> None:
    network, one, two = make_node_pair()
    async with run_nodes(one, two, network=network):
        await one.echo(two)
        sent = [len(end.sent) for end in network.streams[0]]
        await trio.sleep(55)
        assert [len(end.sent) for end in network.streams[0]] == sent
        assert two.metrics.value("connections_opened") == 1


async def test_pings_during_long_request_follow_keepalive_interval(
    autojump_clock: object,
) -> None:
    network, one, two = make_node_pair()
    async with run_nodes(one, two, network=network):
        await one.echo(two)
        before = sum(end.writes for end in network.streams[0])
        with trio.move_on_after(100):
            await one.echo(two, "sleep", timeout_s=1000)
        keepalive_writes = sum(end.writes for end in network.streams[0]) - before
        assert keepalive_writes <= 2 * 2 * 100 / KEEPALIVE_INTERVAL_S + 2, (
            "expected one ping and one pong per side and interval"
        )


async def test_concurrent_requests_are_coalesced_into_one_write() -> None:
    network, one, two = make_node_pair()
    async with run_nodes(one, two, network=network):
        await one.echo(two)
        dialled, _ = network.streams[0]
        before = dialled.writes
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(one.echo, two)
        assert dialled.writes == before + 1


async def test_is_reachable_requires_outbound_connection_and_recent_response(
    autojump_clock: object,
) -> None:
    network, one, two = make_node_pair()
    async with run_nodes(one, two, network=network):
        assert not one.pool.is_reachable(two.node_id)
        await one.echo(two)
        assert one.pool.is_reachable(two.node_id)
        assert not two.pool.is_reachable(one.node_id), "an inbound connection proves nothing"
        with pytest.raises(TimedOut):
            await one.echo(two, "sleep", timeout_s=0.1)
        assert not one.pool.is_reachable(two.node_id), "the last request timed out"
        await one.echo(two)
        assert one.pool.is_reachable(two.node_id)
        await trio.sleep(2 * RECENT_TRAFFIC_WINDOW_S)
        assert not one.pool.is_reachable(two.node_id), "the last response is too old"
