"""Tests with a trainer and workers that do not need PyTorch. `make weights` runs real ones."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.e2e.cluster import Node, create_cluster, wait_until

ROOT = Path(__file__).parents[2]
TRAINER = """
import time
from itertools import count

import numpy as np
from safetensors.numpy import save

from gossipcache import Cache
from gossipcache.errors import GossipcacheError

cache = Cache()
for step in count(1):
    weights = {"layer": np.full((512, 512), step, dtype=np.float32)}
    try:
        cache.import_bytes(save(weights), "policy", "latest", replace=True)
    except GossipcacheError as error:
        print(f"cannot publish step {step}: {error}", flush=True)
    else:
        print(step, flush=True)
    time.sleep(0.5)
"""
WORKER = """
import threading
import time

import numpy as np
from safetensors.numpy import load_file

from gossipcache import Cache
from gossipcache.errors import GossipcacheError

cache = Cache()
cache.follow("policy", "latest")
weights: dict[str, np.ndarray] = {}


def reload_weights() -> None:
    global weights
    for _ in cache.watch("policy", "latest"):
        try:
            cache.export("policy", "policy.safetensors", "latest", overwrite=True, link=True)
        except GossipcacheError as error:
            print(f"keeping the old weights: {error}", flush=True)
        else:
            weights = load_file("policy.safetensors")


threading.Thread(target=reload_weights, daemon=True).start()
while True:
    if weights:
        print(int(weights["layer"].mean()), flush=True)
    time.sleep(0.1)
"""


class Program:
    """A trainer or a worker, running against a node."""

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
        trainer = start(TRAINER, first)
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
