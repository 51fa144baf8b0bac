"""Tests for the choice among the addresses of a node."""

import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from gossipcache.errors import NodeUnreachable
from gossipcache.model.ids import Address
from gossipcache.net.address_ranking import RANKING_TTL_S
from gossipcache.net.interface import PieceChannel
from gossipcache.system.env import ByteStream, Interface
from tests.net.harness import make_env, make_node, run_nodes
from tests.net.memory import MemoryNetwork

LAN, CABLE, FAST, VPN, TUNNEL = "10.0.0.1", "10.0.1.1", "10.0.2.1", "10.0.3.1", "127.0.0.1"
INTERFACES = {
    LAN: Interface("lan", 1000, has_default_route=True),
    CABLE: Interface("cable", 1000),
    FAST: Interface("fast", 25_000),
    VPN: Interface("vpn", 0),
    TUNNEL: Interface("lo"),
}


class MultihomedNetwork(MemoryNetwork):
    """A network in which every host of `INTERFACES` leads to the same machine."""

    def __init__(self) -> None:
        super().__init__()
        self.delays_s: dict[str, float] = {}
        self.errors: dict[str, OSError] = {}
        self.dialled: list[str] = []

    def find_interface(self, host: str) -> Interface:
        return INTERFACES[host]

    async def dial(self, address: Address) -> ByteStream:
        self.dialled.append(address.host)
        await trio.sleep(self.delays_s.get(address.host, 0.0))
        if address.host in self.errors:
            raise self.errors[address.host]
        stream = await super().dial(Address(TUNNEL, address.port))
        stream.remote = address
        return stream


class Pair:
    """A child and a parent with several addresses."""

    def __init__(self, interface: str | None) -> None:
        self.network = MultihomedNetwork()
        self.child = make_node(1, env=make_env(self.network), interface=interface)
        self.parent = make_node(2, env=make_env(self.network))

    async def open_channel(self) -> str:
        """Open and close a piece channel, and return the name of its interface."""
        channel = await self.child.pool.open_channel(self.parent.node_id)
        await channel.aclose()
        return self.child.pool.find_interface_name(self.parent.node_id)


@asynccontextmanager
async def run_pair(*hosts: str, interface: str | None = None) -> AsyncIterator[Pair]:
    async def serve(channel: PieceChannel) -> None:
        await channel.receive()

    pair = Pair(interface)
    pair.parent.pool.register_channel_handler(serve)
    async with run_nodes(pair.child, pair.parent, network=pair.network):
        assert pair.parent.address is not None
        port = pair.parent.address.port
        pair.child.addresses[pair.parent.node_id] = tuple(Address(host, port) for host in hosts)
        yield pair


@pytest.mark.parametrize(
    ("hosts", "interface", "expected"),
    [
        ((LAN, CABLE, FAST), None, "fast"),
        ((LAN, CABLE), None, "cable"),
        ((VPN, LAN), None, "lan"),
        ((TUNNEL, VPN), None, "vpn"),
        ((FAST, LAN), "lan", "lan"),
        ((LAN, FAST), "missing", "fast"),
    ],
)
async def test_channel_takes_best_link(
    autojump_clock: object, hosts: tuple[str, ...], interface: str | None, expected: str
) -> None:
    async with run_pair(*hosts, interface=interface) as pair:
        assert await pair.open_channel() == expected
        assert len(pair.network.dialled) == 1


async def test_rpc_connection_ignores_speed_but_avoids_loopback(autojump_clock: object) -> None:
    async with run_pair(TUNNEL, LAN, FAST) as pair:
        assert pair.child.pool.find_interface_name(pair.parent.node_id) == ""
        await pair.child.echo(pair.parent)
        assert pair.child.pool.find_interface_name(pair.parent.node_id) == "lan"


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["dropped", "unreachable"])
@pytest.mark.parametrize(("better", "worse"), [(FAST, LAN), (LAN, TUNNEL)])
async def test_broken_address_is_tried_once_until_ranking_expires(
    autojump_clock: object, better: str, worse: str, fault: str
) -> None:
    async with run_pair(worse, better) as pair:
        if fault == "dropped":
            pair.network.delays_s[better] = 3600.0
        else:
            pair.network.errors[better] = OSError(errno.EHOSTUNREACH, "No route to host")
        started_at = trio.current_time()
        for _ in range(3):
            assert await pair.open_channel() == INTERFACES[worse].name
        assert trio.current_time() - started_at < 0.5
        assert pair.network.dialled.count(better) == 1

        pair.network.delays_s.clear()
        pair.network.errors.clear()
        await trio.sleep(RANKING_TTL_S)
        assert await pair.open_channel() == INTERFACES[better].name


async def test_tunnel_is_not_dialled_when_other_address_is_slow_to_connect(
    autojump_clock: object,
) -> None:
    async with run_pair(LAN, VPN, TUNNEL) as pair:
        pair.network.delays_s[LAN] = 0.3
        pair.network.errors[VPN] = ConnectionRefusedError()
        assert await pair.open_channel() == "lan"
        assert TUNNEL not in pair.network.dialled


async def test_node_is_not_suspected_when_only_faster_address_refuses(
    autojump_clock: object,
) -> None:
    async with run_pair(LAN, FAST) as pair:
        pair.network.errors[LAN] = OSError(errno.EHOSTUNREACH, "No route to host")
        pair.network.errors[FAST] = ConnectionRefusedError()
        with pytest.raises(NodeUnreachable):
            await pair.open_channel()
        assert not pair.child.refused
        # No address worked, so the outage says nothing about which one is better.
        pair.network.errors.clear()
        assert await pair.open_channel() == "fast"
