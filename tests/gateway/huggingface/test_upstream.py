"""Tests for fetching missing models from the upstream Hub, once per cluster."""

import json
import os
import re
import ssl
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import httpx2
import pytest
import trio

from gossipcache.errors import NodeUnreachable, NotPermitted
from gossipcache.gateway.huggingface.commits import Commit, RepoFile, Repository
from gossipcache.gateway.huggingface.upstream import UpstreamHub
from gossipcache.gateway.mirror import origin as origin_module
from gossipcache.gateway.mirror.origin import MAX_DOWNLOAD_ATTEMPTS
from gossipcache.gateway.mirror.redirects import check_redirect
from gossipcache.model.backoff import Backoff
from gossipcache.testing import cluster
from tests.fakes.origin import COMMIT, FakeHub
from tests.gateway.conftest import GatewayClient
from tests.gateway.huggingface.test_api import import_model
from tests.gateway.test_tls import create_certificate

FILES = {
    "config.json": b"{}",
    "empty": b"",
    **{f"weights/{number}.bin": os.urandom(2**20 + number) for number in range(4)},
}


@pytest.fixture
def hub() -> Iterator[FakeHub]:
    with FakeHub(FILES) as hub:
        yield hub


def settings(hub: FakeHub) -> dict[str, object]:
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


@pytest.mark.slow
def test_origin_sends_each_file_once_per_cluster(hub: FakeHub) -> None:
    with cluster(nodes=3, settings=settings(hub)) as nodes:
        gateways = [GatewayClient(node) for node in nodes]
        with ThreadPoolExecutor(3) as pool:
            for files in pool.map(download, gateways):
                assert files == FILES
        assert set(hub.downloads.values()) == {1}, hub.downloads
        assert gateways[0]("GET", "/api/models/me/other").headers["x-error-code"] == "RepoNotFound"
        hub.shutdown()
        hub.server_close()
        nodes[0].kill()
        assert download(gateways[1]) == FILES
        assert gateways[1]("GET", "/api/models/me/new").status == 503

        import_model(nodes[1], "me/model", {"config.json": b"own"})
        assert gateways[2]("GET", "/me/model/resolve/main/config.json").body == b"own"
        assert get(gateways[2], f"/me/model/resolve/{COMMIT}/config.json") == FILES["config.json"]


@pytest.mark.slow
def test_download_fails_over_when_fetching_node_restarts(hub: FakeHub) -> None:
    path = f"/me/model/resolve/{COMMIT}/weights/0.bin"
    with (
        cluster(nodes=3, settings=settings(hub)) as nodes,
        ThreadPoolExecutor(2) as pool,
        hub.stall_next_download() as stalled,
    ):
        gateways = [GatewayClient(node) for node in nodes]
        pool.submit(gateways[0], "GET", path)
        assert stalled.wait(30)
        nodes[0].kill()
        nodes[0].start()
        assert get(gateways[1], path) == FILES["weights/0.bin"]


def test_refs_and_history_come_from_origin(hub: FakeHub) -> None:
    with cluster(nodes=1, settings=settings(hub)) as (node,):
        refs = json.loads(get(GatewayClient(node), "/api/models/me/model/refs"))
        assert [each["name"] for each in refs["branches"]] == ["main"]
        assert [each["name"] for each in refs["tags"]] == ["v1"]
        assert len(json.loads(get(GatewayClient(node), "/api/models/me/model/commits/main"))) == 2
        import_model(node, "me/model", {"config.json": b"own"}, "own")
        refs = json.loads(get(GatewayClient(node), "/api/models/me/model/refs"))
        assert [each["name"] for each in refs["branches"]] == ["main", "own"]
        hub.is_down = True
        assert GatewayClient(node)("GET", "/api/models/me/model/refs").status == 503


@pytest.mark.slow
def test_request_for_uncached_details_is_forwarded(hub: FakeHub) -> None:
    with cluster(nodes=1, settings=settings(hub)) as (node,):
        gateway, api = GatewayClient(node), "/api/models/me/model"
        get(gateway, api)
        hub.log.clear()
        get(gateway, f"{api}?expand=inference")
        get(gateway, f"{api}/tree/main/weights?expand=true")
        assert gateway("POST", f"{api}/paths-info/main", b"paths=a&expand=True").status == 200
        assert [(request.method, request.path, request.query) for request in hub.log] == [
            ("GET", f"{api}/revision/main", "expand=inference"),
            ("GET", f"{api}/tree/main/weights", "expand=true"),
            ("POST", f"{api}/paths-info/main", ""),
        ]
        assert gateway("GET", f"{api}/tree/main/..%2F..%2Fother?expand=true").status == 400


async def test_origin_reports_whether_it_has_repository(hub: FakeHub) -> None:
    origin = UpstreamHub(hub.address)
    async with trio.open_nursery() as nursery:
        await nursery.start(origin.run)
        assert await origin.has_repository(Repository("models", "me/model"), "")
        assert not await origin.has_repository(Repository("models", "me/other"), "")
        nursery.cancel_scope.cancel()


@pytest.mark.slow
def test_origin_receives_nothing_when_request_is_cross_site(hub: FakeHub) -> None:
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
        assert not hub.downloads
        assert gateway("GET", path, headers=navigation | {"Sec-Fetch-Site": "none"}).status == 200


async def download_from_origin(hub: FakeHub, path: str, size: int) -> bytes:
    """Download a file of the listed `size` directly from the origin, without a cluster."""
    origin, data = UpstreamHub(hub.address), b""
    async with trio.open_nursery() as nursery:
        await nursery.start(origin.run)
        commit = Commit({path: RepoFile(size, digest="")}, COMMIT)
        with suppress(NodeUnreachable):
            async for part in origin.iter_file(
                Repository("models", "me/model"), commit, path, "", 0, size
            ):
                data += part
        nursery.cancel_scope.cancel()
    return data


async def test_download_retries_while_each_attempt_makes_progress(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(origin_module, "RETRY_BACKOFF", Backoff(0.0, 0.0))
    monkeypatch.setattr(origin_module, "CHUNK_BYTES", 1000)
    hub.disconnect_after_bytes = 2**20 // 10
    whole = FILES["weights/0.bin"]
    assert await download_from_origin(hub, "weights/0.bin", len(whole)) == whole


@pytest.mark.slow
async def test_download_fetches_no_byte_twice_when_origin_cuts_every_response(hub: FakeHub) -> None:
    whole = hub.files["large.bin"] = os.urandom(6 * origin_module.CHUNK_BYTES)
    hub.disconnect_after_bytes = origin_module.CHUNK_BYTES
    assert await download_from_origin(hub, "large.bin", len(whole)) == whole
    assert hub.file_bytes == len(whole)


@pytest.mark.parametrize("said", [b"", b"<html>Log in first</html>"])
async def test_download_stops_retrying_when_origin_sends_short_body(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch, said: bytes
) -> None:
    monkeypatch.setattr(origin_module, "RETRY_BACKOFF", Backoff(0.0, 0.0))
    hub.replacement_body = said
    with trio.fail_after(10):
        assert await download_from_origin(hub, "weights/0.bin", 2**20) == said
    assert hub.downloads[f"/me/model/resolve/{COMMIT}/weights/0.bin"] == MAX_DOWNLOAD_ATTEMPTS


@pytest.mark.slow
def test_origin_ca_can_be_set_with_ssl_cert_file(
    hub: FakeHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cert, key = create_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(cert, key)
    hub.socket = context.wrap_socket(hub.socket, server_side=True)
    secure = settings(hub) | {"gateway.hub_origin": hub.address.replace("http", "https")}
    with cluster(nodes=1, settings=secure) as (node,):
        answer = GatewayClient(node)("GET", "/api/models/me/model")
        assert answer.status == 503
        assert "certificate" in answer.headers["x-error-message"]
    monkeypatch.setenv("SSL_CERT_FILE", str(cert))
    with cluster(nodes=1, settings=secure) as (node,):
        assert download(GatewayClient(node)) == FILES


@pytest.mark.slow
def test_redirect_to_other_host_is_followed_when_origin_uses_plain_http(hub: FakeHub) -> None:
    path = f"/me/model/resolve/{COMMIT}/config.json"
    with cluster(nodes=1, settings=settings(hub)) as (node,):
        gateway = GatewayClient(node)
        hub.redirect_to = hub.address.replace("127.0.0.1", "localhost")
        assert gateway("GET", path).body == FILES["config.json"]
        assert any(request.query == "redirected" for request in hub.log)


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
        ("https://1.1.1.1", "https://[64:ff9b::a00:1]/file", False),
        ("https://1.1.1.1", "https://[64:ff9b::808:808]/file", True),
        ("https://1.1.1.1", "https://[2002:a00:1::]/file", False),
        ("https://10.0.0.1", "https://10.0.0.2/file", True),
        ("http://10.0.0.1", "http://10.0.0.1:9000/file", True),
        ("http://10.0.0.1", "http://10.0.0.2/file", True),
        ("https://10.0.0.1", "http://10.0.0.2/file", False),
        ("http://1.1.1.1", "http://8.8.8.8/file", True),
        ("http://1.1.1.1", "http://10.0.0.2/file", False),
        ("http://1.1.1.1", "http://169.254.169.254/file", False),
    ],
)
async def test_public_origin_cannot_redirect_to_private_address(
    origin: str, target: str, is_allowed: bool
) -> None:
    if is_allowed:
        await check_redirect(httpx2.URL(origin), httpx2.URL(target), "origin")
    else:
        with pytest.raises(NotPermitted, match=re.escape(httpx2.URL(target).host)):
            await check_redirect(httpx2.URL(origin), httpx2.URL(target), "origin")
