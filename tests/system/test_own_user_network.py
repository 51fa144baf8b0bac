"""Tests that the network of a node without a cluster refuses the sockets of other users."""

import os
import socket
from contextlib import aclosing

import pytest
import trio

from gossipcache.model.ids import Address
from gossipcache.system.own_user_network import OtherUserListens, OwnUserNetwork

OTHER_UID = 12345
LOOPBACK = Address("127.0.0.1", 0)

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")


def open_socket(uid: int, kind: socket.SocketKind = socket.SOCK_STREAM) -> socket.socket:
    opened = socket.socket(type=kind)
    os.fchown(opened.fileno(), uid, -1)
    opened.bind((LOOPBACK.host, 0))
    opened.settimeout(10)
    return opened


async def test_accept_closes_connection_of_other_user() -> None:
    async with aclosing(await OwnUserNetwork().bind(LOOPBACK)) as port:
        with open_socket(OTHER_UID) as other, open_socket(os.geteuid()) as own:
            for client in (other, own):
                client.connect((port.address.host, port.address.port))
            async with aclosing(await port.accept()) as stream:
                assert stream.remote.port == own.getsockname()[1]
            assert other.recv(1) == b""


async def test_dial_sends_nothing_when_other_user_listens() -> None:
    with open_socket(OTHER_UID) as listener:
        listener.listen()
        with pytest.raises(OtherUserListens):
            await OwnUserNetwork().dial(Address(*listener.getsockname()))
        with listener.accept()[0] as accepted:
            assert accepted.recv(1) == b""


async def test_dial_succeeds_when_own_listener_has_not_accepted_yet() -> None:
    with open_socket(os.geteuid()) as listener:
        listener.listen()
        address = Address(*listener.getsockname())
        async with aclosing(await OwnUserNetwork().dial(address)) as stream:
            assert stream.remote == address


async def test_receive_drops_datagram_of_other_user() -> None:
    async with aclosing(await OwnUserNetwork().bind(LOOPBACK)) as port:
        with (
            open_socket(OTHER_UID, socket.SOCK_DGRAM) as other,
            open_socket(os.geteuid(), socket.SOCK_DGRAM) as own,
            trio.fail_after(10),
        ):
            for sender, data in ((other, b"other"), (own, b"own")):
                sender.sendto(data, (port.address.host, port.address.port))
            assert await port.datagrams.receive() == (b"own", Address(*own.getsockname()))
