"""Find out whether a host could join, before this machine has a node that it could try.

This machine listens where its node would, and sends a random token to whoever connects. The token
tells it apart from another machine with the same private address.
"""

from __future__ import annotations

import os
import socket
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress

import trio

from gossipcache.admin.membership import DEFAULT_PORT, can_bind, choose_listen_host
from gossipcache.client.autostart import read_settings
from gossipcache.errors import NodeUnreachable
from gossipcache.home.directory import Home
from gossipcache.model.ids import MAX_MEMBER_ADDRESSES, Address, parse_address
from gossipcache.ssh import messages
from gossipcache.system.sockets import TrioNetwork, TrioPort

DIAL_TIMEOUT_S = 5.0
_TOKEN_BYTES = 16


@asynccontextmanager
async def listen_like_node(home: Home) -> AsyncIterator[messages.Dial]:
    """Listen for the block, and yield the request that makes a host connect."""
    settings = read_settings(home, {})
    listen = settings["listen"]
    if settings.origin("listen") == "default":
        listen = Address(choose_listen_host([]), DEFAULT_PORT)
    if not can_bind(listen):
        listen = Address(listen.host, 0)
    token = os.urandom(_TOKEN_BYTES)
    async with aclosing(await TrioNetwork().bind(listen)) as port, trio.open_nursery() as nursery:
        hosts = port.list_hosts((), port.address.host)[:MAX_MEMBER_ADDRESSES]
        addresses = [Address(host, port.address.port) for host in hosts]
        if settings["advertise"] is not None:
            addresses = [settings["advertise"]]
        nursery.start_soon(_send_tokens, port, token)
        yield messages.Dial(tuple(map(str, addresses)), token)
        nursery.cancel_scope.cancel()


async def _send_tokens(port: TrioPort, token: bytes) -> None:
    while True:
        async with aclosing(await port.accept()) as stream:
            with suppress(OSError, trio.BrokenResourceError):
                await stream.send_all(token)


def can_reach_sender(request: messages.Dial) -> bool:
    """On the host, return whether one of the addresses leads to the sender."""
    for address in map(parse_address, request.addresses):
        with suppress(OSError):
            peer = socket.create_connection((address.host, address.port), DIAL_TIMEOUT_S)
            with peer, peer.makefile("rb") as reader:
                if reader.read(_TOKEN_BYTES) == request.token:
                    return True
    return False


def make_isolation_error(host: str, address: str) -> NodeUnreachable:
    """Return the error for a host that cannot connect to our `address`."""
    port = parse_address(address).port
    return NodeUnreachable(
        f"{host} cannot reach this machine on port {port}",
        f"open port {port} for TCP and UDP in the firewalls of both,"
        " and run the same command again",
    )
