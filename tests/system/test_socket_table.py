"""Tests for finding the owner of a socket, with sock_diag and with the listings in /proc/net."""

import errno
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from gossipcache.model.ids import Address
from gossipcache.system import socket_table
from gossipcache.system.socket_table import (
    find_server_owner,
    find_socket_owner,
    find_udp_socket_owner,
)

OTHER_UID = 12345
OWNER = OTHER_UID if os.geteuid() == 0 else os.geteuid()
"""Not root, because that is also the uid that the kernel shows for a socket without an owner."""


def get_family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def remove_sock_diag(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_query: object) -> None:
        raise OSError(errno.EPROTONOSUPPORT, "no sock_diag")

    monkeypatch.setattr(socket_table, "_ask_sock_diag", fail)


@pytest.fixture(params=["sock_diag", "listings"], autouse=True)
def source(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Leave only one of the two sources."""
    if request.param == "listings":
        remove_sock_diag(monkeypatch)
    elif Path("/proc/net/netlink").exists():
        monkeypatch.setattr(socket_table, "TABLE_DIRECTORY", tmp_path)
    else:
        pytest.skip("the kernel has no netlink")


@contextmanager
def connect(server_host: str, client_host: str) -> Iterator[tuple[socket.socket, Address, Address]]:
    """Yield a client's socket, and then its address and the server's, as the server sees them."""
    with (
        socket.socket(get_family(server_host)) as listener,
        socket.socket(get_family(client_host)) as client,
    ):
        listener.bind((server_host, 0))
        listener.listen()
        client.connect((client_host, listener.getsockname()[1]))
        server, peer = listener.accept()
        with server:
            yield client, Address(*peer[:2]), Address(*server.getsockname()[:2])


@pytest.mark.parametrize(
    ("server_host", "client_host"),
    [
        ("127.0.0.1", "127.0.0.1"),
        ("127.0.0.2", "127.0.0.2"),
        ("127.0.0.1", "::ffff:127.0.0.1"),
        ("::ffff:127.0.0.1", "127.0.0.1"),
        ("::1", "::1"),
    ],
)
async def test_find_socket_owner_matches_both_endpoints(server_host: str, client_host: str) -> None:
    with connect(server_host, client_host) as (client, local, remote):
        os.fchown(client.fileno(), OWNER, -1)
        assert await find_socket_owner(local, remote) == OWNER
        assert await find_socket_owner(Address("127.0.0.3", local.port), remote) is None
        assert await find_socket_owner(local, Address("127.0.0.3", remote.port)) is None
        assert await find_socket_owner(local, Address(remote.host, 1)) is None


async def test_find_socket_owner_finds_nobody_when_client_has_closed_socket() -> None:
    with connect("127.0.0.1", "127.0.0.1") as (client, local, remote):
        client.close()
        assert await find_socket_owner(local, remote) is None


async def test_find_socket_owner_finds_nobody_when_only_listener_has_address() -> None:
    with connect("127.0.0.1", "127.0.0.1") as (_, _, listener):
        assert await find_socket_owner(listener, Address("127.0.0.1", 1)) is None


async def test_find_socket_owner_finds_nobody_when_table_is_unreadable(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    remove_sock_diag(monkeypatch)
    monkeypatch.setattr(socket_table, "TABLE_DIRECTORY", tmp_path)
    with connect("127.0.0.1", "127.0.0.1") as (_, local, remote):
        assert await find_socket_owner(local, remote) is None


async def test_find_socket_owner_finds_nobody_when_socket_closes_while_row_is_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    torn_rows = iter([socket_table._Row(state=1, uid=0, inode=1)])
    monkeypatch.setattr(socket_table, "_ask_sock_diag", lambda _: next(torn_rows, None))
    assert await find_socket_owner(Address("127.0.0.1", 1), Address("127.0.0.1", 2)) is None


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
async def test_find_server_owner_finds_listener_and_then_acceptor(host: str) -> None:
    with socket.socket(get_family(host)) as listener, socket.socket(get_family(host)) as client:
        os.fchown(listener.fileno(), OWNER, -1)
        listener.bind((host, 0))
        listener.listen()
        client.connect(listener.getsockname())
        ends = Address(*client.getpeername()[:2]), Address(*client.getsockname()[:2])
        assert await find_server_owner(*ends) == OWNER
        with listener.accept()[0] as accepted:
            os.fchown(accepted.fileno(), os.geteuid(), -1)
            assert await find_server_owner(*ends) == os.geteuid()
        listener.close()
        assert await find_server_owner(*ends) is None


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
async def test_find_udp_socket_owner_finds_only_open_socket(host: str) -> None:
    with socket.socket(get_family(host), socket.SOCK_DGRAM) as bound:
        os.fchown(bound.fileno(), OWNER, -1)
        bound.bind((host, 0))
        address = Address(host, bound.getsockname()[1])
        assert await find_udp_socket_owner(address) == OWNER
    assert await find_udp_socket_owner(address) is None
