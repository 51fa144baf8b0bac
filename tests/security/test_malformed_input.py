"""Tests that garbage on any listening port cannot crash, bloat or block a node."""

import socket
from contextlib import ExitStack, suppress

import cbor2
import pytest

from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.home.directory import short_socket_path
from gossipcache.protocol.signing import Identity
from tests.e2e.cluster import LIMIT_S, wait_until
from tests.net.test_hostile import HOSTILE_INPUTS, TLS_HELLO, UPGRADE
from tests.security.attacker import (
    connect_tcp,
    count_open_files,
    key_of,
    make_cipher,
    random_datagrams,
    read_until_closed,
    send_datagrams,
    send_ignoring_errors,
)
from tests.security.conftest import Target

POST = b"POST /v1/entries HTTP/1.1\r\nHost: x\r\n"
HTTP = {
    "garbage": b"\x00\xff" * 50_000,
    "an endless line": b"GET /" + b"a" * 500_000,
    "an endless head": b"GET / HTTP/1.1\r\n" + b"x-a: b\r\n" * 50_000,
    "a huge length": POST + b"Content-Length: 9999999999999999\r\n\r\n{",
    "two lengths": POST + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n{",
    "a bad chunk": POST + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n",
    "deep JSON": POST + b"Content-Length: 60000\r\n\r\n" + b"[" * 60_000,
    "an old version": b"GET / HTTP/0.9\r\n\r\n",
    "a TLS hello": b"\x16\x03\x01\x02\x00" + bytes(512),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "what", [what for what in HOSTILE_INPUTS if UPGRADE not in HOSTILE_INPUTS[what]]
)
def test_node_port_survives_hostile_input(target: Target, what: str) -> None:
    for _ in range(5):
        with connect_tcp(target.victim.address) as connection:
            send_ignoring_errors(connection, HOSTILE_INPUTS[what])
            read_until_closed(connection)


@pytest.mark.slow
@pytest.mark.parametrize("what", HTTP)
def test_control_api_survives_malformed_http(target: Target, what: str) -> None:
    for _ in range(3):
        with ExitStack() as stack:
            local = stack.enter_context(socket.socket(socket.AF_UNIX))
            local.settimeout(LIMIT_S)
            local.connect(stack.enter_context(short_socket_path(target.victim.home.control_path)))
            remote = stack.enter_context(connect_tcp(target.metrics_address))
            for connection in (local, remote):
                send_ignoring_errors(connection, HTTP[what])
                with suppress(OSError):  # The node may already have closed the connection.
                    connection.shutdown(socket.SHUT_WR)
                assert not read_until_closed(connection).startswith(b"HTTP/1.1 2")


@pytest.mark.slow
def test_slow_and_idle_connections_do_not_block_service(target: Target) -> None:
    before = count_open_files(target.victim)
    beginnings = (b"", TLS_HELLO[:1], TLS_HELLO[:-1])
    with ExitStack() as stack:
        for number in range(300):
            connection = stack.enter_context(connect_tcp(target.victim.address))
            send_ignoring_errors(connection, beginnings[number % len(beginnings)])
        for _ in range(50):
            connection = stack.enter_context(connect_tcp(target.metrics_address))
            send_ignoring_errors(connection, b"GET /metrics HTTP/1.1\r\n")
        target.assert_serving()
        wait_until(lambda: count_open_files(target.victim) < before + 150, "they make way")
    wait_until(lambda: count_open_files(target.victim) < before + 20, "they are forgotten")


OUTSIDER = Identity(b"x" * 32)


def datagram(**fields: object) -> bytes:
    known = {"t": "g", "c": LOOPBACK_CLUSTER.cluster_id, "s": OUTSIDER.node_id}
    return cbor2.dumps(known | fields, canonical=True)


UNEXPECTED_VALUES = (
    None, True, 1.5, float("nan"), cbor2.undefined, 2**64 - 1, -(2**64), {1: 2}, "x" * 16
)  # fmt: skip
DATAGRAMS = {
    "noise": random_datagrams(1, 2000, 1400),
    "empty": [b""] * 500,
    "too long": [b"\x00" * 60_000] * 200,
    "deep": [b"\x81" * 1300 + b"\x00"] * 500,
    "duplicate keys": [b"\xa2\x61t\x61g\x61t\x61g"] * 500,
    "tags": [datagram(a=cbor2.CBORTag(2, b"\xff" * 1000))] * 200,
    "odd values": [datagram(s=value) for value in UNEXPECTED_VALUES],
    "cut off": [datagram(r=[[b"p" * 100, b"k" * 32, b"s" * 64]])[:length] for length in range(250)],
    "another cluster": [datagram(c=b"another!")] * 500,
    "a void signature": [datagram(r=[[b"p" * 100, b"k" * 32, b"s" * 64]])] * 200,
}


@pytest.mark.slow
@pytest.mark.parametrize("what", DATAGRAMS)
@pytest.mark.parametrize("is_sealed", [True, False])
def test_udp_port_survives_malformed_datagrams(target: Target, what: str, is_sealed: bool) -> None:
    datagrams = DATAGRAMS[what]
    if is_sealed:
        sealing, receiver = make_cipher(OUTSIDER), key_of(target.victim)
        datagrams = [sealing.encrypt_datagram(data, receiver) for data in datagrams]
    send_datagrams(target.victim, *datagrams)


@pytest.mark.slow
def test_dropped_datagrams_are_counted(target: Target) -> None:
    counted = (
        "gossip_dropped_undecryptable",
        "gossip_dropped_malformed",
        "gossip_dropped_other_cluster",
    )
    before = {name: target.victim.metric(name) for name in counted}
    sealing, receiver = make_cipher(OUTSIDER), key_of(target.victim)
    send_datagrams(
        target.victim,
        datagram(),
        sealing.encrypt_datagram(b"\xff", receiver),
        sealing.encrypt_datagram(datagram(c=b"another!"), receiver),
    )
    grown = {name: target.victim.metric(name) - before[name] for name in counted}
    assert grown == dict.fromkeys(counted, 1)
