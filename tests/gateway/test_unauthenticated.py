"""Tests that unauthenticated clients cannot lock out authenticated ones."""

import http.client
import socket
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

from gossipcache.errors import GossipcacheError, Unauthenticated
from gossipcache.home.directory import Home
from gossipcache.httpd.connection import MAX_UNAUTHENTICATED_CONNECTIONS
from gossipcache.httpd.exchange import AUTH_FAILURE_DELAY_S, Exchange, status_for_error
from gossipcache.httpd.server import HttpServer
from gossipcache.testing import cluster
from tests.e2e.cluster import wait_until
from tests.gateway.conftest import LIMIT_S, READ_TOKEN, GatewayClient, write_token_file
from tests.gateway.test_auth import bearer

LIMIT = 3
VALID = b"GET /private HTTP/1.1\r\nHost: x\r\nAuthorization: right\r\n\r\n"
WRONG = VALID.replace(b"right", b"wrong")
SLOW_BODY = b"POST /public HTTP/1.1\r\nHost: x\r\nContent-Length: 60000\r\n\r\na"
ATTACKS = {
    "silence": b"",
    "slow head": b"GET / HTT",
    "slow body": SLOW_BODY,
    "slow reading": b"GET /public/large HTTP/1.1\r\nHost: x\r\n\r\n",
    "idle keep-alive": b"GET /public HTTP/1.1\r\nHost: x\r\n\r\n",
    "wrong token": WRONG,
    "behind a proxy": VALID + SLOW_BODY,
}


class Connector:
    """A helper that opens connections and waits for the server to handle each one."""

    def __init__(self, port: int, streams: AsyncExitStack) -> None:
        self._port = port
        self._streams = streams

    async def connect(self, data: bytes, source: str = "127.0.0.1") -> trio.SocketStream:
        stream = await trio.open_tcp_stream("127.0.0.1", self._port, local_address=source)
        await self._streams.enter_async_context(stream)
        await stream.send_all(data)
        await trio.testing.wait_all_tasks_blocked(0.01)
        return stream


@asynccontextmanager
async def run_server(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Connector]:
    """Serve `/public` to everybody and `/private` to the token "right", with small limits."""
    monkeypatch.setattr("gossipcache.httpd.connection.MAX_UNAUTHENTICATED_CONNECTIONS", LIMIT)
    monkeypatch.setattr("gossipcache.httpd.exchange.AUTH_FAILURE_DELAY_S", 2 * LIMIT_S)
    large = bytes(16 * 2**20)

    async def handle(exchange: Exchange) -> None:
        def verify() -> None:
            if exchange.request.headers.get("authorization") != "right":
                raise Unauthenticated("wrong token")

        if exchange.request.path[0] == "private":
            await exchange.authenticate(verify)
        await exchange.read_body()
        await exchange.respond(200, large if "large" in exchange.request.path else b"", [])

    async def fail(exchange: Exchange, error: GossipcacheError) -> None:
        if not exchange.response_started:
            await exchange.respond(status_for_error(error), b"", [])

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    server = HttpServer(handle, fail, max_connections=LIMIT)
    async with AsyncExitStack() as streams, trio.open_nursery() as nursery:
        await nursery.start(partial(server.serve, listener, is_unix_socket=False))
        with trio.fail_after(LIMIT_S):
            yield Connector(listener.socket.getsockname()[1], streams)
        await streams.aclose()
        nursery.cancel_scope.cancel()


async def receive_status(stream: trio.SocketStream) -> bytes:
    return bytes(await stream.receive_some())[9:12]


@pytest.mark.parametrize("attack", ATTACKS.values(), ids=ATTACKS)
async def test_server_serves_valid_token_when_same_address_attacks(
    monkeypatch: pytest.MonkeyPatch, attack: bytes
) -> None:
    async with run_server(monkeypatch) as server:
        established = await server.connect(VALID)
        assert await receive_status(established) == b"200"
        for _ in range(2 * LIMIT):
            await server.connect(attack)
        assert await receive_status(await server.connect(VALID)) == b"200"
        await established.send_all(VALID)
        assert await receive_status(established) == b"200"


async def test_server_drops_oldest_connection_of_busiest_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with run_server(monkeypatch) as server:
        slow = await server.connect(VALID[:10], source="127.0.0.2")
        crowd = [await server.connect(b"") for _ in range(2 * LIMIT)]
        for dropped in crowd[: LIMIT + 1]:
            assert await dropped.receive_some() == b""
        await slow.send_all(VALID[10:])
        assert await receive_status(slow) == b"200"


async def test_server_reports_busy_when_authenticated_requests_take_all_slots(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("gossipcache.httpd.connection.CONNECTION_SLOT_TIMEOUT_S", 0.0)
    monkeypatch.setattr("gossipcache.httpd.connection.STALLED_CLIENT_GRACE_S", LIMIT_S)
    async with run_server(monkeypatch) as server:
        for _ in range(LIMIT):
            await server.connect(VALID[:-2] + b"Content-Length: 1\r\n\r\n")
        assert await receive_status(await server.connect(VALID)) == b"503"


@pytest.mark.slow
def test_listeners_stay_available_when_unauthenticated_connections_stall(tmp_path: Path) -> None:
    write_token_file(tmp_path / "tokens")
    settings = dict.fromkeys(("gateway.listen", "metrics"), "127.0.0.1:0")
    with cluster(1, settings | {"gateway.tokens": str(tmp_path / "tokens")}) as (node,):
        for listener, stalled, path, token in (
            ("gateway", "POST /ui/save", "/cache/", READ_TOKEN),
            ("metrics", "GET /health", "/metrics", ""),
        ):
            gateway = GatewayClient(node, listener)
            host, _, port = gateway.address.rpartition(":")
            head = f"{stalled} HTTP/1.1\r\nHost: {gateway.address}\r\nContent-Length: 9999\r\n\r\n"
            with ExitStack() as stack:
                kept = http.client.HTTPConnection(gateway.address, timeout=LIMIT_S)
                stack.enter_context(closing(kept))
                kept.request("GET", path, headers=bearer(token))
                kept.getresponse().read()
                for _ in range(MAX_UNAUTHENTICATED_CONNECTIONS + 10):
                    connection = socket.create_connection((host, int(port)), LIMIT_S)
                    stack.enter_context(connection).sendall(head.encode())
                assert gateway("GET", path, headers=bearer(token)).status == 200
                if token:
                    kept.request("GET", path, headers=bearer(token))
                    with kept.getresponse() as response:
                        assert response.status == 200


@pytest.mark.slow
def test_failed_authentication_is_delayed_and_logged_without_token(
    token_gateway: GatewayClient,
) -> None:
    guess = "a-guess-at-the-token"
    signed_url = f"/s3/bucket/key?AWSAccessKeyId=any&Signature={guess}&Expires=1"
    for method, path, body, headers in (
        ("GET", "/cache/", None, bearer(guess)),
        ("GET", signed_url, None, {}),
        ("POST", "/ui/save", f"token={guess}".encode(), {}),
    ):
        started_at = time.monotonic()
        assert token_gateway(method, path, body, headers).status in (401, 403)
        assert time.monotonic() - started_at >= AUTH_FAILURE_DELAY_S
    log = Home(token_gateway.node.home).log_path
    wait_until(lambda: "authentication failed client=127.0.0.1" in log.read_text(), "it is logged")
    assert guess not in log.read_text()
