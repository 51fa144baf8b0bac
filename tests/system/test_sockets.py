"""Tests specific to real sockets. Behaviour shared with the simulator is in tests/contract."""

import ctypes
import errno
import fcntl
import os
import socket
import struct
from contextlib import aclosing
from typing import Any
from unittest.mock import mock_open

import pytest
import trio

from gossipcache.model.ids import Address
from gossipcache.system import sockets
from gossipcache.system.env import Interface
from gossipcache.system.sockets import (
    TrioNetwork,
    TrioPort,
)
from tests.fakes.forked import forked_child


async def test_dial_tries_next_address_when_first_hangs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def two_hosts(_host: str, port: int, **_options: int) -> list[tuple[object, ...]]:
        hosts = ("127.0.0.2", "127.0.0.1")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, port)) for host in hosts]

    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    monkeypatch.setattr(sockets, "CONNECT_FALLBACK_DELAY_S", 0.01)
    silent = "127.0.0.2", port.address.port
    # With a full backlog, the kernel drops SYNs, so connecting to this address hangs.
    with socket.create_server(silent, backlog=0), socket.create_connection(silent):
        monkeypatch.setattr(socket, "getaddrinfo", two_hosts)
        with trio.fail_after(5):
            stream = await TrioNetwork().dial(Address("a name", port.address.port))
    assert stream.remote == port.address
    await stream.aclose()
    await port.aclose()


async def test_failed_dial_does_not_leak_socket() -> None:
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    await port.aclose()
    before = len(os.listdir("/proc/self/fd"))
    failures = []
    for _ in range(3):
        try:
            await TrioNetwork().dial(port.address)
        except ConnectionRefusedError as error:
            failures.append(error)  # Keep the traceback, so that GC cannot close a leaked socket.
    assert len(failures) == 3
    assert len(os.listdir("/proc/self/fd")) <= before


async def test_accept_skips_connection_reset_in_backlog() -> None:
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    with socket.create_connection(("127.0.0.1", port.address.port)) as gone:
        gone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", True, 0))
    sender = await TrioNetwork().dial(port.address)
    receiver = await port.accept()
    assert receiver.remote == sender.local
    for end in (sender, receiver, port):
        await end.aclose()


async def test_accept_retries_when_out_of_descriptors(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    refusals, accept = [errno.EMFILE, errno.ENFILE, errno.ECONNABORTED], socket.socket._accept  # type: ignore[attr-defined]

    def refuse_first(listener: socket.socket) -> object:
        if refusals:
            raise OSError(refusals.pop(), "refused")
        return accept(listener)

    # Trio binds `socket.accept` when it is imported, so replace the system call below that.
    monkeypatch.setattr(socket.socket, "_accept", refuse_first)
    sender = await TrioNetwork().dial(port.address)
    started_at = trio.current_time()
    receiver = await port.accept()
    assert not refusals
    assert trio.current_time() - started_at >= 0.2, "accept should back off between retries"
    refusals.append(errno.EINVAL)
    with pytest.raises(OSError) as caught:
        await port.accept()
    assert caught.value.errno == errno.EINVAL
    for end in (sender, receiver, port):
        await end.aclose()


async def test_forked_child_does_not_keep_sockets_open() -> None:
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    sender = await TrioNetwork().dial(port.address)
    receiver = await port.accept()
    with forked_child():
        await sender.aclose()
        await receiver.aclose()
        await port.aclose()
        with trio.fail_after(10):
            again = await _bind_when_free(port.address)
        await again.aclose()


async def _bind_when_free(address: Address) -> TrioPort:
    while True:
        try:
            return await TrioNetwork().bind(address)
        except OSError:  # The child may not have closed its copy yet.
            await trio.sleep(0.001)


def fake_network(
    monkeypatch: pytest.MonkeyPatch, interfaces: dict[str, str], routes: dict[str, str]
) -> None:
    """Make the kernel report other interfaces and routes.

    `interfaces` maps a name to its address, and `routes` maps a remote host or "default" to the
    source address.
    """

    class RoutedSocket(socket.socket):
        source: str | None = None

        def connect(self, address: Any) -> None:
            self.source = routes.get(address[0], routes.get("default"))
            if self.source is None:
                raise OSError(errno.ENETUNREACH, os.strerror(errno.ENETUNREACH))

        def getsockname(self) -> Any:
            return super().getsockname() if self.source is None else (self.source, 0)

    def read_address(_socket: object, _request: int, name: bytes) -> bytes:
        return bytes(20) + socket.inet_aton(interfaces[name.rstrip(b"\0").decode()])

    monkeypatch.setattr(socket, "socket", RoutedSocket)
    monkeypatch.setattr(socket, "if_nameindex", lambda: list(enumerate(interfaces)))
    monkeypatch.setattr(fcntl, "ioctl", read_address)


@pytest.mark.parametrize(
    ("any_host", "external_ip", "advertised"),
    [
        ("0.0.0.0", "192.0.2.7", "192.0.2.7"),
        ("0.0.0.0", None, "127.0.0.1"),
        ("::", None, "::1"),
        ("127.0.0.1", "192.0.2.7", "127.0.0.1"),
    ],
)
def test_advertised_address_replaces_wildcard_host(
    monkeypatch: pytest.MonkeyPatch, any_host: str, external_ip: str | None, advertised: str
) -> None:
    fake_network(monkeypatch, {}, routes={"default": external_ip} if external_ip else {})
    monkeypatch.setattr("builtins.open", mock_open(read_data=""))  # The table of IPv6 addresses.
    family = socket.AF_INET6 if ":" in any_host else socket.AF_INET
    assert sockets.advertised_address(Address(any_host, 7), family) == Address(advertised, 7)


def test_advertised_address_uses_default_route(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket.socket, "connect", lambda _socket, _address: None)
    monkeypatch.setattr(socket.socket, "getsockname", lambda _socket: ("192.0.2.7", 1))
    assert sockets.advertised_address(Address("0.0.0.0", 7), socket.AF_INET) == Address(
        "192.0.2.7", 7
    )


@pytest.mark.parametrize(("family", "separator"), [(socket.AF_INET, "."), (socket.AF_INET6, ":")])
def test_route_lookup_uses_family_of_bound_address(
    monkeypatch: pytest.MonkeyPatch, family: int, separator: str
) -> None:
    targets: list[str] = []
    monkeypatch.setattr(socket.socket, "connect", lambda _, address: targets.append(address[0]))
    sockets.advertised_address(Address("::" if separator == ":" else "0.0.0.0", 7), family)
    assert separator in targets[0]


def test_advertised_address_uses_interface_without_default_route(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fake_network(monkeypatch, {"lo": "127.0.0.1", "eth0": "192.0.2.7"}, routes={})
    assert sockets.advertised_address(Address("0.0.0.0", 7), socket.AF_INET) == Address(
        "192.0.2.7", 7
    )


@pytest.mark.parametrize(
    ("remote_hosts", "current", "expected"),
    [
        ([], "127.0.0.1", ["10.0.2.15", "10.8.0.2", "192.0.2.7", "172.17.0.1"]),
        ([], "10.8.0.2", ["10.8.0.2", "10.0.2.15", "192.0.2.7", "172.17.0.1"]),
        ([], "172.17.0.1", ["10.0.2.15", "10.8.0.2", "192.0.2.7", "172.17.0.1"]),
        (["192.0.2.9"], "10.8.0.2", ["192.0.2.7", "10.8.0.2", "10.0.2.15", "172.17.0.1"]),
    ],
)
async def test_list_hosts_ranks_routed_host_first_and_container_bridge_last(
    monkeypatch: pytest.MonkeyPatch, remote_hosts: list[str], current: str, expected: list[str]
) -> None:
    interfaces = {"lo": "127.0.0.1", "docker0": "172.17.0.1", "tun0": "10.8.0.2"}
    interfaces |= {"eth0": "10.0.2.15", "br0": "192.0.2.7"}
    routes = {"default": "10.0.2.15", "192.0.2.9": "192.0.2.7"}
    async with aclosing(await TrioNetwork().bind(Address("0.0.0.0", 0))) as port:
        fake_network(monkeypatch, interfaces, routes)
        assert port.list_hosts(remote_hosts, current) == expected


@pytest.mark.parametrize(
    ("name", "link_type", "reported_mbit", "expected_mbit"),
    [
        ("eth1", 1, 100_000, 100_000),
        ("ib0", 32, 56_000, 56_000),
        ("ens3", 1, 0xFFFFFFFF, 1),
        ("wlan0", 1, None, 1),
        ("docker0", 1, 10_000, 0),
        ("tun0", 0xFFFE, 10_000, 0),
    ],
)
def test_find_interface_reports_nominal_speed_of_hardware_only(
    monkeypatch: pytest.MonkeyPatch,
    name: str,
    link_type: int,
    reported_mbit: int | None,
    expected_mbit: int,
) -> None:
    routes = {"default": "10.0.2.15", "10.0.3.9": "10.0.3.1"}
    fake_network(monkeypatch, {"eth0": "10.0.2.15", name: "10.0.3.1"}, routes)
    read_address = fcntl.ioctl

    def ioctl(probe: socket.socket, request: int, ifreq: bytes) -> bytes:
        if request == sockets._SIOCGIFADDR:
            return read_address(probe, request, ifreq)
        if request == sockets._SIOCGIFHWADDR:
            return struct.pack("16xH", link_type)
        if reported_mbit is None:
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
        (pointer,) = struct.unpack_from("16xP", ifreq)
        high, low = divmod(reported_mbit, 2**16)
        ctypes.memmove(pointer, struct.pack("12xH14xH", low, high), 30)
        return ifreq

    monkeypatch.setattr(fcntl, "ioctl", ioctl)
    assert TrioNetwork().find_interface("10.0.3.9") == Interface(name, expected_mbit)
    assert TrioNetwork().find_interface("10.9.9.9").has_default_route


@pytest.mark.parametrize(("host", "name"), [("127.0.0.1", "lo"), ("::1", "lo"), ("localhost", "")])
def test_find_interface_names_loopback_and_resolves_no_host_name(host: str, name: str) -> None:
    assert TrioNetwork().find_interface(host) == Interface(name)


async def test_list_hosts_keeps_current_host_when_network_is_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with aclosing(await TrioNetwork().bind(Address("0.0.0.0", 0))) as port:
        fake_network(monkeypatch, interfaces={}, routes={})
        assert port.list_hosts([], "192.0.2.7") == ["192.0.2.7"]


def refuse_binds(monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    """Make the next `count` ports appear to be in use."""
    real_bind, refusals = socket.socket.bind, [errno.EADDRINUSE] * count

    def bind(sock: socket.socket, address: tuple[str, int]) -> None:
        if refusals:
            raise OSError(refusals.pop(), os.strerror(errno.EADDRINUSE))
        real_bind(sock, address)

    monkeypatch.setattr(socket.socket, "bind", bind)


async def test_bind_retries_when_ephemeral_port_is_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    refuse_binds(monkeypatch, 3)
    port = await TrioNetwork().bind(Address("127.0.0.1", 0))
    await port.aclose()


@pytest.mark.parametrize(("number", "refusals"), [(0, 1000), (7000, 1)])
async def test_bind_fails_when_chosen_port_or_every_port_is_in_use(
    monkeypatch: pytest.MonkeyPatch, number: int, refusals: int
) -> None:
    refuse_binds(monkeypatch, refusals)
    with pytest.raises(OSError) as caught:
        await TrioNetwork().bind(Address("127.0.0.1", number))
    assert caught.value.errno == errno.EADDRINUSE
