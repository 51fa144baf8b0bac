"""Tests that a gateway without tokens serves only the users of its node."""

import http.client
import json
import os
import socket
import struct
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
import trio

from gossipcache.errors import GossipcacheError, NotPermitted
from gossipcache.gateway.auth import AccessPolicy
from gossipcache.httpd import connection
from gossipcache.httpd.exchange import Exchange
from gossipcache.httpd.server import HttpServer
from gossipcache.model.ids import Address
from gossipcache.protocol.index import compute_sha256_cid
from gossipcache.testing import cluster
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
PROXY_HEADERS = ["Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Proto", "X-Real-IP"]

requires_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")


@pytest.fixture(scope="module")
def gateway() -> Iterator[GatewayClient]:
    """Yield a gateway that every local user may read."""
    with cluster(1, {"gateway.listen": "127.0.0.1:0", "gateway.world_readable": True}) as (node,):
        client = GatewayClient(node)
        assert client("PUT", "/cache/shared/file", b"genuine").status == 201
        yield client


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


@pytest.mark.parametrize("header", PROXY_HEADERS)
def test_read_is_refused_when_it_comes_through_proxy(gateways: Gateways, header: str) -> None:
    assert gateways[0]("GET", "/cache/").status != 403
    assert gateways[0]("GET", "/cache/", headers={header: "127.0.0.1"}).status == 403


def test_read_is_refused_when_client_is_unknown(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def find_nobody(_local: Address, _remote: Address) -> None:
        return None

    async def check(exchange: Exchange) -> bool:
        policy = AccessPolicy(None, Address("127.0.0.1", 0), shared_socket=tmp_path)
        with pytest.raises(NotPermitted):
            await policy.check_may_read(exchange)
        return True

    monkeypatch.setattr(connection, "find_socket_owner", find_nobody)
    with socket.socket() as client:
        assert trio.run(ask_server_about, client, check)


@pytest.mark.parametrize("header", PROXY_HEADERS)
def test_write_is_refused_when_it_comes_through_proxy(gateway: GatewayClient, header: str) -> None:
    headers = {header: "127.0.0.1"}
    assert gateway("PUT", "/cache/shared/file", b"forged", headers).status == 403
    assert gateway("GET", "/cache/shared/file", headers=headers).body == b"genuine"


async def ask_server_about(
    client: socket.socket,
    question: Callable[[Exchange], Awaitable[bool]] = Exchange.is_from_own_user_or_root,
) -> bool:
    """Send a request, and return the server's answer to `question`."""
    sender, receiver = trio.open_memory_channel[bool](1)

    async def answer(exchange: Exchange) -> None:
        sender.send_nowait(await question(exchange))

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
    async def reset_and_find_root(_local: Address, _remote: Address) -> int:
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
