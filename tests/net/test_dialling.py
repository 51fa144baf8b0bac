"""Tests for reverse dials, which reach nodes whose firewall blocks inbound connections."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio
import trio.testing

from gossipcache.errors import Busy, NodeUnreachable, NotPermitted
from gossipcache.model.ids import Address
from gossipcache.net import pool
from gossipcache.net.interface import Peer, PieceChannel
from gossipcache.protocol.messages.rpc import (
    ReverseDialNotification,
    ReverseDialRequest,
    ReverseDialResponse,
    ReverseUploadNotification,
)
from gossipcache.protocol.messages.transfer import TaskRefused
from gossipcache.system.env import BoundPort, ByteStream, Network
from gossipcache.system.sockets import TrioNetwork
from tests.fakes.authority import FakeCluster
from tests.net.harness import Answer, Ask, LinkNode, env_over, make_node, serving
from tests.net.memory import MemoryNetwork

LIMIT_S = 30.0
"""A generous timeout that only guards against hangs."""


class FirewalledNetwork:
    """A network that rejects dials to `rejected` addresses and hangs on `blackholed` ones."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self.closed: set[Address] = set()
        self.silent: set[Address] = set()
        self.dials = 0
        """The number of dials that were rejected."""

    async def bind(self, address: Address) -> BoundPort:
        return await self._network.bind(address)

    async def dial(self, address: Address) -> ByteStream:
        if address in self.closed:
            self.dials += 1
            raise OSError(errno.EHOSTUNREACH, "No route to host")
        if address in self.silent:
            await trio.sleep_forever()
        return await self._network.dial(address)

    async def resolve(self, address: Address) -> list[Address]:
        return await self._network.resolve(address)


class Trio:
    """A scheduler, a firewalled node, and a client that wants to reach the firewalled node."""

    def __init__(self, cluster: FakeCluster | None, network: Network) -> None:
        self.network = FirewalledNetwork(network)
        env = env_over(self.network)
        nodes = [make_node(number, cluster=cluster, env=env) for number in (1, 2, 3)]
        self.scheduler, self.hidden, self.asker = nodes
        self.asker.schedulers = (self.scheduler.node_id,)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with serving(self.scheduler, self.hidden, self.asker, network=self.network):
            assert self.hidden.address is not None
            self.network.closed.add(self.hidden.address)
            yield


@pytest.fixture(params=[None, FakeCluster()], ids=["loopback", "cluster"])
def three(request: pytest.FixtureRequest) -> Trio:
    return Trio(request.param, TrioNetwork())


async def test_a_hidden_node_answers_requests_and_gives_pieces(three: Trio) -> None:
    served: list[LinkNode] = []

    async def serve(channel: PieceChannel) -> None:
        assert channel.peer.node_id == three.asker.node_id
        served.append(three.hidden)
        await channel.send(TaskRefused(code="not_found"))
        await channel.receive()

    three.hidden.pool.register_channel_handler(serve)
    async with three.running():
        await three.hidden.ask(three.scheduler)
        assert await three.asker.ask(three.hidden, "hello") == "HELLO"
        for _ in range(2):
            channel = await three.asker.pool.open_channel(three.hidden.node_id)
            assert channel.peer.node_id == three.hidden.node_id
            assert await channel.receive() == TaskRefused(code="not_found")
            await channel.aclose()
    assert len(served) == 2
    assert three.network.dials == 1, "the failed dial should not be repeated for each channel"
    assert not three.asker.pool._reverse_channel_waiters


async def test_a_hidden_node_that_called_by_itself_is_not_dialled_for_each_channel(
    autojump_clock: object,
) -> None:
    three = Trio(None, MemoryNetwork())

    async def serve(channel: PieceChannel) -> None:
        await channel.send(TaskRefused(code="not_found"))

    three.hidden.pool.register_channel_handler(serve)
    async with three.running():
        for dials in (1, 2):
            await three.hidden.ask(three.asker)
            for _ in range(3):
                channel = await three.asker.pool.open_channel(three.hidden.node_id)
                assert await channel.receive() == TaskRefused(code="not_found")
                await channel.aclose()
            assert three.network.dials == dials
            await trio.sleep(pool.FIREWALLED_TTL_S)


async def test_a_hidden_node_is_reached_again_after_its_connection_has_ended(three: Trio) -> None:
    async with three.running():
        await three.hidden.ask(three.scheduler)
        for text in ("first", "second"):
            assert await three.asker.ask(three.hidden, text) == text.upper()
            three.asker.pool.on_peer_address_changed(three.hidden.node_id, "192.0.2.1")
            await trio.testing.wait_all_tasks_blocked(0.01)


async def test_who_gives_up_takes_no_channel_from_the_others(three: Trio) -> None:
    opened: list[PieceChannel] = []

    async def serve(channel: PieceChannel) -> None:
        await channel.receive()

    async def open_one() -> None:
        opened.append(await three.asker.pool.open_channel(three.hidden.node_id))

    three.hidden.pool.register_channel_handler(serve)
    async with three.running():
        await three.hidden.ask(three.asker)
        del three.hidden.addresses[three.asker.node_id]
        with trio.move_on_after(0.1):
            await open_one()
        three.hidden.knows(three.asker)
        with trio.fail_after(4):
            async with trio.open_nursery() as nursery:
                for _ in range(3):
                    nursery.start_soon(open_one)
                await trio.testing.wait_all_tasks_blocked()
        assert len(opened) == 3


async def test_a_node_gets_no_more_channels_if_it_has_the_other_one_dial(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def serve(channel: PieceChannel) -> None:
        await channel.receive()

    monkeypatch.setattr(pool, "MAX_CHANNELS_PER_NODE", 2)
    three = Trio(None, MemoryNetwork())
    three.hidden.pool.register_channel_handler(serve)
    async with three.running():
        await three.hidden.ask(three.asker)
        for _ in range(2):
            await three.asker.pool.open_channel(three.hidden.node_id)
        with pytest.raises(NodeUnreachable):
            await three.asker.pool.open_channel(three.hidden.node_id)


async def test_a_scheduler_that_does_not_answer_is_passed_over_soon(
    autojump_clock: object,
) -> None:
    three = Trio(None, MemoryNetwork())
    silent = make_node(4)
    silent.address = Address("192.0.2.1", 1)
    three.network.silent.add(silent.address)
    async with three.running():
        three.asker.knows(silent)
        three.asker.schedulers = (silent.node_id, three.scheduler.node_id)
        await three.hidden.ask(three.scheduler)
        begun_at = trio.current_time()
        assert await three.asker.ask(three.hidden, "hello") == "HELLO"
        assert trio.current_time() - begun_at < 2.0


async def test_a_firewall_that_answers_nothing_costs_half_a_second(autojump_clock: object) -> None:
    three = Trio(None, MemoryNetwork())
    async with three.running():
        three.network.closed.clear()
        assert three.hidden.address is not None
        three.network.silent.add(three.hidden.address)
        await three.hidden.ask(three.scheduler)
        begun_at = trio.current_time()
        assert await three.asker.ask(three.hidden, "hello") == "HELLO"
        assert trio.current_time() - begun_at < 1.0


async def test_an_address_that_does_not_answer_is_given_up_after_five_seconds(
    autojump_clock: object,
) -> None:
    three = Trio(None, MemoryNetwork())
    gone = Address("192.0.2.1", 1)
    three.network.silent.add(gone)
    async with three.running():
        begun_at = trio.current_time()
        with pytest.raises(NodeUnreachable, match="192.0.2.1:1: timed out"):
            await three.asker.pool.request_address(gone, Ask(text="x"), Answer, LIMIT_S)
        assert trio.current_time() - begun_at < 6.0


async def test_a_node_that_has_moved_is_reached_while_its_last_address_is_still_dialled(
    three: Trio,
) -> None:
    async with three.running(), trio.open_nursery() as nursery:
        gone = Address("192.0.2.1", 1)
        three.network.silent.add(gone)
        three.asker.addresses[three.scheduler.node_id] = gone
        nursery.start_soon(three.asker.ask, three.scheduler)
        await trio.testing.wait_all_tasks_blocked(0.01)
        three.asker.knows(three.scheduler)
        assert await three.asker.ask(three.scheduler, timeout_s=2.0) == "HI"
        nursery.cancel_scope.cancel()


async def test_the_error_is_that_of_the_dial_if_no_scheduler_knows_the_node(three: Trio) -> None:
    async with three.running():
        for _ in range(2):
            with pytest.raises(NodeUnreachable, match="No route to host"):
                await three.asker.ask(three.hidden)
            with pytest.raises(NodeUnreachable, match="No route to host"):
                await three.asker.pool.open_channel(three.hidden.node_id)
        assert not three.asker.refused, "an unroutable node should not be reported as dead"
        # The node becomes reachable once it connects to its scheduler.
        await three.hidden.ask(three.scheduler)
        assert await three.asker.ask(three.hidden, "hello") == "HELLO"


async def test_a_peer_cannot_have_a_node_dial_another_one(three: Trio) -> None:
    async with three.running():
        target, dialler = three.scheduler, three.hidden
        assert target.address is not None
        asked = ReverseDialNotification(
            node=target.node_id, host=target.address.host, port=target.address.port
        )
        peer = Peer(three.asker.node_id, b"", frozenset({"peer"}), 1, target.address)
        with pytest.raises(NotPermitted, match="only a scheduler"):
            await dialler.pool._on_dial_node(peer, asked)
        assert target.metrics.value("link_opened") == 0


async def test_a_node_can_have_others_dial_it_only_so_often(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "TRIGGERED_DIALS_BURST", 5)
    monkeypatch.setattr(pool, "TRIGGERED_DIALS_PER_S", 0.1)
    three = Trio(None, MemoryNetwork())
    async with three.running():
        await three.hidden.ask(three.scheduler)
        question = ReverseDialRequest(node=three.hidden.node_id)
        for allowed in (5, 1, 1):
            passed = 0
            for _ in range(20):
                with suppress(Busy):
                    node = three.scheduler.node_id
                    await three.asker.pool.request(node, question, ReverseDialResponse, 5.0)
                    passed += 1
            assert passed == allowed
            await trio.sleep(10)


async def test_a_node_cannot_be_called_without_end_at_an_address_that_it_names(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The advertised address could belong to a third party."""
    monkeypatch.setattr(pool, "TRIGGERED_DIALS_BURST", 5)
    monkeypatch.setattr(pool, "TRIGGERED_DIALS_PER_S", 0.001)
    three = Trio(None, MemoryNetwork())
    async with three.running():
        three.scheduler.knows(three.hidden)
        for _ in range(100):
            await three.hidden.pool.notify(three.scheduler.node_id, ReverseUploadNotification())
        await three.hidden.ask(three.scheduler)  # Messages are processed in order.
        with trio.fail_after(LIMIT_S):
            while three.network.dials < 5:
                await trio.testing.wait_all_tasks_blocked(0.001)
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert three.network.dials < 20


async def test_a_piece_channel_that_nobody_asked_for_is_closed() -> None:
    one, two = make_node(1), make_node(2)
    async with serving(one, two):
        assert one.address is not None
        with trio.fail_after(LIMIT_S):
            await two.pool._serve_reverse_channel(one.node_id, one.address)
            while not one.metrics.value("link_ended", error="protocol"):
                await trio.testing.wait_all_tasks_blocked(0.001)
