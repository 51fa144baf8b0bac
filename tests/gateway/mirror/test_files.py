"""Tests for streaming a file while it is fetched. They use the Hub mirror, on real nodes."""

import http.client
import os
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from typing import get_args

import pytest

from gossipcache.gateway.mirror.metrics import ByteSource
from gossipcache.testing import cluster
from tests.control import call_api
from tests.e2e.cluster import wait_until
from tests.fakes.origin import COMMIT, FakeHub, OriginRequest, OriginResponse
from tests.gateway.conftest import LIMIT_S, GatewayClient

SIZE = 3 * 2**20
NAMES = ("streamed", "ranged", "corrupt", "counted", "parts", "sparse", "late", "footer", "sliced")
FILES = {name: os.urandom(SIZE) for name in NAMES} | {
    "parts": os.urandom(10 * 2**20),
    "sparse": b"x".ljust(SIZE, b"\0"),
}
LAYERS = {f"layer-{number}": os.urandom(2**20 + 1) for number in range(12)}


@pytest.fixture(scope="module")
def hub() -> Iterator[FakeHub]:
    with FakeHub(FILES | LAYERS) as hub:
        yield hub


@pytest.fixture(scope="module")
def gateways(hub: FakeHub) -> Iterator[list[GatewayClient]]:
    with cluster(nodes=3, settings=build_settings(hub)) as nodes:
        yield [GatewayClient(node) for node in nodes]


def build_settings(hub: FakeHub) -> dict[str, object]:
    return {"gateway.listen": "127.0.0.1:0", "gateway.hub_origin": hub.address}


def build_path(name: str) -> str:
    return f"/me/model/resolve/{COMMIT}/{name}"


@contextmanager
def open_download(gateway: GatewayClient, name: str) -> Iterator[http.client.HTTPResponse]:
    with closing(http.client.HTTPConnection(gateway.address, timeout=LIMIT_S)) as connection:
        connection.request("GET", build_path(name))
        with connection.getresponse() as response:
            assert response.status == 200
            yield response


@pytest.mark.slow
@pytest.mark.parametrize("name", ["streamed", "sparse"])
def test_mirror_streams_on_every_node_while_origin_is_sending(
    hub: FakeHub, gateways: list[GatewayClient], name: str
) -> None:
    data = FILES[name]
    with ExitStack() as stack:
        with hub.stall_next_download():
            responses = [stack.enter_context(open_download(one, name)) for one in gateways]
            assert [response.read(100) for response in responses] == [data[:100]] * 3
        assert [response.read() == data[100:] for response in responses] == [True] * 3
    assert hub.downloads[build_path(name)] == 1


@pytest.mark.slow
def test_mirror_proxies_small_range_when_fetch_has_not_reached_it(
    hub: FakeHub, gateways: list[GatewayClient]
) -> None:
    path, before = build_path("ranged"), hub.file_bytes
    with hub.stall_next_download() as stalled, open_download(gateways[0], "ranged"):
        assert stalled.wait(LIMIT_S)
        response = gateways[0]("GET", path, headers={"Range": "bytes=-10"})
        assert (response.status, response.body) == (206, FILES["ranged"][-10:])
    assert gateways[1]("GET", path).body == FILES["ranged"]
    assert hub.file_bytes - before == SIZE + 10


@pytest.mark.slow
def test_mirror_fetches_only_footer_when_client_reads_nothing_else(
    hub: FakeHub, gateways: list[GatewayClient]
) -> None:
    before = hub.file_bytes
    for gateway in gateways:
        response = gateway("GET", build_path("footer"), headers={"Range": "bytes=-10"})
        assert response.body == FILES["footer"][-10:]
    assert hub.file_bytes - before == 30


@pytest.mark.slow
def test_mirror_caches_file_when_small_ranges_add_up(
    hub: FakeHub, gateways: list[GatewayClient]
) -> None:
    def is_fetched() -> bool:
        return any(one.path == path and "range" not in one.headers for one in hub.log)

    path = build_path("sliced")
    for _ in range(2):
        assert gateways[0]("GET", path, headers={"Range": "bytes=1-"}).body == FILES["sliced"][1:]
    wait_until(is_fetched, "the whole file is requested")


@contextmanager
def hold_downloads(
    hub: FakeHub, refusal: OriginResponse | None = None
) -> Iterator[tuple[list[str], threading.Event]]:
    """Leave requests for files unanswered until the block ends or the provided event is set."""
    route, released, held = hub.route, threading.Event(), list[str]()

    def route_later(request: OriginRequest) -> OriginResponse:
        if "/resolve/" not in request.path:
            return route(request)
        held.append(request.path)
        released.wait()
        return refusal or route(request)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(hub, "route", route_later)
        try:
            yield held, released
        finally:
            released.set()


@pytest.mark.slow
def test_mirror_sends_final_headers_and_queues_nothing_when_origin_is_slow(
    hub: FakeHub, gateways: list[GatewayClient]
) -> None:
    host, port = gateways[0].address.split(":")
    with ExitStack() as stack, hold_downloads(hub) as (held, _):
        clients = []
        for name in LAYERS:
            client = stack.enter_context(socket.create_connection((host, int(port)), LIMIT_S))
            client.sendall(
                f"GET {build_path(name)} HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n".encode()
            )
            clients.append(client)
        assert {client.recv(12) for client in clients} == {b"HTTP/1.1 200"}
        wait_until(lambda: len(held) == len(LAYERS), "all layers have been requested")


@pytest.mark.slow
def test_mirror_aborts_response_when_origin_refuses_after_headers(
    hub: FakeHub, gateways: list[GatewayClient]
) -> None:
    with (
        hold_downloads(hub, OriginResponse(404)) as (_, released),
        open_download(gateways[0], "late") as response,
    ):
        released.set()
        with pytest.raises((ConnectionError, http.client.IncompleteRead)):
            response.read()
    assert gateways[0]("GET", build_path("late")).body == FILES["late"]


@pytest.mark.slow
def test_mirror_fetches_once_when_clients_download_in_parts(
    hub: FakeHub, gateways: list[GatewayClient]
) -> None:
    def download(number: int) -> bytes:
        start = number % 2 * 5 * 2**20
        headers = {"Range": f"bytes={start}-{start + 5 * 2**20 - 1}"}
        return gateways[number // 2]("GET", build_path("parts"), headers=headers).body

    with ThreadPoolExecutor(6) as pool:
        assert b"".join(pool.map(download, range(6))) == 3 * FILES["parts"]
    assert hub.downloads[build_path("parts")] == 1


@pytest.mark.slow
def test_mirror_withholds_last_chunk_and_caches_nothing_when_origin_is_corrupt(
    hub: FakeHub, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch, ExitStack() as stack:
        patch.setattr(hub, "replacement_body", os.urandom(SIZE))
        with hub.stall_next_download():
            responses = [stack.enter_context(open_download(one, "corrupt")) for one in gateways[:2]]
            # The second node will fetch the right content, after it has sent a corrupt start.
            patch.undo()
        for response in responses:
            with pytest.raises((ConnectionError, http.client.IncompleteRead)):
                response.read()
    assert gateways[0]("GET", build_path("corrupt")).body == FILES["corrupt"]
    for gateway in gateways[:2]:
        assert gateway("GET", build_path("corrupt"), headers={"Range": "bytes=9-"}).status == 422


@pytest.mark.slow
def test_mirror_counts_hits_and_bytes_by_source(gateways: list[GatewayClient]) -> None:
    def read_counters() -> Counter[str]:
        counters = Counter[str]()
        for gateway in gateways:
            counters.update(call_api(gateway.node.client, "GET", "/v1/status")["metrics"])
        return counters

    before = read_counters()
    for gateway in (gateways[0], gateways[0], gateways[1], gateways[2]):
        gateway("GET", build_path("counted"))
    added = read_counters() - before
    assert (added["mirror_downloads_hub_hit"], added["mirror_downloads_hub_miss"]) == (3, 1)
    assert added["mirror_origin_bytes_hub"] == SIZE
    sent = {source: added[f"mirror_sent_bytes_hub_{source}"] for source in get_args(ByteSource)}
    assert sum(sent.values()) == 4 * SIZE
    assert sent["peer"] in (SIZE, 2 * SIZE), "one node may have the second copy"
    members = call_api(gateways[0].node.client, "GET", "/v1/overview")["members"]
    hits = sum(one["usage"]["mirror"]["hits"] for one in members)
    assert hits == read_counters()["mirror_downloads_hub_hit"]


@pytest.mark.slow
def test_mirror_completes_response_when_fetching_node_is_killed() -> None:
    with FakeHub(FILES) as hub, cluster(nodes=3, settings=build_settings(hub)) as nodes:
        one, two = GatewayClient(nodes[0]), GatewayClient(nodes[1])
        with (
            hub.stall_next_download(),
            open_download(one, "streamed"),
            open_download(two, "streamed") as response,
        ):
            head = response.read(100)
            nodes[0].kill()
            assert head + response.read() == FILES["streamed"]
        assert hub.downloads[build_path("streamed")] == 2


@pytest.mark.slow
def test_mirror_serves_file_when_it_exceeds_quota() -> None:
    with (
        FakeHub(FILES) as hub,
        cluster(nodes=1, settings=build_settings(hub) | {"store.quota_bytes": SIZE - 1}) as (node,),
    ):
        assert GatewayClient(node)("GET", build_path("streamed")).body == FILES["streamed"]
        assert hub.file_bytes == SIZE
