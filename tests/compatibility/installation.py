"""Run the commands of some version of gossipcache, as a user would."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
TIMEOUT_S = 120.0


@dataclass
class Installation:
    """A home, and the directory that has the package which serves it."""

    home: Path
    source: Path = ROOT

    def run(self, *arguments: str | Path) -> Any:
        """Run a command that has to succeed, and return its JSON output."""
        result = self.try_run(*arguments)
        assert result.returncode == 0, result.stdout + result.stderr
        return json.loads(result.stdout)

    def try_run(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-P", "-m", "gossipcache", "--json", "--home", str(self.home)]
        environment = {key: text for key, text in os.environ.items() if "GOSSIPCACHE" not in key}
        environment |= {"PYTHONPATH": str(self.source), "GOSSIPCACHE_STORE_MIN_FREE": "0"}
        return subprocess.run(
            [*command, *arguments], env=environment, capture_output=True, text=True, check=False,
            timeout=TIMEOUT_S,
        )  # fmt: skip

    def read(self, name: str, *options: str) -> bytes:
        """Export a file, and return its content."""
        output = self.home.with_suffix(".out")
        output.unlink(missing_ok=True)
        self.run("export", name, output, *options)
        return output.read_bytes()


@contextmanager
def run_pair(first: Installation, second: Installation) -> Iterator[None]:
    """Make a cluster of two on loopback, and stop its nodes after the block."""
    with ExitStack() as stack:
        stack.callback(first.run, "node", "stop")
        stack.callback(second.run, "node", "stop")
        for machine in (first, second):
            machine.run("config", "set", "name", machine.home.name)
        invite = first.run("cluster", "init", "--listen", "127.0.0.1:0")
        second.run("join", invite["code"], "--listen", "127.0.0.1:0")
        yield
