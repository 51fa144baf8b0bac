"""The network of a node without a cluster, which reaches only the sockets of its own user.

Such a node's certificate proves nothing, because anyone can issue one. Both ends of a connection
therefore check the other's owner before they send or read a byte. Root is no exception: its node
would have to refuse the other end anyway.
"""

import errno
import os
from collections.abc import Iterable

import trio

from gossipcache.model.ids import Address
from gossipcache.system.env import BoundPort, DatagramSocket, Interface
from gossipcache.system.socket_table import (
    find_server_owner,
    find_socket_owner,
    find_udp_socket_owner,
)
from gossipcache.system.sockets import TrioNetwork, TrioPort
from gossipcache.system.tcp_stream import TcpStream


class OtherUserListens(PermissionError):
    """The address that we have dialled belongs to another user."""


class OwnUserNetwork:
    """A `Network` that refuses every socket that is not known to belong to our user."""

    def __init__(self) -> None:
        self._network = TrioNetwork()

    async def bind(self, address: Address) -> BoundPort:
        return _OwnUserPort(await self._network.bind(address))

    async def dial(self, address: Address) -> TcpStream:
        """Connect to `address`. Raises `OtherUserListens` if another user listens there."""
        stream = await self._network.dial(address)
        try:
            uid = await find_server_owner(stream.remote, stream.local)
            if uid is None:
                raise OSError(errno.ESRCH, "the user who listens there is unknown")
            if uid != os.geteuid():
                raise OtherUserListens(errno.EACCES, f"it belongs to another user, uid {uid}")
        except BaseException:
            await trio.aclose_forcefully(stream)
            raise
        return stream

    async def resolve(self, address: Address) -> list[Address]:
        return await self._network.resolve(address)

    def find_interface(self, host: str) -> Interface:
        return self._network.find_interface(host)


class _OwnUserPort:
    def __init__(self, port: TrioPort) -> None:
        self._port = port
        self.address = port.address
        self.datagrams: DatagramSocket = _OwnUserDatagramSocket(port.datagrams)

    def list_hosts(self, remote_hosts: Iterable[str], current: str) -> list[str]:
        return self._port.list_hosts(remote_hosts, current)

    async def accept(self) -> TcpStream:
        while True:
            stream, is_own = await self._port.accept(), False
            try:
                is_own = await find_socket_owner(stream.remote, stream.local) == os.geteuid()
            finally:
                if not is_own:
                    await trio.aclose_forcefully(stream)
            if is_own:
                return stream

    async def aclose(self) -> None:
        await self._port.aclose()


class _OwnUserDatagramSocket:
    """Drops the datagrams of other users, so that none of their nodes counts as alive.

    Sending needs no check, because a datagram is encrypted for one member and says nothing about
    files.
    """

    def __init__(self, datagrams: DatagramSocket) -> None:
        self._datagrams = datagrams

    def send_to(self, data: bytes, address: Address) -> None:
        self._datagrams.send_to(data, address)

    async def receive(self) -> tuple[bytes, Address]:
        while True:
            data, source = await self._datagrams.receive()
            if await find_udp_socket_owner(source) == os.geteuid():
                return data, source
