"""Tests with a trainer and workers that do not need PyTorch. `make weights` runs real ones."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.e2e.cluster import create_cluster, wait_until
from tests.e2e.example_process import ExampleProcess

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
cache.pin("policy", "latest")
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


def list_steps(program: ExampleProcess) -> list[int]:
    return [int(line) for line in program.lines if line.isdecimal()]


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, pytest.param(8, marks=pytest.mark.soak)])
def test_workers_update_weights_while_nodes_die_and_join(tmp_path: Path, count: int) -> None:
    pytest.importorskip("safetensors.numpy")
    with create_cluster(tmp_path) as cluster, ExitStack() as stack:

        def wait_for_step(step: int) -> None:
            wait_until(
                lambda: all(list_steps(worker)[-1:] >= [step] for worker in workers),
                f"all workers have step {step}",
            )

        first, *nodes = cluster.start(count)
        trainer = ExampleProcess(stack, "trainer", first, "-c", TRAINER)
        workers = [ExampleProcess(stack, "worker", node, "-c", WORKER) for node in nodes]
        wait_for_step(1)
        late = ExampleProcess(stack, "worker", cluster.add(), "-c", WORKER)
        workers.pop().kill()
        nodes.pop().kill()
        workers.append(late)
        wait_for_step(list_steps(trainer)[-1] + 1)
        trainer.kill()
        wait_for_step(list_steps(trainer)[-1])
        for steps in map(list_steps, workers):
            assert steps == sorted(steps), "no worker goes back"
