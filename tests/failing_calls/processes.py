"""Start commands and nodes, on a healthy disk or on a `FailingDisk`."""

import os
import signal
import socket
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from gossipcache.home.directory import Home
from tests.e2e.cluster import LIMIT_S, Node, wait_until
from tests.failing_calls.disk import FailingDisk
from tests.forkserver import PYTHON_MODULE_COMMAND, ForkedProcess


@dataclass(frozen=True)
class Outcome:
    """How a command has ended. `output` has both of its streams."""

    exit_code: int
    output: str


@contextmanager
def spawn_command(
    words: Sequence[str], *, home: Home, cwd: Path, log_path: Path, disk: FailingDisk | None
) -> Iterator[ForkedProcess]:
    """Start a command, and kill it and its children at the end of the block."""
    with ExitStack() as stack:
        ours, theirs = socket.socketpair()
        with ours:
            with theirs, log_path.open("wb") as log:
                process = ForkedProcess(
                    [*PYTHON_MODULE_COMMAND, "tests.failing_calls.command", *words],
                    stdin=subprocess.DEVNULL if disk is None else theirs.fileno(),
                    stdout=log,
                    stderr=log,
                    env=_build_environment(home, log_path.parent),
                    cwd=cwd,
                    start_new_session=True,
                )
            if disk is not None:
                _, listeners, _, _ = socket.recv_fds(ours, 64, 1)
                assert listeners, log_path.read_text()
                stack.enter_context(disk.supervise(listeners[0]))
        stack.callback(_kill_group, process)
        yield process


def wait_for_outcome(process: ForkedProcess, log_path: Path) -> Outcome:
    try:
        exit_code = process.wait(LIMIT_S)
    except subprocess.TimeoutExpired:
        raise AssertionError(f"it does not end: {log_path.read_text()[-2000:]}") from None
    return Outcome(exit_code, log_path.read_text())


def _build_environment(home: Home, directory: Path) -> Mapping[str, str]:
    return os.environ | {
        "GOSSIPCACHE_HOME": str(home.path),
        # This also keeps a command from starting a node of its own, which nobody would stop.
        "GOSSIPCACHE_LISTEN": "127.0.0.1:0",
        "XDG_CACHE_HOME": str(directory / "cache"),
    }


def _kill_group(process: ForkedProcess) -> None:
    process.kill()
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


class SupervisedNode(Node):
    """A node that may run on a `FailingDisk`, and whose start may fail."""

    def __init__(self, directory: Path, name: str) -> None:
        super().__init__(directory, name, {})
        self.output_path = directory / f"{name}.log"
        """It is outside the home, so that the node can always say what is wrong."""
        self._running = ExitStack()

    def start(self, disk: FailingDisk | None = None, join: str | None = None) -> Outcome:
        """Start the node anew, and wait until it is ready or has exited."""
        self.close()
        words = ["node", "run", "--name", self.name]
        if join is not None:
            words += ["--join", join]
        spawning = spawn_command(
            words, home=self.home, cwd=self.output_path.parent, log_path=self.output_path, disk=disk
        )
        self._process = process = self._running.enter_context(spawning)
        wait_until(lambda: self._is_ready() or not self.is_running, "the node's start ends")
        if not self._is_ready():
            return wait_for_outcome(process, self.output_path)
        self.await_ready()
        return Outcome(0, self.output_path.read_text())

    def stop(self) -> Outcome:
        """Send SIGTERM, and wait until the node has exited."""
        assert isinstance(self._process, ForkedProcess)
        os.kill(self.pid, signal.SIGTERM)
        return wait_for_outcome(self._process, self.output_path)

    def close(self) -> None:
        """Kill the node if it is running."""
        self._running.close()
        self.client.close()

    def _is_ready(self) -> bool:
        lines = self.output_path.read_text().splitlines()
        return any(line.startswith("ready ") for line in lines)
