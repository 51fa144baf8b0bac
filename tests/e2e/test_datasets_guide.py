"""Run the parts of the guide to datasets and checkpoints that need no PyTorch.

`test_pytorch` runs the others.
"""

import random
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from gossipcache import Cache
from gossipcache.errors import FolderUnavailable
from gossipcache.testing import cluster

pytestmark = pytest.mark.slow

GUIDE = (Path(__file__).parents[2] / "docs/how-to/datasets-and-checkpoints.md").read_text()


def load_definition(name, **names):
    (code,) = [block for block in re.findall(r"```python\n(.*?)```", GUIDE, re.S) if name in block]
    exec(code, names)
    return names[name]


def save_checkpoint(nodes, step, copies):
    for rank, node in enumerate(nodes):
        node.import_bytes(
            b"%d %d" % (step, rank), f"run-7/step-{step}/__{rank}_0.distcp", copies=copies
        )
    nodes[0].import_bytes(b"metadata", f"run-7/step-{step}/.metadata", copies=copies)


def run_loader(directory):
    samples = load_definition("Samples", Cache=Cache)(directory)
    with samples.files:
        return samples.__getitems__(range(len(samples)))


def test_commands_and_loader_work_in_cluster_of_two(tmp_path, monkeypatch):
    files = {
        f"images/{number // 100}/{number:03}": random.Random(number).randbytes(50_000)
        for number in range(240)
    }
    labelled = [(data, number // 100) for number, data in enumerate(files.values())]
    for name, data in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(data)
    with cluster(2, {"store.quota_bytes": "8MiB"}) as nodes:
        monkeypatch.setenv("GOSSIPCACHE_HOME", str(nodes[1].home))
        save_checkpoint(nodes, 3, copies=2)
        for line in re.findall(r"^\$ gossipcache (.+)$", GUIDE, re.MULTILINE):
            if "--replace" in line:
                (tmp_path / "images/0/000").rename(tmp_path / "images/1/000")
            if line == "delete images":
                assert run_loader("images") == run_loader("images-v1") == labelled
            command = [sys.executable, "-m", "gossipcache", *shlex.split(line)]
            subprocess.run(command, cwd=tmp_path, timeout=120, check=True)
        assert not nodes[0].list("images")
        assert (tmp_path / "checkpoint/__1_0.distcp").read_bytes() == b"3 1"


def test_resume_skips_unfinished_and_broken_checkpoints():
    names = {"Cache": Cache, "FolderUnavailable": FolderUnavailable, "RUN": "run-7", "sys": sys}
    find_newest_whole_step = load_definition("find_newest_whole_step", **names)
    with cluster(3) as nodes:
        assert find_newest_whole_step(nodes[0]) == 0
        save_checkpoint(nodes, 9, copies=2)
        save_checkpoint(nodes, 10, copies=1)
        nodes[0].import_bytes(b"shard", "run-7/step-11/__0_0.distcp")
        assert find_newest_whole_step(nodes[0]) == 10
        nodes[2].kill()
        assert find_newest_whole_step(nodes[0]) == 9
