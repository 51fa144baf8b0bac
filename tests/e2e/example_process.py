"""A user's Python program, running against a node."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.e2e.cluster import LIMIT_S, Node, wait_until


class ExampleProcess:
    """A Python process that uses one node, and is stopped when `stack` is closed."""

    def __init__(self, stack: ExitStack, name: str, node: Node, *arguments: str | Path) -> None:
        self.name = name
        self.node = node
        directory = node.home.path.parent / f"{node.name}-{name}"
        directory.mkdir(exist_ok=True)
        self._stdout, self._stderr = directory / "stdout", directory / "stderr"
        self._lines_read = 0
        environment = os.environ | {"GOSSIPCACHE_HOME": str(node.home.path), "OMP_NUM_THREADS": "1"}
        with self._stdout.open("wb") as stdout, self._stderr.open("wb") as stderr:
            self.process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=directory, env=environment, stdin=subprocess.PIPE, stdout=stdout, stderr=stderr,
            )  # fmt: skip
        stack.enter_context(self.process)
        stack.callback(self.process.terminate)  # After SIGKILL, torchrun would leave its child.

    @property
    def lines(self) -> list[str]:
        """The complete lines that the program has printed so far."""
        return self._stdout.read_text().split("\n")[:-1]

    def write_line(self, line: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{line}\n".encode())
        self.process.stdin.flush()

    def read_line(self) -> str:
        def has_line() -> bool:
            has_exited = self.process.poll() is not None
            found = len(self.lines) > self._lines_read
            assert found or not has_exited, self._stderr.read_text()
            return found

        wait_until(has_line, f"{self.name} prints a line")
        self._lines_read += 1
        return self.lines[self._lines_read - 1]

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def wait_for_success(self) -> None:
        assert self.process.wait(LIMIT_S) == 0, self._stderr.read_text()
