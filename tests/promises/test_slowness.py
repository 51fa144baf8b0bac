"""Promise 3: only silence means that a machine is gone. Time in a queue is no silence.

Each condition has two sides: what must succeed however slowly, and what must still fail in time.
"""

import http.client
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
import trio

from gossipcache import Cache
from gossipcache.client.transport import api
from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.deadline import Deadline
from gossipcache.client.transport.http import HUNG_NODE_HINT
from gossipcache.daemon import listeners
from gossipcache.errors import Busy, NodeUnreachable, TimedOut, make_queue_timeout_error
from gossipcache.home.directory import Home
from gossipcache.httpd import connection
from gossipcache.node import node as node_module
from gossipcache.requests import (
    BatchImportRequest,
    ClaimRequest,
    ImportRequest,
    StatRequest,
    TaskQuery,
)
from gossipcache.system.work_queue import Job
from gossipcache.testing import cluster
from sim.cluster.cluster import SimCluster
from sim.faults.injection.injector import FaultInjector
from sim.faults.process import Pause
from sim.network.impairment import Impairment
from sim.scenarios.slowness import FILE_BYTES, delay_uplink, run_each_command
from tests.e2e.cluster import wait_until
from tests.embedded import EmbeddedDaemon, read_metrics
from tests.gateway.conftest import GatewayClient
from tests.node.harness import run_in_cluster

LIMIT_S = 60.0
QUEUE_TIMEOUT = make_queue_timeout_error()


# A round trip of two seconds. The scenario `slow-round-trip` has a cluster of two.


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "peers", "is_firewalled"),
    [(2, 0, True), (6, 0, False), (2, 1, True)],
    ids=["two, one behind a firewall", "six", "a peer behind a firewall"],
)
def test_each_command_succeeds_when_a_laptop_is_slow(
    nodes: int, peers: int, is_firewalled: bool
) -> None:
    async def test(world: SimCluster) -> None:
        laptop = list(world.machines)[-1]
        if is_firewalled:
            targets = frozenset([world.machines[laptop].ip])
            world.fabric.add_impairment(Impairment(targets=targets, full_backlog=True))
        await delay_uplink(world, laptop)
        if peers:  # Nobody probes a peer, so only a request can show that it is slow.
            await world.run_on_node("n0", lambda node: node.services.health.measure_clock_skews())
        await run_each_command(world, writer=laptop, reader="n0")
        await run_each_command(world, writer="n0", reader=laptop)

    run_in_cluster(test, nodes, peers, prefixes=("small", "file", "twice", "copy"))


@pytest.mark.slow
def test_slow_holder_is_given_up_when_it_falls_silent() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "file", FILE_BYTES)
        await delay_uplink(world, "n1")
        await FaultInjector(world).inject(Pause(node="n1", for_s=10 * LIMIT_S))
        with trio.fail_after(LIMIT_S), pytest.raises(NodeUnreachable, match="n1"):
            await world.export("n0", "file", timeout_s=2 * LIMIT_S)
        assert world.nodes_considering_down("n1") == ["n0"]

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_status_and_stat_end_truthfully_when_a_slow_holder_falls_silent() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "file", FILE_BYTES)
        await delay_uplink(world, "n1")
        await FaultInjector(world).inject(Pause(node="n1", for_s=10 * LIMIT_S))
        with trio.fail_after(3.0):  # `doctor` waits this long for its own node.
            await world.run_on_node("n0", lambda node: node.services.status_poller.collect())
        with pytest.raises(NodeUnreachable, match="n1"):
            await world.stat("n0", "file", timeout_s=LIMIT_S)

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_deadline_is_not_extended_when_a_laptop_is_slow() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n1", "file", FILE_BYTES)
        await delay_uplink(world, "n1")
        with trio.fail_after(1.1), pytest.raises(TimedOut):
            await world.stat("n0", "file", timeout_s=1.0)

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_slow_scheduler_leaves_time_for_a_cached_export_when_it_falls_silent() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "file", FILE_BYTES)
        await delay_uplink(world, "n1")
        await FaultInjector(world).inject(Pause(node="n1", for_s=10 * LIMIT_S))
        assert (await world.export("n0", "file", timeout_s=5.0)).warnings

    run_in_cluster(test, nodes=2)


# The queue of requests


@pytest.mark.slow
@pytest.mark.parametrize(("is_slow", "expected_s"), [(False, 0.5), (True, 4.0)])
def test_full_window_is_kept_longer_while_a_scheduler_is_slow(
    is_slow: bool, expected_s: float
) -> None:
    async def test(world: SimCluster) -> None:
        if is_slow:
            await delay_uplink(world, "n1")
        queue, started_at = world.node("n0").request_queue, trio.current_time()
        for _ in range(node_module.MAX_WORKING_REQUESTS + 1):
            await queue.enter(Job())
        assert trio.current_time() - started_at == pytest.approx(expected_s, abs=0.01)

    run_in_cluster(test, nodes=2)


@pytest.fixture
def narrow_daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[EmbeddedDaemon]:
    """Run a node with the entry `x`, and a window of one place that no request loses."""
    monkeypatch.setattr(node_module, "MAX_WORKING_REQUESTS", 1)
    monkeypatch.setattr(node_module.Node, "_compute_patience_s", lambda _node: 10 * LIMIT_S)
    with EmbeddedDaemon(Home(tmp_path / "home")) as daemon:
        daemon.put("x", b"data")
        yield daemon


@contextmanager
def pause_import(daemon: EmbeddedDaemon) -> Iterator[None]:
    with closing(ControlClient(daemon.home).start_upload(ImportRequest(cid="paused"))):
        yield


def write_file(cache: Cache, timeout_s: float) -> None:
    with cache.open("new", "wb", timeout_s=timeout_s) as file:
        file.write(b"data")


QUEUED_CALLS: dict[str, Callable[[Cache, float], object]] = {
    "stat": lambda cache, timeout_s: cache.stat("x", timeout_s=timeout_s),
    "list": lambda cache, timeout_s: cache.list(timeout_s=timeout_s),
    "read": lambda cache, timeout_s: cache.read("x", timeout_s=timeout_s),
    "import_bytes": lambda cache, timeout_s: cache.import_bytes(
        b"data", "new", timeout_s=timeout_s
    ),
    "open": write_file,
    "delete": lambda cache, timeout_s: cache.delete("x", timeout_s=timeout_s),
}


@pytest.mark.slow
def test_call_says_so_and_changes_nothing_when_its_deadline_expires_in_the_queue(
    narrow_daemon: EmbeddedDaemon,
) -> None:
    cache = narrow_daemon.cache
    with pause_import(narrow_daemon):
        for name, call in QUEUED_CALLS.items():
            with pytest.raises(TimedOut) as caught:
                call(cache, 0.5)
            assert caught.value.hint == QUEUE_TIMEOUT.hint, name
    assert narrow_daemon.read_all() == {("x", ""): b"data"}


@pytest.mark.slow
def test_time_in_the_queue_does_not_count_against_a_default_timeout(
    narrow_daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api, "RESPONSE_GRACE_S", 0.5)
    client, request = ControlClient(narrow_daemon.home), StatRequest(TaskQuery("x"))
    with ThreadPoolExecutor(2) as pool:
        with pause_import(narrow_daemon):
            stat = pool.submit(client.send, request, timeout_s=0.5)
            write = pool.submit(write_file, narrow_daemon.cache, LIMIT_S)
            time.sleep(2.0)
            assert "gossipcache_requests_waiting 2.0" in read_metrics(narrow_daemon.home)
            assert narrow_daemon.cache.members()
        assert stat.result().size == 4
        write.result()


@pytest.mark.slow
def test_long_batch_says_so_when_its_deadline_expires_in_the_queue(
    narrow_daemon: EmbeddedDaemon,
) -> None:
    entries = [(ImportRequest(cid=str(number)), bytes(2**20)) for number in range(8)]
    client = ControlClient(narrow_daemon.home).with_deadline(Deadline(2.0))
    with pause_import(narrow_daemon), pytest.raises(TimedOut) as caught:
        list(client.run_batch(BatchImportRequest(), entries))
    assert caught.value.hint == QUEUE_TIMEOUT.hint


@pytest.mark.slow
def test_default_timeout_applies_again_when_the_node_hangs_with_a_queue(
    narrow_daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api, "RESPONSE_GRACE_S", 0.5)
    monkeypatch.setattr("gossipcache.client.transport.http.HEALTH_CHECK_INTERVAL_S", 0.5)
    client, request = ControlClient(narrow_daemon.home), StatRequest(TaskQuery("x"))
    with ThreadPoolExecutor(1) as pool, pause_import(narrow_daemon):
        stat = pool.submit(client.send, request, timeout_s=2.0)
        while "gossipcache_requests_waiting 1.0" not in read_metrics(narrow_daemon.home):
            assert not stat.done()
        narrow_daemon.freeze()
        error = stat.exception(LIMIT_S)
    assert isinstance(error, TimedOut)
    assert error.hint == HUNG_NODE_HINT


# The limit on connections


@pytest.mark.slow
def test_calls_wait_for_a_connection_while_the_node_is_working(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listeners, "MAX_LOCAL_CONNECTIONS", 1)
    monkeypatch.setattr(connection, "CONNECTION_SLOT_TIMEOUT_S", 0.1)
    with EmbeddedDaemon(Home(tmp_path / "home")) as daemon, ThreadPoolExecutor(6) as pool:
        daemon.put("x", b"data")
        exports = daemon.put_stalled("stalled")
        slow_call = pool.submit(daemon.cache.export, "stalled", tmp_path / "out", timeout_s=3.0)
        exports.wait_started()
        # One of these holds the only place for waiting connections, and the others try again.
        reads = [pool.submit(daemon.cache.read, "x") for _ in range(5)]
        assert isinstance(slow_call.exception(), TimedOut)
        assert [read.result() for read in reads] == [b"data"] * 5


@pytest.mark.slow
def test_call_raises_busy_when_claims_hold_every_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listeners, "MAX_LOCAL_CONNECTIONS", 1)
    monkeypatch.setattr(connection, "CONNECTION_SLOT_TIMEOUT_S", 0.1)
    with EmbeddedDaemon(Home(tmp_path / "home")) as daemon:
        claim = ControlClient(daemon.home).open_claim(ClaimRequest(TaskQuery("x")), None)
        with claim, pytest.raises(Busy):
            daemon.cache.import_bytes(b"data", "x", timeout_s=LIMIT_S)


# Real processes


@pytest.mark.slow
def test_gateway_serves_every_request_when_500_connections_ask_at_once(tmp_path: Path) -> None:
    count, content = 500, os.urandom(300_000)
    files = [(tmp_path / str(number), f"data/{number}") for number in range(count)]
    for path, name in files:
        path.write_bytes(name.encode() + content)
    all_connected = threading.Barrier(count)
    with cluster(2, {"gateway.listen": "127.0.0.1:0"}) as (holder, reader):
        holder.import_files(files)
        address = GatewayClient(reader).address

        def get(name: str) -> bool:
            with closing(http.client.HTTPConnection(address)) as client:
                client.connect()
                all_connected.wait(LIMIT_S)
                client.request("GET", f"/cache/{name}")
                return client.getresponse().read() == name.encode() + content

        with ThreadPoolExecutor(count) as pool:
            results = [pool.submit(get, name) for _, name in files]
            while "gossipcache_requests_waiting 0.0" in read_metrics(Home(reader.home)):
                assert not all(result.done() for result in results), "no request was queued"
            assert all(result.result() for result in results)


GATEWAY_BURST = r"""
import socket, sys
sockets = [socket.create_connection(sys.argv[1].split(":")) for _ in range(int(sys.argv[2]))]
for one in sockets:
    one.sendall(b"HEAD /cache/cached HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
    one.recv(4096)
for one in sockets:
    one.sendall(b"GET /cache/large HTTP/1.1\r\nHost: 127.0.0.1\r\nRange: bytes=-1000\r\n\r\n")
sys.stdin.read()
"""


@pytest.mark.slow
def test_gateway_serves_another_process_before_a_long_queue_has_ended() -> None:
    count = 400
    settings = {"gateway.listen": "127.0.0.1:0", "transfer.upload_rate": "16KiB/s"}
    with cluster(2, settings) as (holder, reader):
        holder.import_bytes(os.urandom(32 * 2**20), "large")
        reader.import_bytes(b"small", "cached")
        address = GatewayClient(reader).address

        def count_waiting() -> float:
            name = "gossipcache_requests_waiting "
            lines = read_metrics(Home(reader.home))
            return next(float(line.removeprefix(name)) for line in lines if line.startswith(name))

        command = [sys.executable, "-c", GATEWAY_BURST, address, str(count)]
        with subprocess.Popen(command, stdin=subprocess.PIPE):
            wait_until(lambda: count_waiting() > count / 2, "the requests are queued")
            with closing(http.client.HTTPConnection(address)) as client:
                client.request("GET", "/cache/cached")
                assert client.getresponse().read() == b"small"
            assert count_waiting() > 0
