"""Connections to a node that are used again, against the real control server and bare sockets."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from gossipcache.client.api import ControlClient, task_path
from gossipcache.client.http import HttpConnection, MalformedResponse
from gossipcache.errors import Busy, GossipcacheError, NodeUnreachable, TaskNotFound
from gossipcache.home.directory import Home
from gossipcache.requests import FetchRequest, ImportRequest, TaskQuery
from tests.fakes.forked import forked_child
from tests.fakes.served import served

JSON_ANSWER = b'HTTP/1.1 200 \r\nContent-Length: 14\r\n\r\n{"status":"o"}'


@contextmanager
def scripted(home: Home, *answers: tuple[bytes, ...]) -> Iterator[list[int]]:
    """A server that gives the answers of each tuple on one connection, then closes it; yields
    how many requests each connection has brought so far."""
    home.prepare()
    seen: list[int] = []
    listening = socket.socket(socket.AF_UNIX)
    listening.bind(str(home.control_path))
    listening.listen()

    def serve() -> None:
        for scripts in answers:
            connection, _ = listening.accept()
            seen.append(0)
            with connection:
                for answer in scripts:
                    while not connection.recv(65536).endswith(b"\r\n\r\n"):
                        pass
                    seen[-1] += 1
                    connection.sendall(answer)

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield seen
    finally:
        thread.join(10)
        listening.close()
        assert not thread.is_alive()


def test_calls_one_after_the_other_share_a_connection(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    with scripted(home, (JSON_ANSWER,) * 3) as seen:
        client = ControlClient(home)
        for _ in range(3):
            client.call("GET", "/health")
        assert seen == [3]


def test_a_connection_that_the_node_closed_is_not_used_again(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    with scripted(home, (JSON_ANSWER,), (JSON_ANSWER,)) as seen:
        client = ControlClient(home)
        client.call("GET", "/health")
        while client.is_connected():
            pass
        client.call("GET", "/health")
        assert seen == [1, 1]


def test_a_node_that_says_close_is_taken_at_its_word(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    closing = JSON_ANSWER.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n")
    with scripted(home, (closing,)):
        client = ControlClient(home)
        client.call("GET", "/health")
        assert not client.is_connected()


NOT_READ = b"HTTP/1.1 408 \r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


def test_a_request_that_crosses_with_the_nodes_close_is_sent_again(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    result = b'HTTP/1.1 200 \r\nContent-Length: 14\r\n\r\n{"result": {}}'
    asks_for_body = b"HTTP/1.1 100 \r\n\r\n"
    with scripted(
        home,
        (JSON_ANSWER, NOT_READ),
        (JSON_ANSWER, NOT_READ),
        (asks_for_body, result.replace(b"14", b"15") + b"\n"),
    ) as seen:
        client = ControlClient(home)
        client.call("GET", "/health")
        client.call("POST", "/v1/gc")
        once = iter([b"a body ", b"that can be read once only"])
        assert client.upload("/v1/tasks", query={}, parts=once) == {}
        assert seen == [2, 2, 2]


def test_what_the_node_may_have_done_is_not_asked_for_twice(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    with scripted(home, (JSON_ANSWER, b""), (JSON_ANSWER, b"")) as seen:
        client = ControlClient(home)
        client.call("GET", "/health")
        client.call("GET", "/health")
        with pytest.raises(NodeUnreachable):
            client.call("DELETE", "/v1/tasks/x")
        assert seen == [2, 2]


def test_idle_clients_make_room_for_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossipcache.daemon.listeners.MAX_LOCAL_CONNECTIONS", 2)
    with served(Home(tmp_path / "home")) as fake:
        clients = [ControlClient(fake.home) for _ in range(5)]
        for _ in range(3):
            for client in clients:
                client.call("GET", "/health")
        assert clients[-1].is_connected()
        for client in clients:
            client.close()


def test_a_call_that_waits_for_a_place_gets_the_first_that_is_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossipcache.daemon.listeners.MAX_LOCAL_CONNECTIONS", 1)
    monkeypatch.setattr("gossipcache.httpd.connection.SLOT_TIMEOUT_S", 60.0)
    with served(Home(tmp_path / "home")) as fake, ThreadPoolExecutor(1) as pool:
        waiting: list[Future[dict[str, object]]] = []

        def parts() -> Iterator[bytes]:
            waiting.append(pool.submit(ControlClient(fake.home).call, "GET", "/health"))
            fake.wait_settled()
            yield b"content"

        client = ControlClient(fake.home)
        client.upload("/v1/tasks", query={"cid": "x"}, parts=parts())
        assert waiting[0].result(10) == {"status": "ok"}


def test_a_call_is_refused_while_all_places_are_busy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossipcache.daemon.listeners.MAX_LOCAL_CONNECTIONS", 1)
    monkeypatch.setattr("gossipcache.httpd.connection.SLOT_TIMEOUT_S", 0.01)
    with served(Home(tmp_path / "home")) as fake:

        def parts() -> Iterator[bytes]:
            with pytest.raises(Busy, match="1 are already running"):
                ControlClient(fake.home).call("GET", "/health")
            yield b"content"

        ControlClient(fake.home).upload("/v1/tasks", query={"cid": "x"}, parts=parts())


@pytest.mark.parametrize(
    "answer",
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
def test_what_is_no_whole_answer_is_an_error(tmp_path: Path, answer: bytes) -> None:
    home = Home(tmp_path / "home")
    with scripted(home, (answer,)):
        client = ControlClient(home)
        with pytest.raises(NodeUnreachable):
            client.call("GET", "/health")
        assert not client.is_connected()


def test_lines_may_be_split_over_chunks_in_any_way(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    head = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 \r\nTransfer-Encoding: chunked\r\n\r\n"
    body = b'{"result":\n'
    chunks = b"".join(b"1\r\n%c\r\n" % byte for byte in body) + b"4;x=y\r\n1}\nz\r\n0\r\n\r\n"
    with scripted(home, (head + chunks,)):
        connection = HttpConnection(home)
        connection.connect(10)
        answer = connection.send_request("GET", "/", None, {}, 10)
        assert [answer.read_line() for _ in range(4)] == [body, b"1}\n", b"z", b""]
        assert answer.is_complete
        assert connection.reusable
        connection.close()


def test_a_broken_body_of_a_request_spoils_the_connection(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")

    def parts() -> Iterator[bytes]:
        yield b"one"
        raise ValueError("no more")

    with served(home):
        client = ControlClient(home)
        with pytest.raises(ValueError, match="no more"):
            client.upload("/v1/tasks", query={"cid": "x"}, parts=parts())
        assert not client.is_connected()


def test_errors_and_long_answers_leave_the_connection_good(tmp_path: Path) -> None:
    with served(Home(tmp_path / "home")) as fake:
        fake.node.tasks["x", ""] = bytes(3_000_000)
        client = ControlClient(fake.home)
        with pytest.raises(TaskNotFound):
            client.call("GET", task_path("y"))
        assert client.is_connected()
        content = b"".join(client.stream_content(task_path("x", "content"), query={}))
        assert content == bytes(3_000_000)
        assert client.is_connected()
        assert client.import_path(ImportRequest(Path(__file__)))["size"]
        assert client.is_connected()
        client.close()


def test_a_node_that_was_started_again_is_found(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    client = ControlClient(home)
    for _ in range(2):
        with served(home):
            client.call("GET", "/health")
    with pytest.raises(NodeUnreachable, match="no node is running"):
        client.call("GET", "/health")


def test_many_threads_share_a_client(tmp_path: Path) -> None:
    with served(Home(tmp_path / "home")) as fake:
        cids = [f"task {number}" for number in range(200)]
        for cid in cids:
            fake.node.tasks[cid, ""] = b"data"
        client = ControlClient(fake.home)
        with ThreadPoolExecutor(8) as pool:
            found = pool.map(lambda cid: client.call("GET", task_path(cid))["cid"], cids)
            assert list(found) == cids


def test_an_aborted_client_gives_no_connection_back(tmp_path: Path) -> None:
    with served(Home(tmp_path / "home")) as fake:
        client = ControlClient(fake.home)
        client.call("GET", "/health")
        client.abort()
        with pytest.raises(GossipcacheError):
            client.call("GET", "/health")


def test_half_a_head_is_no_answer(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    with scripted(home, (b"HTTP/1.1 200",)):
        connection = HttpConnection(home)
        connection.connect(10)
        with pytest.raises(MalformedResponse):
            connection.send_request("GET", "/", None, {}, 10)
        connection.close()


def test_a_call_ends_though_a_forked_child_lives(tmp_path: Path) -> None:
    with served(Home(tmp_path / "home")) as fake, ExitStack() as children:
        fake.node.tasks["x", ""] = b"data"
        fake.node.hang = True

        def interrupt(_event: dict[str, object]) -> None:
            children.enter_context(forked_child())
            raise KeyboardInterrupt

        client = ControlClient(fake.home)
        with pytest.raises(KeyboardInterrupt):
            client.fetch(FetchRequest(TaskQuery("x")), interrupt)
        fake.wait_for(fake.node.cancelled)


def test_a_forked_child_has_connections_of_its_own(tmp_path: Path) -> None:
    with served(Home(tmp_path / "home")) as fake:
        client = ControlClient(fake.home)
        client.call("GET", "/health")
        pid = os.fork()
        if not pid:
            connected = client.is_connected()
            client.close()
            done = client.call("GET", "/health", timeout_s=10) == {"status": "ok"}
            os._exit(0 if done and not connected else 1)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
        assert client.is_connected()
        assert client.call("GET", "/health") == {"status": "ok"}


def test_the_node_of_the_machine_answers_while_the_user_runs_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def asked(home: Home) -> str:
        client = ControlClient(home)
        try:
            client.call("GET", "/health")
        except NodeUnreachable:
            return "none"
        return "machine" if client.uses_system_node else "user"

    own = Home(tmp_path / "own", is_default=True)
    with served(Home(tmp_path / "machine")) as fake:
        monkeypatch.setattr("gossipcache.client.http.SYSTEM_SOCKET", fake.home.control_path)
        assert asked(own) == "machine"
        assert asked(Home(own.path)) == "none", "the user has named this home"
        with served(own):
            assert asked(own) == "user"
        assert asked(own) == "machine"
        with own.lock_node():
            assert asked(own) == "none", "the node of the user is about to serve"
    assert asked(own) == "none"
