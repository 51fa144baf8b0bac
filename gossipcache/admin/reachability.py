"""Find out whether a machine can be reached, before it has a node that another could try.

The machine listens where its node would, and sends a random token to whoever connects. The token
tells it apart from another machine with the same private address.
"""

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing, asynccontextmanager, suppress

import trio

from gossipcache.admin.membership import DEFAULT_PORT, choose_listen_host
from gossipcache.errors import NodeUnreachable
from gossipcache.home.config_file import read_settings
from gossipcache.home.directory import Home
from gossipcache.model.ids import MAX_MEMBER_ADDRESSES, Address, parse_address
from gossipcache.ssh.messages.add import Dial
from gossipcache.system.sockets import TrioNetwork, TrioPort

DIAL_TIMEOUT_S = 5.0
_TOKEN_BYTES = 16


@asynccontextmanager
async def listen_like_node(home: Home, seeds: Sequence[str] = ()) -> AsyncIterator[Dial]:
    """Listen for the block, and yield the request that makes another machine connect.

    Args:
        seeds: The addresses that the node would join. They decide on which ones it listens.
    """
    peers = list(map(parse_address, seeds))
    settings = read_settings(home, {})
    listen = settings["listen"]
    if settings.origin("listen") == "default":
        listen = Address(choose_listen_host(peers), DEFAULT_PORT)
    try:
        port = await TrioNetwork().bind(listen)
    except OSError:  # A node would move to a free port too.
        port = await TrioNetwork().bind(Address(listen.host, 0))
    token = os.urandom(_TOKEN_BYTES)
    async with aclosing(port), trio.open_nursery() as nursery:
        peer_hosts = [peer.host for peer in peers]
        hosts = port.list_hosts(peer_hosts, port.address.host)[:MAX_MEMBER_ADDRESSES]
        addresses = [Address(host, port.address.port) for host in hosts]
        if settings["advertise"] is not None:
            addresses = [settings["advertise"]]
        nursery.start_soon(_send_tokens, port, token)
        yield Dial(tuple(map(str, addresses)), token)
        nursery.cancel_scope.cancel()


async def _send_tokens(port: TrioPort, token: bytes) -> None:
    while True:
        async with aclosing(await port.accept()) as stream:
            with suppress(OSError, trio.BrokenResourceError):
                await stream.send_all(token)


async def can_reach(request: Dial) -> bool:
    """Return whether one of the addresses leads to the machine that has sent `request`."""
    reached = trio.Event()

    async def dial(address: Address) -> None:
        with suppress(OSError, UnicodeError, trio.BrokenResourceError):
            if await _read_token(address) == request.token:
                reached.set()

    addresses = list(map(parse_address, request.addresses[:MAX_MEMBER_ADDRESSES]))
    async with trio.open_nursery() as nursery:
        for address in addresses:
            nursery.start_soon(dial, address)
        with trio.move_on_after(DIAL_TIMEOUT_S):
            await reached.wait()
        nursery.cancel_scope.cancel()
    return reached.is_set()


async def _read_token(address: Address) -> bytes:
    token = b""
    async with await trio.open_tcp_stream(address.host, address.port) as stream:
        while len(token) < _TOKEN_BYTES and (data := await stream.receive_some(_TOKEN_BYTES)):
            token += data
    return token


def make_isolation_error(caller: str, listener: str, address: str) -> NodeUnreachable:
    """Return the error for a machine that cannot connect to the `address` of another."""
    port = parse_address(address).port
    return NodeUnreachable(
        f"{caller} cannot reach {listener} on port {port}",
        f"open port {port} for TCP and UDP in the firewalls of both,"
        " and run the same command again",
    )
