"""Run a real cluster on this machine, to test programs that use gossipcache."""

import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from gossipcache.client.launch.environment import build_python_path
from gossipcache.client.library.cache import Cache
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import GossipcacheError, NodeUnreachable
from gossipcache.home.directory import Home
from gossipcache.home.node_lock import read_running_node
from gossipcache.model.results import NodeStatus
from gossipcache.requests import MembersRequest, RingRequest, StatusRequest
from gossipcache.system.disk import OsDisk
from gossipcache.system.fork_safety import close_in_forked_children, fork_lock
from gossipcache.system.gc_freeze import freeze_gc_after_imports

__all__ = ["LocalNode", "cluster"]

START_TIMEOUT_S = 60.0
"""How long a node may take to start. This is generous because test machines are often slow."""
LOG_TAIL_BYTES = 2000
REJOIN_TIMEOUT_S = 5.0
CLEANUP_ATTEMPTS = 100


class LocalNode(Cache):
    """A `Cache` whose node runs in a subprocess that tests can kill and restart.

    Attributes:
        home: The node's home directory, for example to pass to `AsyncCache`.
    """

    def __init__(self, home: Path, flags: Mapping[str, object]) -> None:
        super().__init__(home, start=False)
        self.home = home
        self.client = self._client  # Not public: our own tests use the whole control API.
        self._flags = dict(flags)
        self._process: subprocess.Popen[bytes] | None = None
        self._parent_socket: socket.socket | None = None

    def __reduce__(self) -> tuple[Callable[..., Cache], tuple[object, ...]]:
        return Cache, (self.home,)  # The process handle cannot be pickled.

    def start(self) -> None:
        """Restart the node after `kill`, with the same files, address and members.

        This waits a few seconds for the node to rejoin the others, because until then their writes
        may be provisional.

        Raises:
            NodeUnreachable: If the node does not start.
        """
        self._spawn()
        self._send_flags()
        self._wait_until_ready()
        deadline = time.monotonic() + REJOIN_TIMEOUT_S
        while self.client.send(MembersRequest()).problems and time.monotonic() < deadline:
            time.sleep(0.02)

    def kill(self) -> None:
        """Kill the node with SIGKILL, to simulate a crash."""
        if self._process is not None and self._parent_socket is not None:
            self._process.kill()
            self._process.wait()
            self._parent_socket.close()

    def _spawn(self) -> None:
        """Start the process, which imports its modules and then waits for `_send_flags`."""
        environment = {k: text for k, text in os.environ.items() if not k.startswith("GOSSIPCACHE")}
        environment["PYTHONPATH"] = build_python_path(environment)
        command = [sys.executable, "-P", "-m", "gossipcache.testing", str(self.home)]
        with fork_lock:
            self._parent_socket, child_socket = socket.socketpair()
            close_in_forked_children(self._parent_socket)
            close_in_forked_children(child_socket)
        with child_socket, open(self.home / "node.log", "ab") as log:
            self._process = subprocess.Popen(
                command, stdin=child_socket.fileno(), stdout=log, stderr=log, env=environment
            )

    def _send_flags(self) -> None:
        assert self._parent_socket is not None
        self._parent_socket.sendall(json.dumps(self._flags).encode() + b"\n")

    def _wait_until_ready(self) -> NodeStatus:
        process = self._process
        deadline = time.monotonic() + START_TIMEOUT_S
        while True:
            running = read_running_node(self._home)  # Written once startup is complete.
            if running is not None and process is not None and running.pid == process.pid:
                with suppress(NodeUnreachable):
                    return self.client.send(StatusRequest(), timeout_s=START_TIMEOUT_S)
            if process is None or process.poll() is not None or time.monotonic() > deadline:
                log = (self.home / "node.log").read_text(errors="replace")
                raise NodeUnreachable(f"cannot start the node: {log[-LOG_TAIL_BYTES:]}")
            time.sleep(0.01)


@contextmanager
def cluster(
    nodes: int = 2, settings: Mapping[str, object] | None = None
) -> Iterator[list[LocalNode]]:
    """Start a cluster on 127.0.0.1 for the duration of a `with` block.

        with cluster(nodes=2) as (first, second):
            first.import_bytes(b"data", "name")
            assert second.read("name") == b"data"

    The nodes and their files are removed afterwards, even if this process is killed.

    Args:
        nodes: The number of nodes.
        settings: Settings for all nodes, by key, such as `{"store.quota_bytes": "1GiB"}`.

    Yields:
        One `LocalNode` for each node, once all nodes have discovered each other.

    Raises:
        NodeUnreachable: If a node does not start.
    """
    directory = Path(tempfile.mkdtemp(prefix="gossipcache-cluster-"))
    started: list[LocalNode] = []
    try:
        for number in range(nodes):
            # Disable `min_free`, so that tests do not depend on how full the disk is.
            flags = {"name": f"node-{number + 1}", "store.min_free": "0", **(settings or {})}
            home = Home(directory / f"node-{number + 1}")
            home.prepare()
            # Unlike a flag, this lets a restarted node reuse its port.
            home.config_path.write_text('listen = "127.0.0.1:0"\n')
            started.append(LocalNode(home.path, flags))
            started[-1]._spawn()
        first, *others = started
        first._send_flags()
        address = first._wait_until_ready().listen
        for node in others:
            node._flags["join"] = [address]  # A node may be killed before it has saved its members.
            node._send_flags()
        for node in others:
            node._wait_until_ready()
        for node in started:
            wait_for_cluster(node.client, nodes)
        yield started
    finally:
        for node in started:
            node.kill()
            node.close()
        with suppress(OSError):
            OsDisk().remove(directory)


def wait_for_cluster(client: ControlClient, nodes: int) -> None:
    """Wait until a node sees `nodes` members, and all schedulers among them in the ring.

    A scheduler that is not yet in the ring misses imports.
    """
    view = client.send(MembersRequest(nodes, START_TIMEOUT_S), timeout_s=START_TIMEOUT_S)
    schedulers = sum("scheduler" in member.roles for member in view.members)
    deadline = time.monotonic() + START_TIMEOUT_S
    while len(client.send(RingRequest()).schedulers) < schedulers:
        if time.monotonic() > deadline:
            raise NodeUnreachable("timed out waiting for all schedulers to join the ring")
        time.sleep(0.02)


def _exit_when_parent_dies(home: Path) -> None:
    """Exit and remove the cluster's files once the test process has died."""
    sys.stdin.read()  # Returns when the parent's end of the socket is closed.
    for _ in range(CLEANUP_ATTEMPTS):
        with suppress(OSError):  # Other nodes may still write there.
            OsDisk().remove(home.parent)
        if not home.parent.exists():
            break
    os._exit(1)


def _main() -> None:
    with freeze_gc_after_imports():
        from gossipcache.daemon.process import run_foreground  # Only the subprocess needs this.

    home = Path(sys.argv[1])
    flags = json.loads(sys.stdin.readline() or "{}")
    threading.Thread(target=_exit_when_parent_dies, args=(home,), daemon=True).start()
    try:
        run_foreground(Home(home), flags)
    except GossipcacheError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    _main()
