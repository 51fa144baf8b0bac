"""Tests that run the programs in docs/how-to/distribute-weights.md against real nodes."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.e2e.cluster import Node, create_cluster, wait_until

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs/how-to/distribute-weights.md").read_text()
TRAINER, WORKER = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)


class Program:
    """A program from the guide, running against a node."""

    def __init__(self, text: str, node: Node) -> None:
        folder = node.home.path / "program"
        folder.mkdir()
        environment = os.environ | {
            "GOSSIPCACHE_HOME": str(node.home.path),
            "PYTHONPATH": str(ROOT),
            "OPENBLAS_NUM_THREADS": "1",
        }
        self.output = folder / "output"
        with self.output.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-c", text],
                cwd=folder, env=environment, stdout=output, stderr=output,
            )  # fmt: skip

    @property
    def steps(self) -> list[int]:
        """The step numbers that the program has printed so far."""
        lines = self.output.read_text().split("\n")[:-1]
        return [int(line) for line in lines if line.isdecimal()]

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


@contextmanager
def run_program(text: str, node: Node) -> Iterator[Program]:
    program = Program(text, node)
    try:
        yield program
    finally:
        program.kill()


@pytest.mark.parametrize("count", [2, pytest.param(8, marks=pytest.mark.soak)])
def test_workers_update_weights_while_nodes_die_and_join(tmp_path: Path, count: int) -> None:
    pytest.importorskip("safetensors.numpy")
    with create_cluster(tmp_path) as cluster, ExitStack() as stack:

        def start(text: str, node: Node) -> Program:
            return stack.enter_context(run_program(text, node))

        first, *nodes = cluster.start(count)
        trainer = start(TRAINER.replace("sleep(2)", "sleep(0.5)"), first)
        workers = [start(WORKER, node) for node in nodes]
        wait_until(lambda: all(worker.steps for worker in workers), "all have weights")
        late = start(WORKER, cluster.add())
        workers.pop().kill()
        nodes.pop().kill()
        workers.append(late)
        seen = trainer.steps[-1]
        wait_until(lambda: all(one.steps[-1:] > [seen] for one in workers), "all have later ones")
        trainer.kill()
        last = trainer.steps[-1]
        wait_until(lambda: all(one.steps[-1] >= last for one in workers), "all have the last ones")
        for steps in [worker.steps for worker in workers]:
            assert steps == sorted(steps), "no worker goes back"
