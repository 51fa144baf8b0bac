"""End-to-end tests that stalled exports and imports time out with a useful error.

The stall logic itself is covered by `tests/transfer/download/test_core.py` and
`tests/node/copies/test_availability.py`.
"""

import select
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from queue import Queue

import pytest

from bench.netns import GOSSIPCACHE_COMMAND
from gossipcache import Cache
from gossipcache.cli.doctor import run_checks
from gossipcache.client.transport import http
from gossipcache.errors import NodeUnreachable, TimedOut
from gossipcache.home.directory import Home
from tests.e2e.cluster import LIMIT_S, Cluster, Node, create_cluster, random_file

QUICK = {"GOSSIPCACHE_TRANSFER_NO_PROGRESS_TIMEOUT_S": "2"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with create_cluster(tmp_path_factory.mktemp("nodes"), QUICK) as cluster:
        cluster.start(2)
        yield cluster


def add_node(cluster: Cluster, *options: str) -> Node:
    """Add a node and wait until all the others see it."""
    node = cluster.add(*options)
    for each in cluster.nodes:
        each.expect_members(len(cluster.nodes))
    return node


@pytest.mark.slow
def test_export_error_identifies_frozen_holder(cluster: Cluster, tmp_path: Path) -> None:
    reader = cluster.nodes[0]
    holder = add_node(cluster)
    holder.import_file(random_file(tmp_path / "f", 1_000_000), "frozen")
    holder.freeze()
    try:
        with pytest.raises(NodeUnreachable, match=f"{holder.name} {holder.address} "):
            reader.export("frozen", tmp_path / "out")
    finally:
        holder.thaw()
    assert reader.export("frozen", tmp_path / "out")["size"] == 1_000_000


@pytest.mark.slow
def test_export_error_identifies_unreachable_advertised_address(
    cluster: Cluster, tmp_path: Path
) -> None:
    reader = cluster.nodes[0]
    holder = add_node(cluster, "--advertise", "127.0.0.1:9")
    imported = holder.import_file(random_file(tmp_path / "f", 1_000_000), "hidden")
    assert "127.0.0.1:9" in imported["warnings"][0]
    with pytest.raises(NodeUnreachable, match=f"{holder.name} 127.0.0.1:9"):
        reader.export("hidden", tmp_path / "out")
    found = [
        finding for finding in run_checks(holder.home) if finding.check.startswith("reached by")
    ]
    assert found
    assert not any(finding.ok for finding in found)


@pytest.mark.slow
def test_import_from_idle_pipe_times_out(cluster: Cluster) -> None:
    command = [*GOSSIPCACHE_COMMAND, "--home", str(cluster.nodes[0].home.path), "import", "-"]
    command.append("--by-digest")
    with subprocess.Popen([*command, "--timeout", "1s"], stdin=subprocess.PIPE) as importing:
        assert importing.wait(10) == TimedOut.exit_code


@pytest.mark.slow
def test_commands_say_that_they_wait_when_own_node_is_frozen(tmp_path: Path) -> None:
    commands = (["ls"], ["gc"], ["pin", "file"], ["export", "file", str(tmp_path / "out")])
    with create_cluster(tmp_path) as cluster, ExitStack() as stack:
        node = cluster.add()
        node.import_file(random_file(tmp_path / "file", 10), "file")
        node.freeze()
        processes = []
        for words in commands:
            command = [*GOSSIPCACHE_COMMAND, "--home", str(node.home.path), *words]
            process = stack.enter_context(subprocess.Popen(command, stderr=subprocess.PIPE))
            stack.callback(process.kill)
            processes.append(process)
        for process in processes:
            assert process.stderr is not None
            assert select.select([process.stderr], [], [], LIMIT_S)[0], process.args
            assert b"node restart" in process.stderr.readline()
        node.thaw()
        assert [process.wait(LIMIT_S) for process in processes] == [0] * len(commands)


@pytest.mark.slow
def test_threads_share_one_warning_each_time_own_node_is_frozen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    thread_count, noticed, warn = 8, Queue[Home](), http._warn_about_hang

    def warn_and_record(home: Home) -> None:
        warn(home)
        noticed.put(home)

    with ThreadPoolExecutor(thread_count) as pool, create_cluster(tmp_path) as cluster:
        node = cluster.add()
        cache = Cache(node.home.path)
        cache.import_bytes(b"data", "file")
        monkeypatch.setattr(http, "_warn_about_hang", warn_and_record)
        for _ in range(2):
            node.freeze()
            caplog.clear()
            with monkeypatch.context() as patch:
                patch.setattr(http, "HEALTH_CHECK_INTERVAL_S", 0.1)
                reads = [pool.submit(cache.read, "file") for _ in range(thread_count)]
                for _ in reads:
                    noticed.get(timeout=LIMIT_S)
            assert caplog.text.count("node restart") == 1
            node.thaw()
            assert {read.result(LIMIT_S) for read in reads} == {b"data"}
