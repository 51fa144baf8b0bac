"""Tests that a restarted node keeps its address, name and known members."""

import errno
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from gossipcache.client.transport.api import ControlClient
from gossipcache.home.directory import Home
from gossipcache.home.node_lock import is_locked, read_running_node, wait_until_unlocked
from gossipcache.home.saved_addresses import has_saved_members
from gossipcache.model.results import DrainResult
from gossipcache.requests import DrainRequest
from tests.control import call_api
from tests.e2e.cluster import LIMIT_S, Node, create_cluster, random_file, wait_until
from tests.forkserver import run_forked

pytestmark = pytest.mark.slow


class Machine:
    """A home directory and the node that `node start` runs in it."""

    def __init__(self, folder: Path, name: str) -> None:
        self.name = name
        self.home = Home(folder / name)

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-P", "-m", "gossipcache", "--home", str(self.home.path)]
        return run_forked([*command, "--json", *arguments])

    def start(self, *flags: str) -> dict[str, Any]:
        started = self.run("node", "start", *flags)
        assert started.returncode == 0, started.stderr
        ready: dict[str, Any] = json.loads(started.stdout)
        return ready

    def kill(self) -> None:
        running = read_running_node(self.home)
        if running is not None and is_locked(self.home):
            os.kill(running.pid, signal.SIGKILL)
            assert wait_until_unlocked(self.home, LIMIT_S)

    def wait_for_member_names(self, count: int) -> set[str]:
        """Wait for `count` live members and return their names."""
        query = {"expect": count, "timeout_s": LIMIT_S}
        answer = call_api(
            ControlClient(self.home), "GET", "/v1/members", query=query, timeout_s=LIMIT_S
        )
        return {item["name"] for item in answer["members"] if item["state"] == "alive"}

    def read_saved_member_names(self) -> set[str]:
        if not has_saved_members(self.home):
            return set()
        snapshot = json.loads(self.home.members_path.read_text())
        return {item["name"] for item in snapshot["members"]}


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[Machine]]:
    made = [Machine(tmp_path, name) for name in ("a", "b", "c", "d")]
    yield made
    for machine in made:
        machine.kill()


def test_cluster_recovers_from_full_outage_without_seed_node(machines: list[Machine]) -> None:
    first, *rest = machines[:3]
    seed = first.start("--name", "a", "--listen", "127.0.0.1:0")["listen"]
    places = {item.name: item.start("--name", item.name, "--join", seed)["listen"] for item in rest}
    assert first.wait_for_member_names(3) == {"a", "b", "c"}
    assert first.run("node", "stop").returncode == 0
    for item in rest:
        assert item.wait_for_member_names(2) == {"b", "c"}
    # Members are saved in the background. It is enough that one node knows the other.
    wait_until(lambda: "b" in rest[1].read_saved_member_names(), "c has saved b")
    for item in rest:
        item.kill()
    for item in reversed(rest):
        # The first node to start gets no response. That is not an error, because the other members
        # may be starting too.
        assert item.start("--join", seed)["listen"] == places[item.name]
    for item in rest:
        assert item.wait_for_member_names(2) == {"b", "c"}


def test_restarted_node_tells_crashed_member_from_stopped_one(machines: list[Machine]) -> None:
    mine, crashed, stopped = machines[:3]
    seed = mine.start("--name", "a", "--listen", "127.0.0.1:0")["listen"]
    for item in (crashed, stopped):
        item.start("--name", item.name, "--join", seed)
    mine.wait_for_member_names(3)

    def list_states() -> dict[str, str]:
        answer = call_api(ControlClient(mine.home), "GET", "/v1/members")
        return {item["name"]: item["state"] for item in answer["members"]}

    crashed.kill()
    wait_until(lambda: list_states()["b"] == "dead", "b is declared dead")
    assert stopped.run("node", "stop").returncode == 0
    assert mine.run("node", "restart").returncode == 0
    assert list_states() == {"a": "alive", "b": "dead", "c": "left"}


def test_ephemeral_port_can_change_but_configured_port_cannot(
    machines: list[Machine],
) -> None:
    node = machines[0]
    assert node.run("config", "set", "listen", "127.0.0.1:0").returncode == 0
    picked = node.start("--zone", "attic")["listen"]
    node.kill()
    with socket.create_server(("127.0.0.1", int(picked.rpartition(":")[2]))) as other:
        other.listen()
        moved = node.start()["listen"]
        assert moved != picked
        node.kill()
        assert node.start("--listen", moved)["listen"] == moved
        node.kill()
    settings = json.loads(node.run("config", "show").stdout)["settings"]
    origins = {item["key"]: (item["value"], item["origin"]) for item in settings}
    assert origins["listen"] == (moved, "file")
    assert origins["zone"] == ("attic", "file")
    with socket.create_server(("127.0.0.1", int(moved.rpartition(":")[2]))):
        refused = node.run("node", "start")
        assert refused.returncode == 2
        assert moved in refused.stderr


def test_start_is_idempotent_unless_flags_differ(
    machines: list[Machine],
) -> None:
    node = machines[0]
    ready = node.start("--name", "a", "--listen", "127.0.0.1:0")
    assert node.start("--name", "a", "--listen", "127.0.0.1:0") == ready
    assert node.start() == ready
    again = node.run("node", "restart", "--zone", "attic")
    assert json.loads(again.stdout) == ready
    assert node.start("--name", "a", "--zone", "attic") == ready
    node.run("node", "restart", "--zone", "")
    assert node.start("--zone", "") == ready
    assert node.run("node", "start", "--zone", "attic").returncode == 1
    refused = node.run("node", "start", "--name", "other")
    assert refused.returncode == 1
    assert 'name="other"' in refused.stderr


def test_standalone_node_opens_port_only_while_asked_to(machines: list[Machine]) -> None:
    node, other = machines[:2]
    closed = node.run("node", "start", "--gateway", "127.0.0.1:0")
    assert json.loads(closed.stdout)["listen"] == "none"

    opened = node.run("node", "restart", "--listen", "127.0.0.1:0")
    joined = other.run("node", "start", "--join", json.loads(opened.stdout)["listen"])
    assert joined.returncode == 0
    wait_until(lambda: has_saved_members(node.home), "the node has saved the other one")

    assert node.run("config", "unset", "listen").returncode == 0
    assert json.loads(node.run("node", "restart").stdout)["listen"] == "none"
    assert node.run("node", "restart", "--forget-members").returncode == 0
    assert not has_saved_members(node.home)
    created = node.run("cluster", "init", "--listen", "127.0.0.1:0")
    assert created.returncode == 0


def test_start_reports_join_failures(machines: list[Machine]) -> None:
    first, lonely, stranger, copy = machines
    seed = first.start("--name", "a", "--listen", "127.0.0.1:0")["listen"]
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        nobody = f"127.0.0.1:{closed.getsockname()[1]}"
        waiting = lonely.run("node", "start", "--join", nobody)
        assert waiting.returncode == 4
        assert lonely.run("status").returncode == 0, "it keeps trying"
        assert f"{nobody}: {os.strerror(errno.ECONNREFUSED)}" in waiting.stderr
        assert nobody in lonely.run("members").stderr
    assert stranger.run("cluster", "init", "--listen", "127.0.0.1:0").returncode == 0
    assert stranger.run("node", "stop").returncode == 0
    refused = stranger.run("node", "start", "--join", seed)
    assert refused.returncode == 10
    assert seed in refused.stderr
    assert stranger.run("status").returncode == 0
    assert stranger.run("node", "restart").returncode == 0, "the rejected seed was not saved"
    copy.home.prepare()
    copy.home.key_path.write_bytes(first.home.key_path.read_bytes())
    copy.home.key_path.chmod(0o600)
    cloned = copy.run("node", "start", "--join", seed)
    assert cloned.returncode == 8
    assert seed in cloned.stderr


def test_standalone_files_are_published_to_first_cluster(
    machines: list[Machine], tmp_path: Path
) -> None:
    first, second = machines[:2]
    (tmp_path / "file").write_bytes(b"imported alone")
    for cid in ("kept", "deleted"):
        assert first.run("import", "-i", cid, str(tmp_path / "file")).returncode == 0
    assert first.run("delete", "deleted").returncode == 0
    made = first.run("--json", "cluster", "init", "--listen", "127.0.0.1:0")
    assert made.returncode == 0, made.stderr
    assert second.run("join", json.loads(made.stdout)["code"]).returncode == 0
    assert second.run("export", "kept", str(tmp_path / "out")).returncode == 0
    assert (tmp_path / "out").read_bytes() == b"imported alone"
    assert first.run("import", "-i", "deleted", str(tmp_path / "file")).returncode == 0


def test_sigterm_hands_off_last_copy_when_drain_timeout_is_set(tmp_path: Path) -> None:
    with create_cluster(tmp_path) as cluster:
        staying, leaving = cluster.add(), cluster.add("--drain-timeout", "1m")
        leaving.expect_members(2)
        source = random_file(tmp_path / "source", 1000)
        leaving.import_file(source, "model")
        os.kill(leaving.pid, signal.SIGTERM)
        wait_until(lambda: not leaving.is_running, "the node exits")
        assert not staying.export("model", tmp_path / "copy")["warnings"]
        assert (tmp_path / "copy").read_bytes() == source.read_bytes()


def test_concurrent_drains_leave_every_file_on_remaining_node(tmp_path: Path) -> None:
    with create_cluster(tmp_path) as cluster:
        staying, *leaving = (cluster.add() for _ in range(3))
        sources = [random_file(tmp_path / f"source-{number}", 1000) for number in range(2)]
        for node, source in zip(leaving, sources, strict=True):
            node.expect_members(3)
            node.import_file(source, source.name, copies=2)

        def drain(node: Node) -> DrainResult:
            return node.client.send(DrainRequest())

        with ThreadPoolExecutor() as pool:
            results = list(pool.map(drain, leaving))
        assert any(result.warnings for result in results), "only one copy can remain"
        wait_until(lambda: not any(node.is_running for node in leaving), "the nodes exit")
        for source in sources:
            staying.export(source.name, tmp_path / f"{source.name}.out")
            assert (tmp_path / f"{source.name}.out").read_bytes() == source.read_bytes()
