"""Tests for gateway authentication and authorization."""

import http.client
import socket
from base64 import b64encode
from pathlib import Path

import pytest

from gossipcache.errors import GossipcacheError, NotPermitted
from gossipcache.gateway.auth import AccessPolicy
from gossipcache.httpd.exchange import HttpRequest
from gossipcache.model.ids import Address
from gossipcache.testing import cluster
from tests.gateway.conftest import (
    LIMIT_S,
    READ_TOKEN,
    WRITE_TOKEN,
    GatewayClient,
    write_token_file,
)
from tests.gateway.huggingface.test_api import import_model


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


def basic_auth(token: str) -> dict[str, str]:
    return {"Authorization": "Basic " + b64encode(f"any:{token}".encode()).decode()}


def test_token_permissions_are_enforced(token_gateway: GatewayClient) -> None:
    refused = token_gateway("PUT", "/cache/x", b"data")
    assert refused.status == 401
    assert refused.headers["www-authenticate"].startswith("Basic")
    assert token_gateway("PUT", "/cache/x", b"data", bearer("wrong")).status == 401
    assert token_gateway("PUT", "/cache/x", b"data", {"Authorization": "Basic ?"}).status == 401
    assert token_gateway("PUT", "/cache/x", b"data", bearer(READ_TOKEN)).status == 403
    assert token_gateway("PUT", "/cache/x", b"data", bearer(WRITE_TOKEN)).status == 201
    assert token_gateway("PUT", "/cache/x", b"data", basic_auth(WRITE_TOKEN)).status == 201
    assert token_gateway("GET", "/cache/x").status == 401
    assert token_gateway("GET", "/cache/x", headers=basic_auth(READ_TOKEN)).body == b"data"
    assert token_gateway("DELETE", "/cache/x", headers=bearer(READ_TOKEN)).status == 403
    proxied = bearer(READ_TOKEN) | {"Host": "cache.example.com"}
    assert token_gateway("GET", "/cache/x", headers=proxied).status == 200
    page = {"Origin": "http://evil.example"}
    assert token_gateway("GET", "/cache/x", headers=proxied | page).status == 403


@pytest.mark.slow
def test_tokenless_gateway_refuses_foreign_host_and_origin(
    gateways: tuple[GatewayClient, GatewayClient],
) -> None:
    one, _ = gateways
    assert one("GET", "/cache/", headers={"Host": "evil.example"}).status == 403
    assert one("PUT", "/cache/x", b"", {"Origin": "http://evil.example"}).status == 403
    port = one.address.rpartition(":")[2]
    here = {"Host": f"localhost:{port}"}
    assert one("GET", "/cache/", headers=here).status == 200
    assert (
        one("GET", "/cache/", headers=here | {"Origin": f"http://localhost:{port}"}).status == 200
    )


@pytest.mark.slow
def test_every_listener_refuses_cross_site_requests() -> None:
    settings = dict.fromkeys(("gateway.listen", "metrics"), "127.0.0.1:0")
    frame = {"Sec-Fetch-Mode": "navigate", "Sec-Fetch-Dest": "iframe"}
    attacks = [
        {"Host": "rebound.example"},
        {"Origin": "http://evil.example"},
        {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors"},
        {"Sec-Fetch-Site": "cross-site"} | frame,
    ]
    paths = {
        "gateway": ["/cache/", "/s3/", "/v2/", "/ui/", "/api/models/me/model"],
        "metrics": ["/metrics"],
    }
    with cluster(nodes=1, settings=settings) as (node,):
        import_model(node, "me/model", {"config.json": b"{}"})
        for listener, listener_paths in paths.items():
            door = GatewayClient(node, listener)
            for path in listener_paths:
                assert door("GET", path).status == 200
                for headers in attacks:
                    assert door("GET", path, headers=headers).status == 403, (path, headers)
                url = f"http://{door.address}{path}"
                assert door("GET", url).status == 200
                assert door("GET", url, headers={"Origin": "http://evil.example"}).status == 403
                rebound = f"http://rebound.example{path}"
                assert door("GET", rebound, headers={"Host": door.address}).status == 403


@pytest.mark.parametrize(("port", "scheme"), [(80, "http"), (443, "https")])
def test_site_check_accepts_omitted_default_port(port: int, scheme: str) -> None:
    access = AccessPolicy(None, Address("::1", port))

    def come(host: str) -> None:
        headers = {"host": host, "origin": f"{scheme}://{host}"}
        access.reject_cross_site_request(HttpRequest("GET", (), (), headers, None, scheme=scheme))

    for host in ("localhost", f"localhost:{port}", "[::1]"):
        come(host)
    for host in ("localhost.evil.example", "evil.example", f"evil.example:{port}"):
        with pytest.raises(NotPermitted, match="Host"):
            come(host)


@pytest.mark.parametrize("name", ["localhost", "127.0.0.1", "[::1]"])
def test_site_check_accepts_forwarded_port_only_from_its_own_pages(name: str) -> None:
    access = AccessPolicy(None, Address("127.0.0.1", 7811))

    def come_from(port: int) -> None:
        headers = {"host": f"{name}:8000", "origin": f"http://{name}:{port}"}
        access.reject_cross_site_request(HttpRequest("GET", (), (), headers, None))

    come_from(8000)
    with pytest.raises(NotPermitted):
        come_from(8001)


def test_unauthorized_upload_is_refused_before_body(token_gateway: GatewayClient) -> None:
    connection = http.client.HTTPConnection(token_gateway.address, timeout=LIMIT_S)
    connection.putrequest("PUT", "/cache/x")
    connection.putheader("Content-Length", str(2**30))
    connection.putheader("Expect", "100-continue")
    connection.endheaders()
    assert connection.getresponse().status == 401
    connection.close()


def test_node_refuses_to_start_when_token_file_is_missing(tmp_path: Path) -> None:
    settings = {"gateway.listen": "127.0.0.1:0", "gateway.tokens": str(tmp_path / "none")}
    with pytest.raises(GossipcacheError, match=str(tmp_path / "none")), cluster(1, settings):
        pass


@pytest.mark.parametrize("mode", [0o644, 0o602])
def test_node_refuses_to_start_when_token_file_is_open_to_all(tmp_path: Path, mode: int) -> None:
    tokens = tmp_path / "tokens"
    write_token_file(tokens)
    tokens.chmod(mode)
    settings = {"gateway.listen": "127.0.0.1:0", "gateway.tokens": str(tokens)}
    with pytest.raises(GossipcacheError, match=f"mode {mode:o}"), cluster(1, settings):
        pass


@pytest.mark.parametrize("size", [0, 1, 2**20 + 1, 5 * 2**20])
@pytest.mark.parametrize("waits", [False, True])
def test_pipelined_request_is_parsed_after_body(
    token_gateway: GatewayClient, size: int, waits: bool
) -> None:
    """Two requests are pipelined, and a third then reuses the connection."""
    host, _, port = token_gateway.address.rpartition(":")
    secret = f"Authorization: Bearer {WRITE_TOKEN}"
    put = f"PUT /cache/behind HTTP/1.1\r\nHost: x\r\n{secret}\r\nContent-Length: {size}\r\n"
    get = f"GET /cache/behind HTTP/1.1\r\nHost: x\r\n{secret}\r\n\r\n".encode()
    with socket.create_connection((host, int(port)), LIMIT_S) as connection:
        answers = connection.makefile("rb")

        def answer() -> tuple[bytes, bytes]:
            status, length = answers.readline().split()[1], 0
            while line := answers.readline().strip():
                if line.lower().startswith(b"content-length:"):
                    length = int(line.split()[1])
            return status, answers.read(length)

        if waits:
            connection.sendall(f"{put}Expect: 100-continue\r\n\r\n".encode())
            assert answer() == (b"100", b"")
            connection.sendall(b"x" * size + get)
        else:
            connection.sendall(f"{put}\r\n".encode() + b"x" * size + get)
        assert answer() == (b"201", b"")
        assert answer() == (b"200", b"x" * size)
        connection.sendall(get)
        assert answer() == (b"200", b"x" * size)


def test_client_can_continue_after_upload_is_rejected_midway(token_gateway: GatewayClient) -> None:
    """The response tells the client to open a new connection for its next request."""
    connection = http.client.HTTPConnection(token_gateway.address, timeout=LIMIT_S)
    chunks = bearer(WRITE_TOKEN) | {"x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER"}
    connection.request("PUT", "/s3/bucket/wrong", b"no length" * 2**20, chunks)
    refused = connection.getresponse()
    assert (refused.status, b"invalid chunk header" in refused.read()) == (400, True)
    connection.request("GET", "/s3/", headers=bearer(READ_TOKEN))
    assert connection.getresponse().status == 200
    connection.close()
