"""Tests for HTTP parsing and connection reuse, against the control server and scripted sockets."""

import os
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from gossipcache.client.commands.import_.command import import_path
from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.deadline import Deadline, ResponseDeadline
from gossipcache.client.transport.http import HttpConnection, MalformedResponse
from gossipcache.errors import Busy, EntryNotFound, GossipcacheError, NodeUnreachable
from gossipcache.home.directory import Home, short_socket_path
from gossipcache.home.node_lock import lock_node
from gossipcache.httpd.ndjson import encode_line
from gossipcache.model.results import ImportResult
from gossipcache.requests import ContentRequest, FetchRequest, ImportRequest, StatRequest, TaskQuery
from tests.control import call_api
from tests.embedded import EmbeddedDaemon, fetch_descriptors
from tests.fakes.forked import forked_child

JSON_RESPONSE = b'HTTP/1.1 200 \r\nContent-Length: 14\r\n\r\n{"status":"o"}'


@contextmanager
def scripted_server(home: Home, *scripts: tuple[bytes, ...]) -> Iterator[list[int]]:
    """Run a server that sends each tuple of responses on its own connection, then closes it.

    Yields the number of requests received so far on each connection.
    """
    home.prepare()
    request_counts: list[int] = []
    listening = socket.socket(socket.AF_UNIX)
    with short_socket_path(home.control_path) as name:
        listening.bind(name)
    listening.listen()

    def serve() -> None:
        for responses in scripts:
            connection, _ = listening.accept()
            request_counts.append(0)
            with connection:
                for response in responses:
                    while not connection.recv(65536).endswith(b"\r\n\r\n"):
                        pass
                    request_counts[-1] += 1
                    connection.sendall(response)

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield request_counts
    finally:
        thread.join(10)
        listening.close()
        assert not thread.is_alive()


def test_sequential_calls_reuse_connection(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    with scripted_server(home, (JSON_RESPONSE,) * 3) as request_counts:
        client = ControlClient(home)
        for _ in range(3):
            call_api(client, "GET", "/health")
        assert request_counts == [3]


def test_connection_is_not_reused_after_server_closes_it(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    with scripted_server(home, (JSON_RESPONSE,), (JSON_RESPONSE,)) as request_counts:
        client = ControlClient(home)
        call_api(client, "GET", "/health")
        while client.has_idle_connection():
            pass
        call_api(client, "GET", "/health")
        assert request_counts == [1, 1]


def test_connection_close_header_is_honored(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    closing = JSON_RESPONSE.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n")
    with scripted_server(home, (closing,)):
        client = ControlClient(home)
        call_api(client, "GET", "/health")
        assert not client.has_idle_connection()


REQUEST_TIMEOUT_RESPONSE = b"HTTP/1.1 408 \r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


def test_request_is_retried_when_it_races_with_idle_close(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    result = ImportResult("x", "", "", 0, "", 0, 0, "", 0, False, 0.0)
    line = encode_line({"result": result})
    continue_response = b"HTTP/1.1 100 \r\n\r\n"
    with scripted_server(
        home,
        (JSON_RESPONSE, REQUEST_TIMEOUT_RESPONSE),
        (JSON_RESPONSE, REQUEST_TIMEOUT_RESPONSE),
        (continue_response, b"HTTP/1.1 200 \r\nContent-Length: %d\r\n\r\n%b" % (len(line), line)),
    ) as request_counts:
        client = ControlClient(home)
        call_api(client, "GET", "/health")
        call_api(client, "POST", "/v1/gc")
        once = iter([b"a body ", b"that can be read once only"])
        assert client.upload(ImportRequest(), once) == result
        assert request_counts == [2, 2, 2]


def test_delete_is_not_retried_when_response_is_lost(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    with scripted_server(home, (JSON_RESPONSE, b""), (JSON_RESPONSE, b"")) as request_counts:
        client = ControlClient(home)
        call_api(client, "GET", "/health")
        call_api(client, "GET", "/health")
        with pytest.raises(NodeUnreachable):
            call_api(client, "DELETE", "/v1/entries/x")
        assert request_counts == [2, 2]


def test_idle_connections_are_evicted_at_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossipcache.daemon.listeners.MAX_LOCAL_CONNECTIONS", 2)
    with EmbeddedDaemon(Home(tmp_path / "home")) as daemon:
        clients = [ControlClient(daemon.home) for _ in range(5)]
        for _ in range(3):
            for client in clients:
                call_api(client, "GET", "/health")
        assert clients[-1].has_idle_connection()
        for client in clients:
            client.close()


def test_queued_call_gets_first_free_slot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossipcache.daemon.listeners.MAX_LOCAL_CONNECTIONS", 1)
    monkeypatch.setattr("gossipcache.httpd.connection.CONNECTION_SLOT_TIMEOUT_S", 60.0)
    with EmbeddedDaemon(Home(tmp_path / "home")) as daemon, ThreadPoolExecutor(1) as pool:
        waiting: list[Future[dict[str, object]]] = []

        def parts() -> Iterator[bytes]:
            waiting.append(pool.submit(call_api, ControlClient(daemon.home), "GET", "/health"))
            daemon.wait_until_idle()
            yield b"content"

        client = ControlClient(daemon.home)
        client.upload(ImportRequest(cid="x"), parts())
        assert waiting[0].result(10) == {"status": "ok"}


def test_call_raises_busy_when_all_slots_are_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossipcache.daemon.listeners.MAX_LOCAL_CONNECTIONS", 1)
    monkeypatch.setattr("gossipcache.httpd.connection.CONNECTION_SLOT_TIMEOUT_S", 0.01)
    with EmbeddedDaemon(Home(tmp_path / "home")) as daemon:

        def parts() -> Iterator[bytes]:
            with pytest.raises(Busy):
                call_api(ControlClient(daemon.home), "GET", "/health")
            yield b"content"

        ControlClient(daemon.home).upload(ImportRequest(cid="x"), parts())


@pytest.mark.parametrize(
    "response",
    [
        b"",
        b"SMTP ready\r\n",
        b"HTTP/1.1 200 \r\n\r\n",
        b"HTTP/1.1 200 \r\nContent-Length: x\r\n\r\n",
        b"HTTP/1.1 200 \r\nContent-Length: 99\r\n\r\n{}",
        b"HTTP/1.1 200 \r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n{}\r\n0\r\n\r\n",
        b"HTTP/1.1 200 \r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}",
        b"HTTP/1.1 200 \r\nTransfer-Encoding: chunked\r\n\r\n1\r\n{}\r\n0\r\n\r\n",
        b"HTTP/1.1 200 \r\n" + b"a: b\r\n" * 101 + b"\r\n",
    ],
)
def test_malformed_response_raises_node_unreachable(tmp_path: Path, response: bytes) -> None:
    home = Home(tmp_path / "home")
    with scripted_server(home, (response,)):
        client = ControlClient(home)
        with pytest.raises(NodeUnreachable):
            call_api(client, "GET", "/health")
        assert not client.has_idle_connection()


def test_read_line_spans_chunk_boundaries(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    head = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 \r\nTransfer-Encoding: chunked\r\n\r\n"
    body = b'{"result":\n'
    chunks = b"".join(b"1\r\n%c\r\n" % byte for byte in body) + b"4;x=y\r\n1}\nz\r\n0\r\n\r\n"
    with scripted_server(home, (head + chunks,)):
        connection = HttpConnection(home, 10)
        response = connection.send_request("GET", "/", None, {}, ResponseDeadline(Deadline(10)))
        assert [response.read_line() for _ in range(4)] == [body, b"1}\n", b"z", b""]
        assert response.is_complete
        assert connection.reusable
        connection.close()


def test_connection_is_discarded_when_request_body_raises(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")

    def parts() -> Iterator[bytes]:
        yield b"one"
        raise ZeroDivisionError

    with EmbeddedDaemon(home):
        client = ControlClient(home)
        with pytest.raises(ZeroDivisionError):
            client.upload(ImportRequest(cid="x"), parts())
        assert not client.has_idle_connection()


@pytest.mark.slow
def test_connection_is_reusable_after_errors_and_large_responses(tmp_path: Path) -> None:
    with EmbeddedDaemon(Home(tmp_path / "home")) as daemon:
        daemon.put("x", bytes(3_000_000))
        client = ControlClient(daemon.home)
        with pytest.raises(EntryNotFound):
            client.send(StatRequest(TaskQuery("y")))
        assert client.has_idle_connection()
        content = b"".join(client.stream_content(ContentRequest(TaskQuery("x"))))
        assert content == bytes(3_000_000)
        assert client.has_idle_connection()
        assert import_path(client, ImportRequest(Path(__file__))).size
        assert client.has_idle_connection()
        client.close()


def test_client_reconnects_after_node_restart(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    client = ControlClient(home)
    for _ in range(2):
        with EmbeddedDaemon(home):
            call_api(client, "GET", "/health")
    with pytest.raises(NodeUnreachable):
        call_api(client, "GET", "/health")


@pytest.mark.slow
def test_client_is_thread_safe(tmp_path: Path) -> None:
    with EmbeddedDaemon(Home(tmp_path / "home")) as daemon:
        cids = [f"task {number % 10}" for number in range(200)]
        for cid in set(cids):
            daemon.put(cid, b"data")
        client = ControlClient(daemon.home)
        with ThreadPoolExecutor(8) as pool:
            found = pool.map(lambda cid: client.send(StatRequest(TaskQuery(cid))).name, cids)
            assert list(found) == cids


def test_aborted_client_rejects_further_calls(tmp_path: Path) -> None:
    with EmbeddedDaemon(Home(tmp_path / "home")) as daemon:
        client = ControlClient(daemon.home)
        call_api(client, "GET", "/health")
        client.abort()
        with pytest.raises(GossipcacheError):
            call_api(client, "GET", "/health")


def test_truncated_status_line_is_malformed(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    with scripted_server(home, (b"HTTP/1.1 200",)):
        connection = HttpConnection(home, 10)
        with pytest.raises(MalformedResponse):
            connection.send_request("GET", "/", None, {}, ResponseDeadline(Deadline(10)))
        connection.close()


@pytest.mark.slow
def test_interrupt_cancels_call_when_forked_child_holds_socket(tmp_path: Path) -> None:
    with EmbeddedDaemon(Home(tmp_path / "home")) as daemon, ExitStack() as children:
        exports = daemon.put_stalled("x")

        def interrupt(_event: object) -> None:
            children.enter_context(forked_child())
            raise KeyboardInterrupt

        client = ControlClient(daemon.home)
        with pytest.raises(KeyboardInterrupt):
            fetch_descriptors(client, FetchRequest(TaskQuery("x")), interrupt)
        exports.wait_cancelled()


def test_forked_child_opens_own_connections(tmp_path: Path) -> None:
    with EmbeddedDaemon(Home(tmp_path / "home")) as daemon:
        client = ControlClient(daemon.home)
        call_api(client, "GET", "/health")
        pid = os.fork()
        if not pid:
            connected = client.has_idle_connection()
            client.close()
            done = call_api(client, "GET", "/health", timeout_s=10) == {"status": "ok"}
            os._exit(0 if done and not connected else 1)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
        assert client.has_idle_connection()
        assert call_api(client, "GET", "/health") == {"status": "ok"}


def test_client_falls_back_to_system_node_when_user_runs_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def find_responder(home: Home) -> str:
        client = ControlClient(home)
        try:
            call_api(client, "GET", "/health")
        except NodeUnreachable:
            return "none"
        return "machine" if client.uses_system_node else "user"

    own = Home(tmp_path / "own", is_default=True)
    with EmbeddedDaemon(Home(tmp_path / "machine")) as daemon:
        monkeypatch.setattr(
            "gossipcache.client.transport.http.SYSTEM_SOCKET", daemon.home.control_path
        )
        assert find_responder(own) == "machine"
        assert find_responder(Home(own.path)) == "none", "an explicit home has no fallback"
        with EmbeddedDaemon(own):
            assert find_responder(own) == "user"
        assert find_responder(own) == "machine"
        with lock_node(own):
            assert find_responder(own) == "none", "the user's node is starting"
    assert find_responder(own) == "none"
