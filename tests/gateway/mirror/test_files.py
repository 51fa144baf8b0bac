"""Tests for streaming a file while it is fetched. They use the Hub mirror, on real nodes."""

import http.client
import os
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import get_args

import pytest

from gossipcache.gateway.mirror.metrics import ByteSource
from gossipcache.home.config_file import update_config
from gossipcache.home.directory import Home
from gossipcache.testing import cluster
from tests.control import call_api
from tests.e2e.cluster import wait_until
from tests.fakes.origin import COMMIT, FakeHub, OriginRequest, OriginResponse
from tests.gateway.conftest import LIMIT_S, GatewayClient

SIZE = 3 * 2**20
NAMES = (
    "streamed", "ranged", "corrupt", "counted", "parts", "sparse", "late", "footer", "sliced",
    "abandoned", "overtaken-0", "overtaken-1", "broken", "broken-wrong", "broken-short",
    "broken-long", "still-broken", "broken-closed",
)  # fmt: skip
FILES = {name: os.urandom(SIZE) for name in NAMES} | {
    "parts": os.urandom(10 * 2**20),
    "sparse": b"x".ljust(SIZE, b"\0"),
}
MISSING = OriginResponse(404, headers={"x-error-code": "EntryNotFound"})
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
    for gateway in gateways:
        assert gateway("GET", build_path("corrupt"), headers={"Range": "bytes=9-"}).status == 422
    for wanted, part in (("bytes=9-18", slice(9, 19)), ("bytes=-10", slice(-10, None))):
        response = gateways[2]("GET", build_path("corrupt"), headers={"Range": wanted})
        assert response.body == FILES["corrupt"][part]


@pytest.mark.slow
def test_mirror_refuses_to_resume_until_deleted_when_client_left_before_checksum_failed(
    hub: FakeHub, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    def resume() -> int:
        return gateways[1]("GET", path, headers={"Range": "bytes=100-"}).status

    path = build_path("abandoned")
    with monkeypatch.context() as patch:
        patch.setattr(hub, "replacement_body", os.urandom(SIZE))
        with hub.stall_next_download(), open_download(gateways[0], "abandoned") as response:
            assert response.read(100) != FILES["abandoned"][:100]
    # This waits for the claim of the corrupt fetch. It fails if it has followed that spool.
    with suppress(ConnectionError, http.client.IncompleteRead):
        gateways[2]("GET", path)
    assert gateways[2]("GET", path).body == FILES["abandoned"]
    assert resume() == 422
    gateways[1].node.delete("me/model")
    assert resume() == 206


@pytest.mark.slow
@pytest.mark.parametrize("resumed_at", [0, 1])
def test_mirror_does_not_complete_resumed_download_before_fetch_is_verified(
    hub: FakeHub, gateways: list[GatewayClient], monkeypatch: pytest.MonkeyPatch, resumed_at: int
) -> None:
    def is_passed_through() -> bool:
        return any(one.path == path and "range" in one.headers for one in hub.log)

    name, address = f"overtaken-{resumed_at}", gateways[resumed_at].address
    path = build_path(name)
    monkeypatch.setattr(hub, "replacement_body", os.urandom(SIZE))
    with closing(http.client.HTTPConnection(address, timeout=LIMIT_S)) as connection:
        with hub.stall_next_download():
            with open_download(gateways[0], name) as response:
                assert response.read(100) != FILES[name][:100]
            monkeypatch.undo()
            connection.request("GET", path, headers={"Range": "bytes=100-"})
            wait_until(is_passed_through, "the range has overtaken the fetch")
            response = connection.getresponse()
        with pytest.raises((ConnectionError, http.client.IncompleteRead)):
            response.read()


def break_off_fetch(hub: FakeHub, gateway: GatewayClient, name: str, received: bytes) -> None:
    """Let a fetch receive `received`, after which the origin refuses to send the rest."""
    route = hub.route

    def refuse_ranges(request: OriginRequest) -> OriginResponse:
        return MISSING if "range" in request.headers else route(request)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(hub, "route", refuse_ranges)
        patch.setattr(hub, "replacement_body", received.ljust(SIZE))
        patch.setattr(hub, "disconnect_after_bytes", len(received))
        assert download_from(gateway, name, 0) is None


def download_from(gateway: GatewayClient, name: str, start: int, last: str = "") -> bytes | None:
    """Return a file from `start` on, or None if the response fails."""
    headers = {"Range": f"bytes={start}-{last}"} if start else {}
    with suppress(ConnectionError, http.client.IncompleteRead):
        response = gateway("GET", build_path(name), headers=headers)
        if response.status in (200, 206):
            return response.body
    return None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "sizes", "wrong_size"),
    [
        ("broken", [2**21 + 7, 2**20 + 5, 2**20 + 5], None),
        ("broken-wrong", [2**21], 2**21),
        ("broken-short", [2**20 + 5, 2**21 + 7], 2**20 + 5),
        ("broken-long", [2**21 + 7, 2**20 + 5], 2**21 + 7),
    ],
)
def test_mirror_resumes_only_if_fetches_that_broke_off_had_right_bytes(
    hub: FakeHub, gateways: list[GatewayClient], name: str, sizes: list[int], wrong_size: int | None
) -> None:
    for size in sizes:
        received = os.urandom(size) if size == wrong_size else FILES[name][:size]
        break_off_fetch(hub, gateways[0], name, received)

    expected = None if wrong_size else FILES[name][100:]
    assert [download_from(one, name, 100) == expected for one in gateways[::-1]] == [True] * 3
    assert download_from(gateways[0], name, 0) == FILES[name]
    response = gateways[1]("GET", build_path(name), headers={"Range": "bytes=100-"})
    assert response.status == (422 if wrong_size else 206)


@pytest.mark.slow
def test_mirror_verifies_broken_fetch_when_resumed_range_names_its_end(
    hub: FakeHub, gateways: list[GatewayClient]
) -> None:
    break_off_fetch(hub, gateways[0], "broken-closed", os.urandom(2**21))
    assert download_from(gateways[1], "broken-closed", 2**21, str(SIZE - 1)) is None
    response = gateways[1]("GET", build_path("broken-closed"), headers={"Range": "bytes=100-"})
    assert response.status == 422


@pytest.mark.slow
def test_mirror_resumes_after_broken_fetch_when_file_exceeds_quota() -> None:
    with FakeHub(FILES) as hub, cluster(nodes=2, settings=build_settings(hub)) as (large, small):
        small.kill()
        update_config(Home(small.home), {"store.quota_bytes": "2MiB"})
        small.start()
        break_off_fetch(hub, GatewayClient(large), "broken", FILES["broken"][: 2**21])
        assert download_from(GatewayClient(small), "broken", 100) == FILES["broken"][100:]


@pytest.mark.slow
def test_mirror_does_not_complete_resumed_download_while_every_fetch_breaks_off(
    hub: FakeHub, gateways: list[GatewayClient]
) -> None:
    name, route = "still-broken", hub.route

    def refuse_whole_file(request: OriginRequest) -> OriginResponse:
        is_fetch = request.method == "GET" and "range" not in request.headers
        return MISSING if is_fetch and "/resolve/" in request.path else route(request)

    break_off_fetch(hub, gateways[0], name, FILES[name][: 2**21])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(hub, "route", refuse_whole_file)
        assert download_from(gateways[1], name, 100) is None
    assert download_from(gateways[1], name, 100) == FILES[name][100:]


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
