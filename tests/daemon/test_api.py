"""Tests for the control API, using the real client over a Unix socket."""

import http.client
import io
import json
import os
import stat
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio
from msgspec.structs import replace

from gossipcache.client.commands.import_.command import import_path
from gossipcache.client.transport.api import ControlClient
from gossipcache.daemon.listeners import FIRST_REQUEST_GRACE_S, ControlServer
from gossipcache.errors import (
    EntryNotFound,
    IntegrityError,
    Interrupted,
    NodeUnreachable,
    TimedOut,
    UsageError,
)
from gossipcache.home.directory import Home, short_socket_path
from gossipcache.httpd.body import BODY_BUFFER_BYTES
from gossipcache.model.results import ImportResult, Progress, ProgressCallback
from gossipcache.node.fetch.read_cache import MAX_BUFFER_BYTES
from gossipcache.node.node import Node
from gossipcache.requests import (
    MAX_TIMEOUT_S,
    BatchImportRequest,
    ContentRequest,
    DeleteRequest,
    DrainRequest,
    FetchRequest,
    ImportRequest,
    StatRequest,
    TaskQuery,
)
from gossipcache.system.concurrency import unwrap_single_error
from gossipcache.system.metrics import Metrics
from tests.control import call_api
from tests.e2e.cluster import list_open_files
from tests.embedded import (
    DOWNLOADED_BYTES,
    ROOT_SEED,
    EmbeddedDaemon,
    fetch_descriptors,
    found_cluster,
)

FETCH = FetchRequest(TaskQuery("x"))


@pytest.fixture
def client(daemon: EmbeddedDaemon) -> ControlClient:
    return ControlClient(daemon.home)


def test_socket_is_accessible_only_to_owner(daemon: EmbeddedDaemon) -> None:
    assert stat.S_IMODE(daemon.home.control_path.stat().st_mode) == 0o600
    assert stat.S_IMODE(daemon.home.path.stat().st_mode) == 0o700


def test_socket_path_may_exceed_sun_path_limit(tmp_path: Path) -> None:
    home = Home(tmp_path / ("long" * 20) / ("er" * 40))
    with EmbeddedDaemon(home):
        assert call_api(ControlClient(home), "GET", "/health") == {"status": "ok"}


@pytest.mark.parametrize("cid", ["x", "a/b?c#d", "../..", ".", "ünï 漢字", "%2F", "a b+c"])
def test_cid_with_special_characters_round_trips(
    daemon: EmbeddedDaemon, client: ControlClient, cid: str
) -> None:
    daemon.put(cid, b"data", "t/1")
    assert client.send(StatRequest(TaskQuery(cid, "t/1"))).name == cid


def test_client_raises_original_error_class(client: ControlClient) -> None:
    with pytest.raises(EntryNotFound) as caught:
        client.send(StatRequest(TaskQuery("missing")))
    assert caught.value.hint
    with pytest.raises(TimedOut):
        call_api(client, "GET", "/v1/members", query={"expect": 3, "timeout_s": 0.1})


def test_upload_streams_body(daemon: EmbeddedDaemon, client: ControlClient) -> None:
    parts = (bytes([n]) * 100_000 for n in range(20))
    result = client.upload(ImportRequest(cid="x", pin=True), parts)
    assert result.size == 2_000_000
    assert daemon.cache.read("x")[-1] == 19
    assert daemon.cache.list(local=True)[0].pinned


@pytest.mark.parametrize("waits", [True, False], ids=["expect-continue", "immediate"])
def test_upload_accepts_chunks_of_any_size(
    daemon: EmbeddedDaemon, waits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossipcache.httpd.body.BODY_FILL_TIMEOUT_S", 60.0)
    parts = [bytes([size % 251]) * size for size in (1, 63, 64, 65, BODY_BUFFER_BYTES + 1, 2, 3)]
    connection = open_raw_connection(daemon)
    head = (
        b"POST /v1/entries?name=x HTTP/1.1\r\nHost: x\r\nContent-Type: application/octet-stream\r\n"
    )
    head += b"Transfer-Encoding: chunked\r\n" + b"Expect: 100-continue\r\n" * waits + b"\r\n"
    chunks = [b"%X;extension=1\r\n%b\r\n" % (len(part), part) for part in parts]
    body = b"".join([*chunks, b"0\r\nTrailer: 1\r\n\r\n"])
    connection.sock.sendall(head if waits else head + body)
    if waits:
        assert connection.sock.recv(100).startswith(b"HTTP/1.1 100")
        connection.sock.sendall(body)
    response = b""
    while not response.endswith(b"\r\n0\r\n\r\n"):
        response += connection.sock.recv(10_000)
    assert b'"result"' in response
    assert daemon.cache.read("x") == b"".join(parts)
    connection.close()


def test_interrupted_upload_cancels_import(daemon: EmbeddedDaemon, client: ControlClient) -> None:
    imports = daemon.log_calls("import_file")

    def parts() -> Iterator[bytes]:
        yield b"first"
        imports.wait_started()
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        client.upload(ImportRequest(cid="x"), parts())
    imports.wait_failed()
    assert not daemon.read_all()


def test_stream_content_returns_all_bytes(daemon: EmbeddedDaemon, client: ControlClient) -> None:
    daemon.put("x", bytes(range(256)) * 20)
    assert b"".join(client.stream_content(ContentRequest(TaskQuery("x")))) == bytes(range(256)) * 20


@pytest.mark.slow
def test_stream_content_raises_integrity_error_midway(
    daemon: EmbeddedDaemon, client: ControlClient
) -> None:
    data = os.urandom(MAX_BUFFER_BYTES + 2**20)
    daemon.put("x", data)
    daemon.corrupt(data[-32:])
    received = io.BytesIO()
    with pytest.raises(IntegrityError):
        received.writelines(client.stream_content(ContentRequest(TaskQuery("x"))))
    assert received.getvalue()
    assert data[:-32].startswith(received.getvalue())


@pytest.mark.slow
def test_slow_reader_gets_intact_data_then_timeout(
    daemon: EmbeddedDaemon, client: ControlClient
) -> None:
    data, received = os.urandom(2**23), io.BytesIO()
    daemon.put("x", data)

    def read_slowly() -> None:
        content = client.stream_content(ContentRequest(TaskQuery("x"), timeout_s=0.5))
        time.sleep(1.0)  # The node reaches its deadline in the middle of a frame.
        received.writelines(content)

    with pytest.raises(TimedOut):
        read_slowly()
    assert data.startswith(received.getvalue())


@pytest.mark.parametrize(
    ("start", "stop"), [(0, 1), (0, 10), (995, 1005), (4990, 6000), (0, 5000), (5000, 5001)]
)
def test_range_request_matches_slice(
    daemon: EmbeddedDaemon, client: ControlClient, start: int, stop: int
) -> None:
    data = bytes(n % 251 for n in range(5000))
    daemon.put("x", data)
    content = client.stream_content(ContentRequest(TaskQuery("x")), start=start, stop=stop)
    assert b"".join(content) == data[start:stop]
    status, body = get_content(daemon, {"Range": f"bytes={start}-{stop - 1}"})
    assert (status, body) == ((206, data[start:stop]) if start < 5000 else (416, b""))


def get_content(daemon: EmbeddedDaemon, headers: dict[str, str]) -> tuple[int, bytes]:
    connection = open_raw_connection(daemon)
    connection.request("GET", "/v1/entries/x/content", headers=headers)
    response = connection.getresponse()
    found = response.status, response.read()
    connection.close()
    return found


def test_conditional_requests_check_etag(daemon: EmbeddedDaemon) -> None:
    digest = daemon.cache.import_bytes(b"new content", "x").digest
    etag = f'"{digest}"'
    assert get_content(daemon, {"Range": "bytes=4-", "If-Range": etag}) == (206, b"content")
    assert get_content(daemon, {"Range": "bytes=4-", "If-Range": '"old"'}) == (200, b"new content")
    assert get_content(daemon, {"If-Match": etag})[0] == 200
    assert get_content(daemon, {"If-Match": '"old"'})[0] == 409


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("GET", "/nowhere", 404),
        ("GET", "/v1%2Fstatus", 404),
        ("GET", "/v1/entries/x?version=1", 400),
        ("POST", "/v1/members", 400),
        ("GET", "/v1/members?exepct=3", 400),
        ("GET", "/v1/entries/x?tag=%FF", 400),
        ("GET", "/v1/entries/x?local=maybe", 400),
        ("GET", "/v1/entries/x?timeout_s=nan", 400),
    ],
)
def test_invalid_request_returns_error_status(
    daemon: EmbeddedDaemon, method: str, path: str, status: int
) -> None:
    connection = open_raw_connection(daemon)
    connection.request(method, path)
    assert connection.getresponse().status == status
    connection.close()


def open_raw_connection(daemon: EmbeddedDaemon) -> http.client.HTTPConnection:
    import socket

    connection = http.client.HTTPConnection("localhost", timeout=10)
    connection.sock = socket.socket(socket.AF_UNIX)
    with short_socket_path(daemon.home.control_path) as name:
        connection.sock.connect(name)
    return connection


def test_connection_is_reused_across_requests(daemon: EmbeddedDaemon) -> None:
    connection = open_raw_connection(daemon)
    for _ in range(3):
        connection.request("GET", "/health")
        assert json.loads(connection.getresponse().read()) == {"status": "ok"}
    connection.request("GET", "/v1/entries/none")
    assert connection.getresponse().read().startswith(b'{"error"')
    connection.request("GET", "/health")
    assert connection.getresponse().status == 200
    connection.close()


def test_server_survives_malformed_requests(daemon: EmbeddedDaemon, client: ControlClient) -> None:
    connection = open_raw_connection(daemon)
    connection.sock.sendall(b"\x00\xff garbage\r\n\r\n")
    assert connection.sock.recv(100).startswith(b"HTTP/1.1 400")
    connection.close()
    connection = open_raw_connection(daemon)
    connection.sock.sendall(b"GET /" + b"a" * 200_000 + b" HTTP/1.1\r\nHost: x\r\n\r\n")
    assert connection.sock.recv(100).startswith(b"HTTP/1.1 4")
    connection.close()
    assert call_api(client, "GET", "/health")


def test_invalid_request_body_is_rejected(client: ControlClient) -> None:
    with pytest.raises(UsageError, match="'overwrit'"):
        call_api(client, "POST", "/v1/entries/x/fetch", body={"overwrit": True})
    with pytest.raises(UsageError, match="application/octet-stream"):
        client.send(ImportRequest(cid="x"))


def test_request_fields_round_trip(daemon: EmbeddedDaemon, client: ControlClient) -> None:
    logs = [daemon.log_calls(name) for name in ("open_export", "import_file", "delete")]
    imported = ImportRequest(None, "x", pin=True, times=True, mtime_ns=-1)
    client.upload(imported, [b"data"])
    digest = daemon.cache.stat("x").digest
    fetched = FetchRequest(TaskQuery("x", digest=digest), link=True, umask=0o022)
    fetch_descriptors(client, replace(fetched, timeout_s=0.0))
    client.send(DeleteRequest(TaskQuery("x"), local=True, force=True, timeout_s=0))
    deleted = DeleteRequest(TaskQuery("x"), local=True, force=True, timeout_s=MAX_TIMEOUT_S)
    assert [log.requests for log in logs] == [[fetched], [imported], [deleted]]


@pytest.mark.parametrize(
    "fields",
    [
        {"if_version": "null"},
        {"copies": 0}, {"copies": 1001}, {"copies": "many"}, {"pin": "maybe"}, {"ttl_s": -1},
        {"times": "&"}, {"times": "A" * 4096},
        {"tag": 1}, {"timeout_s": "inf"}, {"min_copies": 2}, {"needed_by": ["00"]},
    ],
    ids=lambda fields: str(fields)[:20],
)  # fmt: skip
def test_invalid_field_values_are_rejected(
    client: ControlClient, fields: dict[str, object]
) -> None:
    with pytest.raises(UsageError, match=next(iter(fields))):
        call_api(client, "POST", "/v1/entries", body=fields)


def test_tag_without_cid_is_rejected(client: ControlClient) -> None:
    for method, path in (("GET", "/v1/ring"), ("POST", "/v1/verify")):
        with pytest.raises(UsageError, match="name"):
            call_api(client, method, path, query={"tag": "v1"})


@pytest.mark.slow
def test_recovery_validates_key_and_accepts_names_with_spaces(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    found_cluster(home)
    with EmbeddedDaemon(home) as founder:
        client = ControlClient(home)
        for key in ("0a", "no hex"):
            with pytest.raises(UsageError, match="root_key"):
                call_api(client, "POST", "/v1/recovery", body={"root_key": key})
        founder.add_peer(
            "build 7", call_api(client, "POST", "/v1/invites", body={"role": "peer"})["code"]
        )
        body = {"root_key": ROOT_SEED.hex(), "without": ["build 7"]}
        assert call_api(client, "POST", "/v1/recovery", body=body)["peers"] == []


@pytest.mark.slow
def test_batch_import_pairs_content_with_requests(
    daemon: EmbeddedDaemon, client: ControlClient
) -> None:
    entries = [(ImportRequest(cid=f"x{number}", pin=True), b"\n{}") for number in range(250)]
    replies = client.run_batch(BatchImportRequest(), entries)
    cids = [result.name for _, result in replies if isinstance(result, ImportResult)]
    assert cids == [f"x{number}" for number in range(250)]
    assert daemon.cache.read("x249") == b"\n{}"


@pytest.mark.parametrize("sizes", [[3] * 251, [4], [-1], [2**40], [None]])
def test_batch_import_is_rejected_when_sizes_are_invalid(
    daemon: EmbeddedDaemon, sizes: list[int | None]
) -> None:
    body = "".join(json.dumps({"name": "x", "bytes": size}) + "\nabc" for size in sizes)
    connection = open_raw_connection(daemon)
    connection.request("POST", "/v1/imports", body)
    assert connection.getresponse().status == 400
    connection.close()


def test_limits_can_be_read_and_changed(daemon: EmbeddedDaemon, client: ControlClient) -> None:
    body = {"upload_rate": "100MiB/s", "download_rate": "none", "max_uploads": 8}
    call_api(client, "PUT", "/v1/limits", body=body)
    expected = {"upload_rate": 100 * 2**20, "download_rate": None, "max_uploads": 8}
    assert call_api(client, "GET", "/v1/limits") == expected


@pytest.mark.parametrize("rate", ["fast", "1KiB/s", 5, -1, True])
def test_invalid_rate_is_rejected(client: ControlClient, rate: object) -> None:
    with pytest.raises(UsageError):
        call_api(client, "PUT", "/v1/limits", body={"upload_rate": rate})


def test_metrics_use_prometheus_text_format(daemon: EmbeddedDaemon) -> None:
    daemon.node.metrics.pieces_corrupt.inc(3)
    connection = open_raw_connection(daemon)
    connection.request("GET", "/metrics")
    assert b"gossipcache_pieces_corrupt_total 3.0\n" in connection.getresponse().read()
    connection.close()


@pytest.mark.slow
def test_client_disconnect_cancels_command(daemon: EmbeddedDaemon, client: ControlClient) -> None:
    exports = daemon.put_stalled("x")
    reply: list[Progress] = []

    def leave(event: Progress) -> None:
        reply.append(event)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fetch_descriptors(client, FETCH, leave)
    exports.wait_cancelled()


def test_client_disconnect_cancels_drain(
    daemon: EmbeddedDaemon, client: ControlClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    cancelled = threading.Event()

    async def drain(progress: ProgressCallback, **_options: bool) -> None:
        progress(Progress("draining", 0, 1))
        try:
            await trio.sleep_forever()
        finally:
            cancelled.set()

    def interrupt(_event: Progress) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(daemon.node, "drain", drain)
    with pytest.raises(KeyboardInterrupt):
        client.send(DrainRequest(), interrupt)
    assert cancelled.wait(10)
    daemon.wait_until_idle()
    assert call_api(client, "GET", "/health") == {"status": "ok"}


@pytest.mark.slow
def test_abort_cancels_running_call(daemon: EmbeddedDaemon, client: ControlClient) -> None:
    exports = daemon.put_stalled("x")
    with pytest.raises(NodeUnreachable):
        fetch_descriptors(client, FETCH, lambda _: client.abort())
    exports.wait_cancelled()


@pytest.mark.slow
def test_shutdown_interrupts_running_commands(
    daemon: EmbeddedDaemon, client: ControlClient
) -> None:
    exports = daemon.put_stalled("x")
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(fetch_descriptors, client, FETCH)
        exports.wait_started()
        daemon.stop()
        assert isinstance(call.exception(), Interrupted)


@pytest.mark.slow
def test_descriptor_passing_does_not_leak(client: ControlClient, tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(b"data")
    import_path(client, ImportRequest(tmp_path / "f", "x"))
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(20):
        import_path(client, ImportRequest(tmp_path / "f", "x"))
        (file,) = fetch_descriptors(client, FETCH)
        assert os.pread(file, 10, 0) == b"data"
        os.close(file)
        with (tmp_path / "f").open("rb") as unwanted, pytest.raises(EntryNotFound):
            client.send(FetchRequest(TaskQuery("y")), fds=[unwanted.fileno()])
        folder = os.open(tmp_path, os.O_RDONLY)
        with pytest.raises(UsageError):
            client.send(ImportRequest(cid="x"), fds=[folder])
        os.close(folder)
    assert len(os.listdir("/proc/self/fd")) <= before + 3, "a connection stays open"


@pytest.mark.slow
def test_passed_descriptor_is_closed_before_response(
    daemon: EmbeddedDaemon, client: ControlClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An open descriptor would make a following `umount` fail."""

    async def close_late(close: Callable[[], object]) -> None:
        await trio.sleep(0.1)
        close()

    monkeypatch.setattr("gossipcache.daemon.handlers.request_body.close_in_thread", close_late)
    path = tmp_path / "f"
    path.write_bytes(b"data")
    import_path(client, ImportRequest(path, "x"))
    assert str(path) not in list_open_files(os.getpid())
    settings = {"store.quota_bytes": "64KiB"}
    with EmbeddedDaemon(Home(tmp_path / "full"), settings) as full, path.open("r+b") as room:
        full.add_peer().put("x", bytes(DOWNLOADED_BYTES))
        assert fetch_descriptors(ControlClient(full.home), FETCH, None, room.fileno()) == []
        assert list_open_files(os.getpid()).count(str(path)) == 1


def test_stop_request_shuts_down_node(daemon: EmbeddedDaemon, client: ControlClient) -> None:
    assert call_api(client, "POST", "/v1/stop") == {"stopping": True}
    assert daemon.stopped.wait(10)
    with pytest.raises(NodeUnreachable):
        call_api(client, "GET", "/health")


async def test_shared_socket_cannot_be_taken_from_running_node(tmp_path: Path) -> None:
    shared, homes = tmp_path / "shared", [Home(tmp_path / name) for name in ("one", "two")]
    for home in homes:
        home.prepare()
    one, two = (ControlServer(home, Mock(Node, metrics=Metrics()), lambda: None) for home in homes)
    async with trio.open_nursery() as nursery:
        await nursery.start(one.serve, shared)
        with pytest.raises(ExceptionGroup) as caught:
            await nursery.start(two.serve, shared)
        assert str(shared) in str(unwrap_single_error(caught.value))
        nursery.cancel_scope.cancel()
    async with trio.open_nursery() as nursery:
        await nursery.start(two.serve, shared)
        nursery.cancel_scope.cancel()


async def test_wait_idle_returns_after_timeout(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    server = ControlServer(Home(tmp_path), Mock(Node, metrics=Metrics()), lambda: None)
    start = trio.current_time()
    await server.wait_idle(1800)
    assert trio.current_time() - start == pytest.approx(1800)


@pytest.mark.slow
async def test_socket_is_retired_only_without_pending_clients(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    home.prepare()
    server, client = (
        ControlServer(
            home,
            Mock(Node, metrics=Metrics(), name_offline_machines=lambda outcome: outcome),
            lambda: None,
        ),
        ControlClient(home),
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(server.serve)
        assert client.is_node_listening()
        call = partial(call_api, client, "GET", "/health")
        nursery.start_soon(partial(trio.to_thread.run_sync, call))
        assert not await server.remove_socket_if_idle()
        assert ControlClient(home).is_node_listening()
        assert await server.remove_socket_if_idle()
        assert not ControlClient(home).is_node_listening()
        nursery.cancel_scope.cancel()


async def test_shutdown_during_retirement_removes_socket(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    home.prepare()
    server = ControlServer(home, Mock(Node, metrics=Metrics()), lambda: None)
    async with trio.open_nursery() as nursery:
        await nursery.start(server.serve)
        with trio.move_on_after(0.1):
            await server.remove_socket_if_idle()
        nursery.cancel_scope.cancel()
    assert [path.name for path in home.path.iterdir()] == ["version"]


async def test_wait_idle_allows_extra_time_for_first_request(
    tmp_path: Path, autojump_clock: trio.testing.MockClock
) -> None:
    server = ControlServer(Home(tmp_path), Mock(Node, metrics=Metrics()), lambda: None)
    start = trio.current_time()
    await server.wait_idle(0.2)
    assert trio.current_time() - start == pytest.approx(FIRST_REQUEST_GRACE_S)
