"""Tests for fetching missing models from the upstream Hub, once per cluster."""

from __future__ import annotations

import hashlib
import json
import os
import ssl
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx2
import pytest
import trio

from gossipcache.errors import GossipcacheError, NodeUnreachable, NotPermitted
from gossipcache.gateway.huggingface import upstream as origin_module
from gossipcache.gateway.huggingface.commits import RepoFile, Repository
from gossipcache.gateway.huggingface.upstream import (
    MAX_DOWNLOAD_ATTEMPTS,
    UpstreamHub,
    reject_unsafe_redirect,
)
from gossipcache.httpd.exchange import Exchange
from gossipcache.httpd.server import HttpServer
from gossipcache.testing import cluster
from tests.gateway.conftest import GatewayClient
from tests.gateway.huggingface.test_api import commit, commit_id, git_id, regular_file
from tests.gateway.test_tls import create_certificate

COMMIT = "c0" * 20
FILES = {
    "config.json": b"{}",
    "empty": b"",
    **{f"weights/{number}.bin": os.urandom(2**20 + number) for number in range(4)},
}
FAILOVER_TIMEOUT_S = 15.0
CLIENT_TIMEOUT_S = 10.0


class CountingHub(ThreadingHTTPServer):
    """A fake Hub on loopback that serves `me/model` and counts requests by path."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.requests: Counter[str] = Counter()
        self.file_requested = threading.Event()
        """Set when a file is requested."""
        self.stall_next_file = False
        """Whether to stall halfway through the next file, leaving the connection open."""
        self.disconnect_after_bytes: int | None = None
        """Number of bytes after which each file response is cut off."""
        self.replacement_body: bytes | None = None
        """Body to send in place of every file."""
        self.is_silent = False
        """Whether to leave requests without a response."""
        self.redirect_to = ""
        """Server to redirect the next file request to."""
        threading.Thread(target=self.serve_forever, daemon=True).start()

    @property
    def address(self) -> str:
        return f"http://127.0.0.1:{self.server_address[1]}"


class _Handler(BaseHTTPRequestHandler):
    server: CountingHub

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        self.server.requests[path] += 1
        if self.server.is_silent:
            time.sleep(60)
        if path.startswith("/api/models/me/model/revision/"):
            about = {"id": "me/model", "sha": COMMIT, "pipeline_tag": "x"}
            self._send(json.dumps(about | {"downloads": self.server.requests[path]}).encode())
        elif path == f"/api/models/me/model/tree/{COMMIT}":
            self._send(json.dumps([entry(path, data) for path, data in FILES.items()]).encode())
        elif path.startswith(f"/me/model/resolve/{COMMIT}/"):
            self._send_file(FILES[path.split("/", 5)[5]])
        else:
            self.send_response(404)
            self.send_header("x-error-code", "RepoNotFound")
            self.send_header("content-length", "0")
            self.end_headers()

    def _send_file(self, data: bytes) -> None:
        self.server.file_requested.set()
        if self.server.redirect_to:
            self.send_response(302)
            self.send_header("location", self.server.redirect_to + self.path)
            self.send_header("content-length", "0")
            self.end_headers()
            self.server.redirect_to = ""
            return
        start = int(self.headers.get("range", "bytes=0-")[len("bytes=") : -1])
        if not self.server.stall_next_file:
            status, said = 206 if start else 200, self.server.replacement_body
            self._send(
                data[start:] if said is None else said, status, self.server.disconnect_after_bytes
            )
            return
        self.server.stall_next_file = False
        self.send_response(200)
        self.send_header("content-length", str(len(data)))
        self.end_headers()
        self.wfile.write(data[: len(data) // 2])
        time.sleep(60)

    def _send(self, data: bytes, status: int = 200, sent_bytes: int | None = None) -> None:
        self.send_response(status)
        self.send_header("content-length", str(len(data)))
        self.end_headers()
        self.wfile.write(data[:sent_bytes])

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        """Suppress the request log."""


def entry(path: str, data: bytes) -> dict[str, object]:
    """Return the Hub's tree entry for a file, with Git LFS metadata if it is large."""
    told = {"type": "file", "path": path, "size": len(data), "oid": git_id(data)}
    if len(data) > 2**20:
        told["lfs"] = {"oid": hashlib.sha256(data).hexdigest(), "size": len(data)}
    return told


@pytest.fixture
def hub() -> Iterator[CountingHub]:
    with CountingHub() as hub:
        yield hub
        hub.shutdown()


def settings(hub: CountingHub) -> dict[str, object]:
    return {"gateway.listen": "127.0.0.1:0", "gateway.hub_origin": hub.address}


def download(gateway: GatewayClient) -> dict[str, bytes]:
    """Download all of the model's files concurrently, as clients do."""
    about = json.loads(get(gateway, "/api/models/me/model/revision/main"))
    assert (about["sha"], about["pipeline_tag"]) == (COMMIT, "x")
    names = [file["rfilename"] for file in about["siblings"]]
    with ThreadPoolExecutor(4) as pool:
        files = pool.map(lambda name: get(gateway, f"/me/model/resolve/{COMMIT}/{name}"), names)
        return dict(zip(names, files, strict=True))


def get(gateway: GatewayClient, path: str) -> bytes:
    """Return the response body, retrying on 503 and 504 as clients do."""
    for _ in range(5):
        answer = gateway("GET", path)
        if answer.status == 200:
            return answer.body
        assert answer.status in (503, 504), answer
        time.sleep(1)
    raise AssertionError(answer)


def test_origin_sends_each_file_once_per_cluster(hub: CountingHub) -> None:
    with cluster(nodes=3, settings=settings(hub)) as nodes:
        gateways = [GatewayClient(node) for node in nodes]
        with ThreadPoolExecutor(3) as pool:
            for files in pool.map(download, gateways):
                assert files == FILES
        assert set(hub.requests.values()) == {1}, hub.requests
        assert gateways[0]("GET", "/api/models/me/other").headers["x-error-code"] == "RepoNotFound"
        hub.shutdown()
        hub.server_close()
        nodes[0].kill()
        assert download(gateways[1]) == FILES
        assert gateways[1]("GET", "/api/models/me/new").status == 503

        own = commit_id(commit(gateways[1], "models/me/model", regular_file("config.json", b"own")))
        assert gateways[2]("GET", "/me/model/resolve/main/config.json").body == b"own"
        assert gateways[2]("GET", f"/me/model/resolve/{own}/empty").body == b""


def test_download_fails_over_when_fetching_node_dies(hub: CountingHub) -> None:
    path = f"/me/model/resolve/{COMMIT}/weights/0.bin"
    with cluster(nodes=3, settings=settings(hub)) as nodes, ThreadPoolExecutor(2) as pool:
        gateways = [GatewayClient(node) for node in nodes]
        hub.stall_next_file = True
        lost = pool.submit(gateways[0], "GET", path)
        assert hub.file_requested.wait(30)
        got = pool.submit(get, gateways[1], path)
        time.sleep(1)
        assert hub.requests[path] == 1
        nodes[0].kill()
        began_at = time.monotonic()
        assert got.result() == FILES["weights/0.bin"]
        assert time.monotonic() - began_at < FAILOVER_TIMEOUT_S
        assert hub.requests[path] == 2
        assert lost.exception() is not None


def test_download_fails_over_when_fetching_node_restarts(hub: CountingHub) -> None:
    path = f"/me/model/resolve/{COMMIT}/weights/0.bin"
    with cluster(nodes=3, settings=settings(hub)) as nodes, ThreadPoolExecutor(2) as pool:
        gateways = [GatewayClient(node) for node in nodes]
        hub.stall_next_file = True
        pool.submit(gateways[0], "GET", path)
        assert hub.file_requested.wait(30)
        nodes[0].kill()
        nodes[0].start()
        assert get(gateways[1], path) == FILES["weights/0.bin"]


def test_refs_of_uncached_model_come_from_origin(hub: CountingHub) -> None:
    with cluster(nodes=1, settings=settings(hub)) as (node,):
        refs = json.loads(get(GatewayClient(node), "/api/models/me/model/refs"))
        assert [each["name"] for each in refs["branches"]] == ["main"]


async def test_origin_reports_whether_it_has_repository(hub: CountingHub) -> None:
    origin = UpstreamHub(hub.address)
    async with trio.open_nursery() as nursery:
        await nursery.start(origin.run)
        assert await origin.has_repository(Repository("models", "me/model"))
        assert not await origin.has_repository(Repository("models", "me/other"))
        nursery.cancel_scope.cancel()


def test_origin_receives_nothing_when_request_is_cross_site(hub: CountingHub) -> None:
    navigation = {"Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": "document"}
    path = "/me/model/resolve/main/config.json"
    with cluster(nodes=1, settings=settings(hub)) as (node,):
        gateway = GatewayClient(node)
        for headers in (
            navigation | {"Sec-Fetch-Site": "cross-site"},
            navigation | {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-User": "?1"},
            navigation | {"Sec-Fetch-Site": "same-site", "Sec-Fetch-Dest": "iframe"},
            navigation | {"Sec-Fetch-Site": "none", "Sec-Purpose": "prefetch"},
            {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors"},
            {"Origin": "null"},
            {"Host": "rebound.example"},
        ):
            assert gateway("GET", path, headers=headers).status == 403, headers
        assert not hub.requests
        assert gateway("GET", path, headers=navigation | {"Sec-Fetch-Site": "none"}).status == 200


async def download_from_origin(hub: CountingHub, path: str, size: int) -> bytes:
    """Download a file of the listed `size` directly from the origin, without a cluster."""
    origin, data = UpstreamHub(hub.address), b""
    async with trio.open_nursery() as nursery:
        await nursery.start(origin.run)
        file = RepoFile(size, digest="", source=COMMIT)
        with suppress(NodeUnreachable):
            async for part in origin.stream_file(Repository("models", "me/model"), path, file):
                data += part
        nursery.cancel_scope.cancel()
    return data


async def test_download_retries_while_each_attempt_makes_progress(
    hub: CountingHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(origin_module, "INITIAL_BACKOFF_S", 0.0)
    monkeypatch.setattr(origin_module, "CHUNK_BYTES", 1000)
    hub.disconnect_after_bytes = 2**20 // 10
    whole = FILES["weights/0.bin"]
    assert await download_from_origin(hub, "weights/0.bin", len(whole)) == whole


@pytest.mark.parametrize("said", [b"", b"<html>Log in first</html>"])
async def test_download_stops_retrying_when_origin_sends_short_body(
    hub: CountingHub, monkeypatch: pytest.MonkeyPatch, said: bytes
) -> None:
    monkeypatch.setattr(origin_module, "INITIAL_BACKOFF_S", 0.0)
    hub.replacement_body = said
    with trio.fail_after(10):
        assert (
            await download_from_origin(hub, "weights/0.bin", 2**20) == MAX_DOWNLOAD_ATTEMPTS * said
        )
    assert hub.requests[f"/me/model/resolve/{COMMIT}/weights/0.bin"] == MAX_DOWNLOAD_ATTEMPTS


@pytest.mark.parametrize(("version", "status"), [("1.1", b"100"), ("1.0", b"200")])
async def test_interim_response_is_sent_only_to_http_1_1_clients(
    version: str, status: bytes
) -> None:
    """An HTTP/1.0 proxy would treat the 100 status as the final response."""

    async def answer(exchange: Exchange) -> None:
        await exchange.send_interim_response()
        await exchange.respond(200, b"", [])

    async def fail(_exchange: Exchange, error: GossipcacheError) -> None:
        raise error

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    server = HttpServer(answer, fail)
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(server.serve, listener, is_unix_socket=False))
        async with await trio.open_tcp_stream(*listener.socket.getsockname()) as client:
            await client.send_all(f"GET / HTTP/{version}\r\nHost: x\r\n\r\n".encode())
            assert (await client.receive_some()).split()[1] == status
        nursery.cancel_scope.cancel()


def test_origin_ca_can_be_set_with_ssl_cert_file(
    hub: CountingHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cert, key = create_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert, key)
    hub.socket = context.wrap_socket(hub.socket, server_side=True)
    secure = settings(hub) | {"gateway.hub_origin": hub.address.replace("http", "https")}
    with cluster(nodes=1, settings=secure) as (node,):
        answer = GatewayClient(node)("GET", "/api/models/me/model")
        assert answer.status == 503
        assert "certificate verification failed: " in answer.headers["x-error-message"]
    monkeypatch.setenv("SSL_CERT_FILE", str(cert))
    with cluster(nodes=1, settings=secure) as (node,):
        assert download(GatewayClient(node)) == FILES


def test_redirect_to_other_local_server_is_refused(hub: CountingHub) -> None:
    path = f"/me/model/resolve/{COMMIT}/config.json"
    with cluster(nodes=1, settings=settings(hub)) as (node,):
        gateway = GatewayClient(node)
        hub.redirect_to = hub.address.replace("127.0.0.1", "localhost")
        answer = gateway("GET", path)
        assert answer.status == 403
        assert "to http://localhost" in answer.headers["x-error-message"]
        assert hub.requests[path] == 1
        hub.redirect_to = hub.address
        assert gateway("GET", path).body == FILES["config.json"]


@pytest.mark.parametrize(
    ("origin", "target", "is_allowed"),
    [
        ("https://1.1.1.1", "https://8.8.8.8/file", True),
        ("https://1.1.1.1", "https://1.1.1.1:444/file", True),
        ("https://1.1.1.1", "http://1.1.1.1/file", False),
        ("https://1.1.1.1", "http://8.8.8.8/file", False),
        ("https://1.1.1.1", "https://10.0.0.1/file", False),
        ("https://1.1.1.1", "https://169.254.169.254/file", False),
        ("https://1.1.1.1", "https://localhost/file", False),
        ("https://1.1.1.1", "https://[::ffff:127.0.0.1]/file", False),
        ("https://10.0.0.1", "https://10.0.0.2/file", True),
        ("http://10.0.0.1", "http://10.0.0.1:9000/file", True),
        ("http://10.0.0.1", "http://10.0.0.2/file", False),
    ],
)
async def test_public_origin_cannot_redirect_to_private_address(
    origin: str, target: str, is_allowed: bool
) -> None:
    request = httpx2.Request("GET", target)
    if is_allowed:
        await reject_unsafe_redirect(httpx2.URL(origin), request)
    else:
        with pytest.raises(NotPermitted, match="only public HTTPS"):
            await reject_unsafe_redirect(httpx2.URL(origin), request)
