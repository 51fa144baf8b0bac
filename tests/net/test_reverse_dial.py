"""Tests for reverse dials, which reach nodes whose firewall blocks inbound connections."""

import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio
import trio.testing

from gossipcache.errors import Busy, NodeUnreachable
from gossipcache.model.ids import Address
from gossipcache.net import pool
from gossipcache.net.interface import PieceChannel
from gossipcache.protocol.messages.rpc import (
    ReverseDialNotification,
    ReverseDialRequest,
    ReverseDialResponse,
    ReverseUploadNotification,
)
from gossipcache.protocol.messages.transfer import BlobRefused
from gossipcache.system.env import BoundPort, ByteStream, Interface, Network
from gossipcache.system.sockets import TrioNetwork
from tests.fakes.authority import FakeCluster
from tests.net.harness import EchoRequest, EchoResponse, RpcNode, make_env, make_node, run_nodes
from tests.net.memory import MemoryNetwork

TEST_TIMEOUT_S = 30.0
"""A generous timeout that only guards against hangs."""


class FirewalledNetwork:
    """A network that rejects dials to `rejected` addresses and hangs on `blackholed` ones."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self.rejected: set[Address] = set()
        self.blackholed: set[Address] = set()
        self.rejected_dials = 0
        """The number of dials that were rejected."""

    async def bind(self, address: Address) -> BoundPort:
        return await self._network.bind(address)

    async def dial(self, address: Address) -> ByteStream:
        if address in self.rejected:
            self.rejected_dials += 1
            raise OSError(errno.EHOSTUNREACH, "No route to host")
        if address in self.blackholed:
            await trio.sleep_forever()
        return await self._network.dial(address)

    async def resolve(self, address: Address) -> list[Address]:
        return await self._network.resolve(address)

    def find_interface(self, host: str) -> Interface:
        return self._network.find_interface(host)


class FirewallTopology:
    """A scheduler, a firewalled node, and a client that wants to reach the firewalled node."""

    def __init__(self, cluster: FakeCluster | None, network: Network) -> None:
        self.network = FirewalledNetwork(network)
        env = make_env(self.network)
        nodes = [make_node(number, cluster=cluster, env=env) for number in (1, 2, 3)]
        self.scheduler, self.firewalled, self.client = nodes
        self.client.schedulers = (self.scheduler.node_id,)

    @asynccontextmanager
    async def run(self) -> AsyncIterator[None]:
        async with run_nodes(self.scheduler, self.firewalled, self.client, network=self.network):
            assert self.firewalled.address is not None
            self.network.rejected.add(self.firewalled.address)
            yield


@pytest.fixture(params=[None, FakeCluster()], ids=["loopback", "cluster"])
def topology(request: pytest.FixtureRequest) -> FirewallTopology:
    return FirewallTopology(request.param, TrioNetwork())


@pytest.mark.slow
async def test_firewalled_node_serves_requests_and_pieces(topology: FirewallTopology) -> None:
    served: list[RpcNode] = []

    async def serve(channel: PieceChannel) -> None:
        assert channel.peer.node_id == topology.client.node_id
        served.append(topology.firewalled)
        await channel.send(BlobRefused(code="not_found"))
        await channel.receive()

    topology.firewalled.pool.register_channel_handler(serve)
    async with topology.run():
        await topology.firewalled.echo(topology.scheduler)
        assert await topology.client.echo(topology.firewalled, "hello") == "HELLO"
        for _ in range(2):
            channel = await topology.client.pool.open_channel(topology.firewalled.node_id)
            assert channel.peer.node_id == topology.firewalled.node_id
            assert await channel.receive() == BlobRefused(code="not_found")
            await channel.aclose()
    assert len(served) == 2
    assert topology.network.rejected_dials == 1, (
        "the failed dial should not be repeated for each channel"
    )
    assert not topology.client.pool._reverse_channel_waiters


@pytest.mark.slow
async def test_direct_dial_is_skipped_while_node_is_known_to_be_firewalled(
    autojump_clock: object,
) -> None:
    topology = FirewallTopology(None, MemoryNetwork())

    async def serve(channel: PieceChannel) -> None:
        await channel.send(BlobRefused(code="not_found"))

    topology.firewalled.pool.register_channel_handler(serve)
    async with topology.run():
        for dials in (1, 2):
            await topology.firewalled.echo(topology.client)
            for _ in range(3):
                channel = await topology.client.pool.open_channel(topology.firewalled.node_id)
                assert await channel.receive() == BlobRefused(code="not_found")
                await channel.aclose()
            assert topology.network.rejected_dials == dials
            await trio.sleep(pool.FIREWALL_STATUS_TTL_S)


@pytest.mark.slow
async def test_reverse_dial_is_repeated_after_disconnect(topology: FirewallTopology) -> None:
    async with topology.run():
        await topology.firewalled.echo(topology.scheduler)
        for text in ("first", "second"):
            assert await topology.client.echo(topology.firewalled, text) == text.upper()
            topology.client.pool.on_peer_address_changed(topology.firewalled.node_id, ["192.0.2.1"])
            await trio.testing.wait_all_tasks_blocked(0.01)


@pytest.mark.slow
async def test_cancelled_open_channel_does_not_steal_later_channel(
    topology: FirewallTopology,
) -> None:
    opened: list[PieceChannel] = []

    async def serve(channel: PieceChannel) -> None:
        await channel.receive()

    async def open_one() -> None:
        opened.append(await topology.client.pool.open_channel(topology.firewalled.node_id))

    topology.firewalled.pool.register_channel_handler(serve)
    async with topology.run():
        await topology.firewalled.echo(topology.client)
        del topology.firewalled.addresses[topology.client.node_id]
        with trio.move_on_after(0.1):
            await open_one()
        topology.firewalled.add_peer(topology.client)
        with trio.fail_after(4):
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(open_one)
                await trio.testing.wait_all_tasks_blocked()
        assert len(opened) == 3


@pytest.mark.slow
async def test_reverse_channels_count_toward_channel_limit(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def serve(channel: PieceChannel) -> None:
        await channel.receive()

    monkeypatch.setattr(pool, "MAX_CHANNELS_PER_NODE", 2)
    topology = FirewallTopology(None, MemoryNetwork())
    topology.firewalled.pool.register_channel_handler(serve)
    async with topology.run():
        await topology.firewalled.echo(topology.client)
        for _ in range(2):
            await topology.client.pool.open_channel(topology.firewalled.node_id)
        with pytest.raises(NodeUnreachable):
            await topology.client.pool.open_channel(topology.firewalled.node_id)


@pytest.mark.slow
async def test_reverse_dial_skips_unresponsive_scheduler(
    autojump_clock: object,
) -> None:
    topology = FirewallTopology(None, MemoryNetwork())
    silent = make_node(4)
    silent.address = Address("192.0.2.1", 1)
    topology.network.blackholed.add(silent.address)
    async with topology.run():
        topology.client.add_peer(silent)
        topology.client.schedulers = (silent.node_id, topology.scheduler.node_id)
        await topology.firewalled.echo(topology.scheduler)
        started_at = trio.current_time()
        assert await topology.client.echo(topology.firewalled, "hello") == "HELLO"
        assert trio.current_time() - started_at < 2.0


@pytest.mark.slow
async def test_reverse_dial_starts_early_when_firewall_drops_packets(
    autojump_clock: object,
) -> None:
    topology = FirewallTopology(None, MemoryNetwork())
    async with topology.run():
        topology.network.rejected.clear()
        assert topology.firewalled.address is not None
        topology.network.blackholed.add(topology.firewalled.address)
        await topology.firewalled.echo(topology.scheduler)
        started_at = trio.current_time()
        assert await topology.client.echo(topology.firewalled, "hello") == "HELLO"
        assert trio.current_time() - started_at < 1.0


async def test_dial_times_out_after_five_seconds(
    autojump_clock: object,
) -> None:
    topology = FirewallTopology(None, MemoryNetwork())
    dead_address = Address("192.0.2.1", 1)
    topology.network.blackholed.add(dead_address)
    async with topology.run():
        started_at = trio.current_time()
        with pytest.raises(NodeUnreachable, match=str(dead_address)):
            await topology.client.pool.request_address(
                dead_address, EchoRequest(text="x"), EchoResponse, TEST_TIMEOUT_S
            )
        assert trio.current_time() - started_at < 6.0


async def test_new_address_is_dialled_while_old_dial_is_pending(
    topology: FirewallTopology,
) -> None:
    async with topology.run(), trio.open_nursery() as nursery:
        dead_address = Address("192.0.2.1", 1)
        topology.network.blackholed.add(dead_address)
        topology.client.addresses[topology.scheduler.node_id] = (dead_address,)
        nursery.start_soon(topology.client.echo, topology.scheduler)
        await trio.testing.wait_all_tasks_blocked(0.01)
        topology.client.add_peer(topology.scheduler)
        assert await topology.client.echo(topology.scheduler, timeout_s=2.0) == "HI"
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("first", ["blackholed", "refused", "own", "other node"])
async def test_dial_uses_alternate_address_when_first_is_wrong(
    autojump_clock: object, first: str
) -> None:
    topology = FirewallTopology(None, MemoryNetwork())
    client, target = topology.client, topology.scheduler
    async with topology.run():
        topology.network.rejected.clear()
        topology.network.blackholed.add(Address("192.0.2.1", 1))
        wrong = {
            "blackholed": Address("192.0.2.1", 1),
            "refused": Address("192.0.2.2", 1),
            "own": client.address,
            "other node": topology.firewalled.address,
        }[first]
        assert wrong is not None
        client.addresses[target.node_id] = (wrong, *client.addresses[target.node_id])
        assert await client.echo(target, timeout_s=0.5) == "HI"
        assert not client.refused


async def test_dial_reports_refusal_promptly_when_alternate_address_hangs(
    autojump_clock: object,
) -> None:
    topology = FirewallTopology(None, MemoryNetwork())
    client, target = topology.client, topology.scheduler
    async with topology.run():
        topology.network.blackholed.add(Address("192.0.2.1", 1))
        client.addresses[target.node_id] = (Address("192.0.2.2", 1), Address("192.0.2.1", 1))
        with pytest.raises(NodeUnreachable):
            await client.echo(target, timeout_s=2.0)
        assert client.refused == [target.node_id]


@pytest.mark.slow
async def test_reverse_dial_starts_early_when_alternate_address_is_our_own(
    autojump_clock: object,
) -> None:
    topology = FirewallTopology(None, MemoryNetwork())
    client, target = topology.client, topology.firewalled
    async with topology.run():
        assert client.address is not None
        topology.network.blackholed.add(Address("192.0.2.1", 1))
        client.addresses[target.node_id] = (Address("192.0.2.1", 1), client.address)
        await target.echo(topology.scheduler)
        assert await client.echo(target, timeout_s=1.0) == "HI"


@pytest.mark.slow
async def test_parent_is_unreached_only_until_a_channel_opens(
    autojump_clock: object,
) -> None:
    topology = FirewallTopology(None, MemoryNetwork())
    client, parent = topology.client.pool, topology.firewalled
    async with topology.run():
        topology.network.blackholed, topology.network.rejected = topology.network.rejected, set()
        with trio.move_on_after(pool.REVERSE_DIAL_DELAY_S / 2):
            await client.open_channel(parent.node_id)
        assert not client.unreached_parents, "a dial that is cancelled early proves nothing"
        with trio.move_on_after(2 * pool.REVERSE_DIAL_DELAY_S):
            await client.open_channel(parent.node_id)
        assert client.unreached_parents == {parent.node_id}
        await parent.echo(topology.scheduler)
        await client.open_channel(parent.node_id)
        assert not client.unreached_parents


async def test_direct_dial_error_is_raised_when_reverse_dial_fails(
    topology: FirewallTopology,
) -> None:
    async with topology.run():
        for _ in range(2):
            with pytest.raises(NodeUnreachable, match="No route to host"):
                await topology.client.echo(topology.firewalled)
            with pytest.raises(NodeUnreachable, match="No route to host"):
                await topology.client.pool.open_channel(topology.firewalled.node_id)
        assert not topology.client.refused, "an unroutable node should not be reported as dead"
        # The node becomes reachable once it connects to its scheduler.
        await topology.firewalled.echo(topology.scheduler)
        assert await topology.client.echo(topology.firewalled, "hello") == "HELLO"


@pytest.mark.parametrize("role", ["peer", "scheduler"])
async def test_reverse_dial_notification_requires_scheduler_role(role: str) -> None:
    cluster = FakeCluster()
    sender = make_node(1, cluster=cluster, roles=frozenset({role}))
    dialler, target = make_node(2, cluster=cluster), make_node(3, cluster=cluster)
    async with run_nodes(sender, dialler, target):
        assert target.address is not None
        notification = ReverseDialNotification(
            node=target.node_id, hosts=(target.address.host,), port=target.address.port
        )
        await sender.pool.notify(dialler.node_id, notification)
        await sender.echo(dialler)
        # A connection that the dialler opens later gives the first one time to complete.
        await dialler.pool.request_address(target.address, EchoRequest(text="x"), EchoResponse, 5.0)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert target.metrics.value("connections_opened") == (2 if role == "scheduler" else 1)


@pytest.mark.slow
async def test_reverse_dial_requests_are_rate_limited(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "TRIGGERED_DIALS_BURST", 5)
    monkeypatch.setattr(pool, "TRIGGERED_DIALS_PER_S", 0.1)
    topology = FirewallTopology(None, MemoryNetwork())
    async with topology.run():
        await topology.firewalled.echo(topology.scheduler)
        request = ReverseDialRequest(node=topology.firewalled.node_id)
        for allowed in (5, 1, 1):
            passed = 0
            for _ in range(20):
                with suppress(Busy):
                    node = topology.scheduler.node_id
                    await topology.client.pool.request(node, request, ReverseDialResponse, 5.0)
                    passed += 1
            assert passed == allowed
            await trio.sleep(10)


async def test_failed_reverse_uploads_are_rate_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The advertised address could belong to a third party."""
    monkeypatch.setattr(pool, "TRIGGERED_DIALS_BURST", 5)
    monkeypatch.setattr(pool, "TRIGGERED_DIALS_PER_S", 0.001)
    topology = FirewallTopology(None, MemoryNetwork())
    async with topology.run():
        topology.scheduler.add_peer(topology.firewalled)
        for _ in range(100):
            await topology.firewalled.pool.notify(
                topology.scheduler.node_id, ReverseUploadNotification()
            )
        await topology.firewalled.echo(topology.scheduler)  # Messages are processed in order.
        with trio.fail_after(TEST_TIMEOUT_S):
            while topology.network.rejected_dials < 5:
                await trio.testing.wait_all_tasks_blocked(0.001)
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert topology.network.rejected_dials < 20


async def test_unsolicited_reverse_channel_is_closed() -> None:
    one, two = make_node(1), make_node(2)
    async with run_nodes(one, two):
        with trio.fail_after(TEST_TIMEOUT_S):
            await one.pool.notify(two.node_id, ReverseUploadNotification())
            while not one.metrics.value("connections_dropped", reason="protocol"):
                await trio.testing.wait_all_tasks_blocked(0.001)
