"""Real node processes on loopback that tests can kill, freeze and restart."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

from gossipcache.cli.output import format_json
from gossipcache.client.autostart import wait_until_listening
from gossipcache.client.commands.export.command import export
from gossipcache.client.commands.import_.command import import_path
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import NodeUnreachable
from gossipcache.home.directory import Home
from gossipcache.model.results import ProgressCallback
from gossipcache.requests import (
    ExportRequest,
    ImportRequest,
    TaskQuery,
)
from gossipcache.testing import wait_for_cluster
from tests.control import call_api
from tests.forkserver import ForkedProcess, run_forked

LIMIT_S = 60.0
"""Upper bound on any wait. No test depends on the exact value."""
POLL_S = 0.005
MAX_POLL_S = 0.1

PIECE_BYTES = 16 * 1024
MANY_SMALL_PIECES = {
    "GOSSIPCACHE_TRANSFER_LEAF_SIZE_BYTES": str(PIECE_BYTES),
    "GOSSIPCACHE_TRANSFER_CHECKPOINT_INTERVAL_S": "0.05",
}
LARGE_FILE_BYTES = 256 * PIECE_BYTES
"""A size that takes about two minutes to transfer at the throttled rate, on any machine."""
THROTTLED_RATE = "32KiB/s"


class Node:
    """A node process and its home directory, which survives restarts."""

    def __init__(self, directory: Path, name: str, environment: Mapping[str, str]) -> None:
        self.name = name
        self.home = Home(directory / name)
        self.client = ControlClient(self.home)
        self.id = ""
        self.address = ""
        self.environment = environment
        self.use_fork_server = True
        """Turn this off to change PYTHONPATH, or to inspect the command line or memory."""
        self._process: subprocess.Popen[bytes] | ForkedProcess | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def spawn(self, join: str | None = None, *options: str, prefix: Sequence[str] = ()) -> None:
        """Start the process, wrapped in the command `prefix` if given.

        Call `await_ready` to wait until it accepts requests.
        """
        self.home.prepare()
        clean = {key: text for key, text in os.environ.items() if "GOSSIPCACHE" not in key}
        clean["GOSSIPCACHE_STORE_MIN_FREE"] = "0"
        command = [*prefix, sys.executable, "-P", "-m", "gossipcache"]
        command += ["--home", str(self.home.path)]
        command += ["node", "run", "--name", self.name, "--listen", "127.0.0.1:0", *options]
        command += ["--join", join] if join else []
        start = ForkedProcess if self.use_fork_server and not prefix else subprocess.Popen
        with self.home.log_path.open("ab") as log:
            self._process = start(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                env=clean | dict(self.environment),
            )  # fmt: skip

    def await_ready(self) -> None:
        try:
            wait_until_listening(self.client, LIMIT_S)
        except NodeUnreachable as error:
            raise AssertionError(self.home.log_path.read_text(errors="replace")) from error
        status = call_api(self.client, "GET", "/v1/status", timeout_s=LIMIT_S)
        self.id, self.address = status["id"], status["listen"]

    def kill(self) -> None:
        """Send SIGKILL, so that the node neither leaves the cluster nor flushes anything."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def freeze(self) -> None:
        os.kill(self.pid, signal.SIGSTOP)

    def thaw(self) -> None:
        os.kill(self.pid, signal.SIGCONT)

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a CLI command on this node's home directory."""
        python = [sys.executable, "-P", "-m", "gossipcache"]
        return run_forked([*python, "--home", str(self.home.path), *words])

    def metric(self, name: str) -> int:
        status = call_api(self.client, "GET", "/v1/status", timeout_s=LIMIT_S)
        return int(status["metrics"][name])

    def limit(self, **rates: str) -> None:
        call_api(self.client, "PUT", "/v1/limits", body=rates, timeout_s=LIMIT_S)

    def expect_members(self, count: int) -> None:
        query = {"expect": count, "timeout_s": LIMIT_S}
        call_api(self.client, "GET", "/v1/members", query=query, timeout_s=LIMIT_S)

    def ring(self, cid: str, tag: str = "") -> dict[str, Any]:
        return call_api(self.client, "GET", "/v1/ring", query={"name": cid, "tag": tag})

    def list(self) -> list[dict[str, Any]]:
        tasks: list[dict[str, Any]] = call_api(self.client, "GET", "/v1/entries")["entries"]
        return tasks

    def import_file(self, path: Path, cid: str | None = None, **more: Any) -> dict[str, Any]:
        return _to_json(import_path(self.client, ImportRequest(path, cid, **more)))

    def stat(self, cid: str, **more: object) -> dict[str, Any]:
        query = {"timeout_s": LIMIT_S, **more}
        return call_api(self.client, "GET", _format_task_path(cid), query=query, timeout_s=LIMIT_S)

    def export(
        self,
        cid: str,
        path: Path,
        tag: str = "",
        digest: str | None = None,
        on_progress: ProgressCallback | None = None,
        **more: Any,
    ) -> dict[str, Any]:
        request = ExportRequest(TaskQuery(cid, tag, digest), path, **more)
        return _to_json(export(self.client, request, on_progress))

    def delete(self, cid: str, **more: object) -> dict[str, Any]:
        return call_api(
            self.client, "DELETE", _format_task_path(cid), query=more, timeout_s=LIMIT_S
        )

    def verify(self) -> dict[str, Any]:
        return call_api(self.client, "POST", "/v1/verify", body={}, timeout_s=LIMIT_S)


class Cluster:
    """A group of node processes that form one cluster."""

    def __init__(self, directory: Path, environment: Mapping[str, str]) -> None:
        self.directory = directory
        self.nodes: list[Node] = []
        self._environment = environment

    def start(self, count: int) -> list[Node]:
        """Start `count` nodes and wait until each sees all the others, and all schedulers."""
        first = self.add()
        started = [first, *(self.create_node() for _ in range(count - 1))]
        for node in started[1:]:
            node.spawn(first.address)
        for node in started:
            node.await_ready()
        for node in started:
            wait_for_cluster(node.client, count)
        return started

    def add(self, *options: str) -> Node:
        """Start another node, join it to the running ones and wait until it is ready."""
        alive = [node for node in self.nodes if node.is_running]
        node = self.create_node()
        node.spawn(alive[0].address if alive else None, *options)
        node.await_ready()
        return node

    def restart(self, node: Node) -> None:
        """Restart a killed node with its existing home directory."""
        alive = [other for other in self.nodes if other.is_running]
        node.spawn(alive[0].address if alive else None)
        node.await_ready()

    def find_cid_for_replicas(self, *replicas: Node) -> str:
        """Return a cid whose owner and first record replicas are `replicas`, in that order."""
        wanted = [node.id for node in replicas]
        for number in range(10_000):
            ring = replicas[0].ring(f"task-{number}")
            if [ring["owner"], *ring["replicas"]][: len(wanted)] == wanted:
                return f"task-{number}"
        raise AssertionError("no such cid")

    def close(self) -> None:
        for node in self.nodes:
            node.kill()
            node.client.close()

    def create_node(self) -> Node:
        """Create a node without starting it."""
        node = Node(self.directory, f"n{len(self.nodes)}", self._environment)
        self.nodes.append(node)
        return node


@contextmanager
def create_cluster(
    directory: Path, environment: Mapping[str, str] | None = None
) -> Iterator[Cluster]:
    """Yield an empty cluster, and kill and reap all of its nodes on exit."""
    cluster = Cluster(directory, environment or {})
    try:
        yield cluster
    finally:
        cluster.close()


class BackgroundCall:
    """A call running in a thread. `result` returns its value or raises its exception."""

    def __init__(self, call: Callable[[], dict[str, Any]]) -> None:
        self._call = call
        self._value: dict[str, Any] = {}
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    @property
    def is_done(self) -> bool:
        return not self._thread.is_alive()

    def result(self, timeout_s: float = LIMIT_S) -> dict[str, Any]:
        self._thread.join(timeout_s)
        assert self.is_done, "it goes on for too long"
        if self._error is not None:
            raise self._error
        return self._value

    def _run(self) -> None:
        try:
            self._value = self._call()
        except BaseException as error:
            self._error = error


@contextmanager
def throttle_uploads(*nodes: Node) -> Iterator[None]:
    """Throttle uploads from the given nodes for the duration of the block.

    This ensures that a fault injected inside the block happens in the middle of a transfer.
    """
    for node in nodes:
        node.limit(upload_rate=THROTTLED_RATE)
    try:
        yield
    finally:
        for node in nodes:
            if node.is_running:
                node.limit(upload_rate="none")


def start_export(child: Node, cid: str, target: Path) -> BackgroundCall:
    """Start an export on `child` and wait until it receives its first piece.

    The parents must be throttled, or the export may finish first.
    """
    before = child.metric("pieces_received")
    export = BackgroundCall(lambda: child.export(cid, target))
    wait_until(
        lambda: export.is_done or child.metric("pieces_received") > before,
        "the export receives pieces",
    )
    assert not export.is_done, export.result()
    return export


def wait_until(condition: Callable[[], bool], what: str, timeout_s: float = LIMIT_S) -> None:
    """Poll until `condition` is true, backing off because each poll costs the nodes CPU time."""
    started = time.monotonic()
    while not condition():
        elapsed_s = time.monotonic() - started
        assert elapsed_s < timeout_s, f"it never came true that {what}"
        time.sleep(min(POLL_S + elapsed_s / 10, MAX_POLL_S))


def list_open_files(pid: int) -> list[str]:
    """Return the paths that a process has open, skipping any closed during the scan."""
    found = []
    for name in os.listdir(f"/proc/{pid}/fd"):
        with suppress(FileNotFoundError):
            found.append(os.readlink(f"/proc/{pid}/fd/{name}"))
    return found


def random_file(path: Path, size: int) -> Path:
    path.write_bytes(os.urandom(size))
    return path


def _format_task_path(cid: str) -> str:
    return f"/v1/entries/{quote(cid, safe='')}"


def _to_json(result: object) -> dict[str, Any]:
    """Return `result` as the CLI would print it with `--json`."""
    return dict(json.loads(format_json(result)))
