"""Tests for attacks on the gateway by anonymous clients, web pages and token holders."""

import hmac
import json
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from time import gmtime, strftime
from urllib.parse import quote, urlencode
from xml.etree import ElementTree

import pytest
import trio
import trio.testing

from gossipcache.errors import GossipcacheError
from gossipcache.gateway.paths import PathInfo
from gossipcache.gateway.s3.documents import format_timestamp
from gossipcache.gateway.s3.reads import build_object_headers
from gossipcache.gateway.s3.sigv4 import parse_sigv4
from gossipcache.httpd.exchange import Exchange, HttpRequest
from gossipcache.httpd.server import HttpServer
from gossipcache.testing import cluster
from tests.fakes.manifests import make_signed_manifest
from tests.gateway.conftest import LIMIT_S, READ_TOKEN, WRITE_TOKEN, GatewayClient
from tests.gateway.oci.test_api import digest_of
from tests.gateway.test_auth import bearer

Gateways = tuple[GatewayClient, GatewayClient]
MIB = 2**20


class RawConnection:
    """A raw connection to a gateway, for sending malformed requests."""

    def __init__(self, gateway: GatewayClient) -> None:
        host, _, port = gateway.address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), LIMIT_S)
        self._host = f"Host: {gateway.address}\r\n\r\n".encode()
        self._responses = self.socket.makefile("rb")

    def __enter__(self) -> RawConnection:
        return self

    def __exit__(self, *_error: object) -> None:
        self._responses.close()
        self.socket.close()

    def send(self, head: bytes, body: bytes = b"") -> None:
        """Send a request, appending the Host header to `head`."""
        self.socket.sendall(head + self._host + body)

    def status(self) -> int:
        """Read the next response, which must have no body, and return its status."""
        status = int(self._responses.readline().split()[1])
        while self._responses.readline().strip():
            pass
        return status

    def is_closed(self) -> bool:
        """Return whether the gateway closes the connection without sending anything more."""
        return self._responses.read() == b""


# Privilege escalation


@pytest.mark.slow
def test_frontend_root_does_not_alias_task_of_same_name(gateways: Gateways) -> None:
    one, _ = gateways
    one.node.import_bytes(b"precious", "cache")
    assert one("DELETE", "/cache").status == 405
    assert one("PUT", "/cache", b"").status == 405
    assert one.node.read("cache") == b"precious"


@pytest.mark.slow
def test_presigned_put_cannot_copy_other_object(token_gateway: GatewayClient) -> None:
    token_gateway("PUT", "/s3/private/object", b"secret", bearer(WRITE_TOKEN))
    time = strftime("%Y%m%dT%H%M%SZ", gmtime())
    query = {
        "X-Amz-Algorithm": "AWS4-HMAC-SHA256",
        "X-Amz-Credential": f"any/{time[:8]}/any/s3/aws4_request",
        "X-Amz-Date": time,
        "X-Amz-Expires": "600",
        "X-Amz-SignedHeaders": "host",
    }
    target, host = f"/s3/public/upload?{urlencode(query)}", {"host": token_gateway.address}
    claim = parse_sigv4(HttpRequest("PUT", (), tuple(query.items()), host, None, target))
    assert claim is not None
    signature = hmac.digest(
        claim.derive_key(WRITE_TOKEN), claim.string_to_sign.encode(), "sha256"
    ).hex()
    link = f"{target}&X-Amz-Signature={signature}"
    assert token_gateway("PUT", link, b"data").status == 200
    assert token_gateway("PUT", f"http://{token_gateway.address}{link}", b"data").status == 200
    assert token_gateway("PUT", f"http://other.example{link}", b"evil", host).status == 403
    assert (
        token_gateway("PUT", link, headers={"x-amz-copy-source": "/private/object"}).status == 400
    )
    assert token_gateway("GET", "/s3/public/upload", headers=bearer(READ_TOKEN)).body == b"data"


# Browser-based attacks


@pytest.mark.slow
@pytest.mark.parametrize("site", ["cross-site", "same-site"])
def test_cross_site_subresource_request_is_refused(gateways: Gateways, site: str) -> None:
    """Browsers send no Origin header when a page loads a script or an image."""
    one, _ = gateways
    one("PUT", "/cache/settings.js", b"secret = 1", {"Content-Type": "text/javascript"})
    script = {"Sec-Fetch-Site": site, "Sec-Fetch-Mode": "no-cors"}
    assert one("GET", "/cache/settings.js", headers=script).status == 403
    link = {"Sec-Fetch-Site": site, "Sec-Fetch-Mode": "navigate"}
    assert one("GET", "/cache/settings.js", headers=link).status == 200


@pytest.mark.slow
def test_stored_html_is_served_with_sandbox_csp(gateways: Gateways) -> None:
    one, _ = gateways
    page = b"<script>fetch('/cache/x', {method: 'DELETE'})</script>"
    one("PUT", "/cache/page", page, {"Content-Type": "text/html"})
    one("PUT", "/s3/bucket/page", page)
    manifest = json.dumps({"mediaType": "text/html", "annotations": {"x": page.decode()}}).encode()
    assert one("PUT", "/v2/page/manifests/latest", manifest).status == 201
    for path in (
        "/cache/page",
        "/s3/bucket/page?response-content-type=text/html",
        "/v2/page/manifests/latest",
    ):
        got = one("GET", path)
        assert (got.status, got.headers["content-type"]) == (200, "text/html")
        assert got.headers["content-security-policy"] == "sandbox"


# Malformed input


@pytest.mark.slow
def test_invalid_media_type_cannot_inject_headers_or_break_reads(gateways: Gateways) -> None:
    one, two = gateways
    one("PUT", "/cache/type", b"data", {"Content-Type": "text/\xe9"})
    assert two("GET", "/cache/type").headers["content-type"] == "text/\xe9"
    manifest = json.dumps({"mediaType": "text/x\r\nSet-Cookie: evil=漢"}).encode()
    assert one("PUT", "/v2/type/manifests/latest", manifest).status == 400
    one("PUT", "/s3/type/key", b"data")
    got = two("GET", "/s3/type/key?response-content-type=" + quote("text/x\r\nSet-Cookie: evil=漢"))
    assert got.headers["content-type"] == "text/x  Set-Cookie: evil=?"
    assert "set-cookie" not in got.headers
    assert one("GET", "/a%0D%0ASet-Cookie:%20evil/%00").status == 404
    no_digest = {"digest": "x\r\nSet-Cookie: evil"}
    for about in ({"subject": no_digest}, {"manifests": [no_digest]}):
        assert one("PUT", "/v2/type/manifests/about", json.dumps(about).encode()).status == 400
    assert one("GET", "/s3/type?list-type=2&continuation-token=x").status == 400


@pytest.mark.slow
def test_forged_metadata_cannot_inject_headers() -> None:
    metadata = (("set-cookie", "evil"), ("x-amz-meta-a", "b"), ("x-amz-meta-\r\nlocation", "evil"))
    info = PathInfo.from_manifest(make_signed_manifest(metadata=metadata))
    headers = build_object_headers({}, info)
    assert dict(headers).keys() == {"content-type", "last-modified", "x-amz-meta-a"}


@pytest.mark.slow
def test_huge_integers_do_not_cause_server_errors(token_gateway: GatewayClient) -> None:
    digits, writer = "9" * 5000, bearer(WRITE_TOKEN)
    token_gateway("PUT", "/cache/numbers", b"data", writer)
    ranged = {"Range": f"bytes={digits}-"}
    assert token_gateway("GET", "/cache/numbers", headers=writer | ranged).status == 200
    assert token_gateway("PUT", "/v2/numbers/manifests/x", b"{}", writer).status == 201
    assert token_gateway("GET", f"/v2/numbers/tags/list?n={digits}", headers=writer).status == 200


AMBIGUOUS_CHUNKS = [
    b"0x3\r\nabc\r\n0\r\n\r\n",
    b"3;\nabc\r\n0\r\n\r\n",
    b"3\nabc\r\n0\r\n\r\n",
    b"+3\r\nabc\r\n0\r\n\r\n",
    b"3\r\nabcde0\r\n\r\n",
]


@pytest.mark.slow
@pytest.mark.parametrize("body", AMBIGUOUS_CHUNKS)
def test_ambiguous_chunk_framing_cannot_smuggle_request(gateways: Gateways, body: bytes) -> None:
    one, _ = gateways
    head = b"PUT /cache/smuggled HTTP/1.1\r\nTransfer-Encoding: chunked\r\nExpect: 100-continue\r\n"
    with RawConnection(one) as line:
        line.send(head)
        assert line.status() == 100
        line.socket.sendall(body)
        assert line.is_closed()
    assert one("HEAD", "/cache/smuggled").status == 404


@pytest.mark.slow
def test_content_length_with_chunked_encoding_is_rejected(gateways: Gateways) -> None:
    one, _ = gateways
    with RawConnection(one) as line:
        line.send(
            b"PUT /cache/smuggled HTTP/1.1\r\nTransfer-Encoding: chunked\r\nContent-Length: 4\r\n",
            b"0\r\n\r\nDELETE /cache/other HTTP/1.1\r\n\r\n",
        )
        assert line.status() == 400
        assert line.is_closed()


@pytest.mark.slow
def test_overlong_path_does_not_affect_other_requests(gateways: Gateways) -> None:
    """Small reads and writes from all clients are batched together."""
    one, _ = gateways
    one("PUT", "/cache/other", b"data")
    for _ in range(10):
        assert one("GET", "/cache/" + "a" * 3000).status == 400
        assert one("PUT", "/cache/" + "a" * 3000, b"").status == 400
    assert one("GET", "/cache/other").body == b"data"


@pytest.mark.slow
def test_disk_error_during_upload_does_not_crash_node() -> None:
    with cluster(nodes=1, settings={"gateway.listen": "127.0.0.1:0"}) as (node,):
        gateway = GatewayClient(node)
        location = gateway("POST", "/v2/app/blobs/uploads/", b"").headers["location"]
        content = node.home / "store" / "content"
        hidden = content.rename(content.with_name("hidden"))
        assert gateway("PATCH", location, bytes(4 * MIB)).status >= 400
        hidden.rename(content)
        assert gateway("PUT", "/cache/later", bytes(2 * MIB)).status == 201


@pytest.mark.slow
def test_digest_mismatch_does_not_delete_uploaded_content(gateways: Gateways) -> None:
    """Another client may have uploaded the same content in the meantime."""
    one, _ = gateways
    layer = os.urandom(2 * MIB)
    location = one("POST", "/v2/app/blobs/uploads/", b"").headers["location"]
    assert one("PUT", f"{location}?digest=sha256:{'0' * 64}", layer).status == 400
    assert one("HEAD", f"/v2/app/blobs/sha256:{'0' * 64}").status == 404
    assert one("GET", f"/v2/app/blobs/{digest_of(layer)}").body == layer


@pytest.mark.slow
def test_forged_timestamp_does_not_break_listings() -> None:
    info = PathInfo.from_manifest(make_signed_manifest(created_at=2**63 - 1))
    assert "9999" in info.last_modified
    assert format_timestamp(info.modified_at).startswith("9999")


@pytest.mark.slow
def test_control_characters_do_not_break_listings(gateways: Gateways) -> None:
    one, _ = gateways
    one("PUT", "/cache/shared/good", b"data")
    one("PUT", "/cache/shared/bad", b"data", {"Content-Type": "text/plain\x01"})
    assert b">good</a>" in one("GET", "/cache/shared/").body
    assert ElementTree.fromstring(one("PROPFIND", "/cache/shared/bad").body) is not None
    for method, path in (("PROPFIND", "/cache/shared/"), ("GET", "/s3/shared"), ("GET", "/s3/")):
        listed = ElementTree.fromstring(one(method, path).body)
        assert any("good" in (each.text or "") or each.text == "shared" for each in listed.iter())


@pytest.mark.slow
def test_prefix_pagination_terminates_for_any_key(gateways: Gateways) -> None:
    """Clients use the last common prefix as the next marker, so it must not be returned again."""
    one, _ = gateways
    last = quote("\U0010ffff")
    for key in (f"a/{last}x", "b"):
        one("PUT", f"/s3/folders/{key}", b"")
    page = "/s3/folders?delimiter=/&max-keys=1&marker="
    assert b"<Prefix>a/</Prefix>" in one("GET", page).body
    assert b"<Key>b</Key>" in one("GET", page + "a/").body


PATHOLOGICAL_XML = {
    "a key of many lines": b"<Delete><Object><Key>" + b"\n" * MIB + b"</Key></Object></Delete>",
    "many elements": b"<Delete>" + b"<Object/>" * 300_000 + b"</Delete>",
    "many attributes": b"<Delete " + b" ".join(b'a%d=">"' % n for n in range(200_000)) + b"/>",
}


@pytest.mark.slow
@pytest.mark.parametrize("document", PATHOLOGICAL_XML.values(), ids=PATHOLOGICAL_XML)
def test_pathological_xml_is_rejected(gateways: Gateways, document: bytes) -> None:
    """Parsing the first of these documents would block a node for a minute."""
    one, _ = gateways
    response = one("POST", "/s3/bucket?delete", document)
    assert (response.status, b"MalformedXML" in response.body) == (400, True)


@pytest.mark.slow
def test_excessive_trailers_are_rejected(gateways: Gateways) -> None:
    one, _ = gateways
    trailers = b"".join(b"x-%d: data\r\n" % number for number in range(100))
    signed = {"x-amz-content-sha256": "STREAMING-UNSIGNED-PAYLOAD-TRAILER"}
    assert one("PUT", "/s3/bucket/key", b"0\r\n" + trailers + b"\r\n", signed).status == 400


# Connection and memory exhaustion


def serve(client: Callable[[Callable[[], Awaitable[trio.SocketStream]]], Awaitable[None]]) -> None:
    """Run `client` against a two-connection server, passing it a connect function."""

    async def give(exchange: Exchange) -> None:
        await exchange.authenticate(lambda: None)
        await exchange.read_body()
        await exchange.respond(200, bytes(int(exchange.request.path[0])), [])

    async def fail(_exchange: Exchange, error: GossipcacheError) -> None:
        raise error

    async def main() -> None:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        address = listener.socket.getsockname()
        server = HttpServer(give, fail, max_connections=2)
        async with AsyncExitStack() as streams, trio.open_nursery() as nursery:

            async def connect() -> trio.SocketStream:
                return await streams.enter_async_context(await trio.open_tcp_stream(*address))

            await nursery.start(partial(server.serve, listener, is_unix_socket=False))
            with trio.fail_after(LIMIT_S):
                await client(connect)
            nursery.cancel_scope.cancel()

    trio.run(main)


STALLING_REQUESTS = [
    b"GET /100000000 HTTP/1.1\r\nHost: x\r\n\r\n",
    b"PUT /0 HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n",
]


@pytest.mark.slow
@pytest.mark.parametrize("request_", STALLING_REQUESTS)
def test_stalled_clients_are_evicted_for_new_clients(
    monkeypatch: pytest.MonkeyPatch, request_: bytes
) -> None:
    async def client(connect: Callable[[], Awaitable[trio.SocketStream]]) -> None:
        for _ in range(2):
            await (await connect()).send_all(request_)
        await trio.testing.wait_all_tasks_blocked(0.1)
        stream = await connect()
        await stream.send_all(b"GET /1 HTTP/1.1\r\nHost: x\r\n\r\n")
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 200")

    monkeypatch.setattr("gossipcache.httpd.connection.STALLED_CLIENT_GRACE_S", 0.0)
    serve(client)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("request_", "rest", "size"),
    [(STALLING_REQUESTS[0], b"", 100_000_000), (STALLING_REQUESTS[1], b"123456789", 1)],
)
def test_paused_client_is_served_when_slots_are_free(
    monkeypatch: pytest.MonkeyPatch, request_: bytes, rest: bytes, size: int
) -> None:
    async def client(connect: Callable[[], Awaitable[trio.SocketStream]]) -> None:
        stream = await connect()
        await stream.send_all(request_)
        await trio.testing.wait_all_tasks_blocked(0.05)
        await trio.sleep(0.3)
        await stream.send_all(rest)
        head = await stream.receive_some()
        assert head.startswith(b"HTTP/1.1 200")
        received = len(head)
        while received < size:
            part = await stream.receive_some()
            assert part
            received += len(part)

    monkeypatch.setattr("gossipcache.httpd.connection.STALLED_CLIENT_GRACE_S", 0.0)
    monkeypatch.setattr("gossipcache.httpd.connection.IDLE_TIMEOUT_S", 0.1)
    serve(client)


@pytest.mark.slow
def test_pipelined_requests_do_not_exhaust_memory(gateways: Gateways) -> None:
    one, _ = gateways
    request = f"GET /cache/none HTTP/1.1\r\nHost: {one.address}\r\n\r\n".encode()
    with RawConnection(one) as line:
        line.socket.settimeout(0.5)
        sent = 0
        with suppress(TimeoutError):
            while sent < 64 * MIB:
                sent += line.socket.send(request * 5000)
        assert sent < 32 * MIB, "the node reads requests that nobody works on"
