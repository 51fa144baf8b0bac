"""Tests that a gateway without tokens accepts writes only from the node's user and from root."""

from __future__ import annotations

import http.client
import json
import os
import socket
import struct
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import pytest
import trio

from gossipcache.errors import GossipcacheError
from gossipcache.httpd import connection, socket_table
from gossipcache.httpd.exchange import Exchange
from gossipcache.httpd.server import HttpServer
from gossipcache.httpd.socket_table import find_socket_owner
from gossipcache.model.ids import Address
from gossipcache.protocol.index import compute_sha256_cid
from tests.gateway.conftest import LIMIT_S, WRITE_TOKEN, GatewayClient
from tests.gateway.test_auth import bearer

Gateways = tuple[GatewayClient, GatewayClient]
NODE_UID, OTHER_UID = 1234, 12345
WRITES = [
    ("PUT", "/cache/shared/file"),
    ("DELETE", "/cache/shared/file"),
    ("PUT", "/s3/shared/file"),
    ("POST", "/s3/shared/file?uploads"),
    ("PUT", "/shared/file?AWSAccessKeyId=any&Signature=any&Expires=1"),
    ("POST", "/v2/app/blobs/uploads/"),
    ("PUT", "/v2/app/manifests/v1"),
    ("POST", "/ui/api/entries?name=shared/file&replace=true"),
    ("DELETE", "/ui/api/entries/shared%2Ffile"),
]

requires_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")


@pytest.fixture(scope="module")
def gateway(gateways: Gateways) -> GatewayClient:
    assert gateways[0]("PUT", "/cache/shared/file", b"genuine").status == 201
    return gateways[0]


def request_as_other_user(
    gateway: GatewayClient,
    method: str,
    path: str,
    body: bytes | None = None,
    headers: Mapping[str, str] | None = None,
) -> tuple[int, bytes]:
    with closing(http.client.HTTPConnection(gateway.address, timeout=LIMIT_S)) as client:
        client.connect()
        os.fchown(client.sock.fileno(), OTHER_UID, -1)
        client.request(method, path, body, dict(headers or {}))
        response = client.getresponse()
        return response.status, response.read()


@requires_root
@pytest.mark.parametrize(("method", "path"), WRITES)
def test_write_is_refused_when_client_is_other_user(
    gateway: GatewayClient, method: str, path: str
) -> None:
    assert request_as_other_user(gateway, method, path, b"{}")[0] == 403
    assert request_as_other_user(gateway, "GET", "/cache/shared/file") == (200, b"genuine")


@requires_root
def test_console_is_read_only_when_client_is_other_user(gateway: GatewayClient) -> None:
    _, body = request_as_other_user(gateway, "GET", "/ui/api/permission")
    assert json.loads(body) == {"permission": "read"}
    assert json.loads(gateway("GET", "/ui/api/permission").body) == {"permission": "write"}
    saved = request_as_other_user(gateway, "POST", "/ui/save", b"name=shared/file")
    assert saved == (200, b"genuine")


@requires_root
def test_write_succeeds_when_other_user_behind_proxy_has_token(
    token_gateway: GatewayClient,
) -> None:
    headers = bearer(WRITE_TOKEN) | {"X-Forwarded-For": "192.0.2.1"}
    assert request_as_other_user(token_gateway, "PUT", "/cache/file", b"", headers)[0] == 201


@pytest.mark.parametrize(
    "header", ["Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Proto", "X-Real-IP"]
)
def test_write_is_refused_when_it_comes_through_proxy(gateway: GatewayClient, header: str) -> None:
    headers = {header: "127.0.0.1"}
    assert gateway("PUT", "/cache/shared/file", b"forged", headers).status == 403
    assert gateway("GET", "/cache/shared/file", headers=headers).body == b"genuine"


@contextmanager
def connect(server_host: str, client_host: str) -> Iterator[tuple[socket.socket, Address, Address]]:
    """Yield a client's socket, and then its address and the server's, as the server sees them."""

    def get_family(host: str) -> socket.AddressFamily:
        return socket.AF_INET6 if ":" in host else socket.AF_INET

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
def test_find_socket_owner_matches_both_endpoints(server_host: str, client_host: str) -> None:
    with connect(server_host, client_host) as (_, local, remote):
        assert find_socket_owner(local, remote) == os.geteuid()
        assert find_socket_owner(Address("127.0.0.3", local.port), remote) is None
        assert find_socket_owner(local, Address("127.0.0.3", remote.port)) is None
        assert find_socket_owner(local, Address(remote.host, 1)) is None


def test_find_socket_owner_finds_nobody_when_client_has_closed_socket() -> None:
    with connect("127.0.0.1", "127.0.0.1") as (client, local, remote):
        client.close()
        assert find_socket_owner(local, remote) is None


def test_find_socket_owner_finds_nobody_when_table_is_unreadable(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(socket_table, "TABLE_DIRECTORY", tmp_path)
    with connect("127.0.0.1", "127.0.0.1") as (_, local, remote):
        assert find_socket_owner(local, remote) is None


def test_find_socket_owner_finds_nobody_when_socket_closes_while_row_is_printed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    torn_rows = iter([socket_table._Row(uid=0, inode=1)])
    monkeypatch.setattr(socket_table, "_search_table", lambda *_: next(torn_rows, None))
    assert find_socket_owner(Address("127.0.0.1", 1), Address("127.0.0.1", 2)) is None


async def ask_server_about(client: socket.socket) -> bool:
    """Send a request, and return whether the server takes the client for its own user or root."""
    sender, receiver = trio.open_memory_channel[bool](1)

    async def answer(exchange: Exchange) -> None:
        sender.send_nowait(await exchange.is_from_own_user_or_root())

    async def fail(_exchange: Exchange, error: GossipcacheError) -> None:
        raise error

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(HttpServer(answer, fail).serve, listener, is_unix_socket=False))
        client.connect(listener.socket.getsockname())
        client.sendall(b"PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nx")
        is_accepted = await receiver.receive()
        nursery.cancel_scope.cancel()
    return is_accepted


@requires_root
@pytest.mark.parametrize(("uid", "is_accepted"), [(NODE_UID, True), (0, True), (OTHER_UID, False)])
async def test_server_accepts_own_user_and_root_when_it_is_not_root(
    monkeypatch: pytest.MonkeyPatch, uid: int, is_accepted: bool
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: NODE_UID)
    with socket.socket() as client:
        os.fchown(client.fileno(), uid, -1)
        assert await ask_server_about(client) == is_accepted


async def test_server_refuses_client_when_root_reuses_its_port(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def reset_and_find_root(_local: Address, _remote: Address) -> int:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()
        return 0

    monkeypatch.setattr(connection, "find_socket_owner", reset_and_find_root)
    with socket.socket() as client:
        assert not await ask_server_about(client)


@requires_root
def test_head_leaves_blob_unchanged_when_client_is_other_user(gateway: GatewayClient) -> None:
    digest = compute_sha256_cid(b"cached")
    assert gateway("PUT", f"/cache/cas/{digest.partition(':')[2]}", b"cached").status == 201
    history = f"/ui/api/entries/{digest}/history"
    before = json.loads(gateway("GET", history).body)["versions"]
    assert request_as_other_user(gateway, "HEAD", f"/v2/app/blobs/{digest}")[0] == 200
    assert json.loads(gateway("GET", history).body)["versions"] == before
