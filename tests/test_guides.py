"""Run the first guides."""

import os
import re
import shutil
import sys
from contextlib import closing
from pathlib import Path

import pytest

from tests.fakes.origin import FakeHub
from tests.transcripts import (
    Machines,
    Step,
    create_environment,
    find_blocks,
    parse_steps,
    run_shell,
)

ROOT = Path(__file__).resolve().parent.parent
GUIDE = (ROOT / "docs/how-to/small-lab.md").read_text()
SEND_GUIDE = (ROOT / "docs/how-to/send-to-hosts.md").read_text()
UNINSTALL_GUIDE = (ROOT / "docs/how-to/uninstall.md").read_text()
_, MOVE_SCRIPT = find_blocks(GUIDE, "sh")
DEFAULT_HOME = ".local/share/gossipcache"
MIB = 2**20


def list_steps(page: str) -> list[Step]:
    return [step for block in find_blocks(page, "console") for step in parse_steps(block)]


@pytest.mark.slow
def test_small_lab_guide_prints_documented_output(tmp_path: Path) -> None:
    weights = os.urandom(17 * MIB)  # Only files of 16 MiB or more are shared between versions.
    (tmp_path / "gpu1/chatbot").mkdir(parents=True)
    (tmp_path / "gpu1/chatbot/model.safetensors").write_bytes(weights)
    machines = Machines(tmp_path, create_environment(tmp_path))
    machines.add("gpu2", "gpu3", "gpu4")
    with FakeHub({"model.safetensors": weights[: 5 * MIB]}) as hub, closing(machines):
        # Tests stay off the internet, so a fake stands in for the Hub and its model.
        guide = GUIDE.replace("https://huggingface.co", hub.address)
        guide = guide.replace("sentence-transformers/all-MiniLM-L6-v2", "me/model")
        for step in list_steps(guide + UNINSTALL_GUIDE):
            if "~/.venvs/" in step.command:  # The test's machines share one installation.
                continue
            if "hf download" in step.command:
                path = "me/model/resolve/main/model.safetensors"
                assert machines.read_gateway(step.machine, path) == weights[: 5 * MIB]
                continue
            if step.command.startswith("mkdir "):  # The disk is wiped.
                [cache] = tmp_path.glob(f"{step.machine}/{DEFAULT_HOME}/host-*")
                machines.run(step.machine, "gossipcache node stop")
                shutil.rmtree(cache.resolve())
                machines.run(step.machine, step.command.rpartition(" ")[0] + f" {cache.resolve()}")
                continue
            if "cluster forget" in step.command:
                machines.run(step.command.split()[-1], "gossipcache node stop")
            if "store.quota_bytes" in step.command:
                machines.run(step.machine, MOVE_SCRIPT.replace("=/mnt", "=~/mnt"))
            for command in re.findall("run: (rm .*)", "\n".join(machines.check(step))):
                machines.run(step.machine, command)
        # The model outlives the machines that were forgotten or left.
        machines.run("gpu4", "gossipcache export chatbot")
        assert not list(tmp_path.glob("gpu2/**/*gossipcache-[0-9]*"))
        assert not (tmp_path / "gpu2/.local/share/gossipcache").exists()
    for disk in ("gpu1/data", "gpu3/data", "gpu4/mnt"):
        assert list(tmp_path.glob(f"{disk}/*/store"))
    assert (tmp_path / "gpu4/chatbot/model.safetensors").read_bytes() == weights
    assert (tmp_path / "gpu4/chatbot/generation_config.json").exists()


@pytest.mark.slow
def test_invite_example_prints_documented_output(tmp_path: Path) -> None:
    block = find_blocks((ROOT / "docs/how-to/operate-cluster.md").read_text(), "console")[0]
    with closing(Machines(tmp_path, create_environment(tmp_path))) as machines:
        machines.run("gpu1", "gossipcache cluster init")
        for step in parse_steps(block):
            machines.check(step)
        machines.run("gpu1", "gossipcache members --expect 2")


@pytest.mark.slow
def test_send_guide_prints_documented_output(tmp_path: Path) -> None:
    model = tmp_path / "laptop/model"
    model.mkdir(parents=True)
    (model / "config.json").write_text("{}")
    (model / "model.safetensors").write_bytes(b"weights")
    machines = Machines(tmp_path, create_environment(tmp_path))
    machines.add("gpu1", "gpu2")
    (tmp_path / "gpu1/run").mkdir()
    (tmp_path / "gpu1/run/train.log").write_text("step 1")
    for step in list_steps(SEND_GUIDE):
        if step.machine == "laptop":
            machines.check(step)
    (model / "model.safetensors").write_bytes(b"new weights")
    (example,) = find_blocks(SEND_GUIDE, "python")
    (tmp_path / "laptop/example.py").write_text(example.replace('"/mnt"', '"mnt"'))
    assert machines.run("laptop", f"{sys.executable} example.py") == ["gpu1 done", "gpu2 done"]
    for host in ("gpu1", "gpu2"):
        assert sorted(os.listdir(tmp_path / host / "mnt/model")) == sorted(os.listdir(model))
        assert (tmp_path / host / "mnt/model/model.safetensors").read_bytes() == b"new weights"


@pytest.mark.slow
def test_dfcache_commands_work_and_differ_as_documented(tmp_path: Path) -> None:
    page = (ROOT / "docs/explanation/comparison.md").read_text()
    *steps, delete = list_steps(page)
    env = create_environment(tmp_path)
    (tmp_path / "weights.bin").write_text("weights")
    (tmp_path / "other.bin").write_text("other")
    exit_codes = {
        "stat -i missing": 3,
        "export -i missing -O output": 3,
        "delete -i missing": 3,
        f"import -i sha256:{'0' * 64} weights.bin": 6,
        "import -i model -t v1 other.bin": 8,
        "export -i model -t v1 -O new/output": 2,
        "export -i model -t v1 -O new/": 0,
        "-i model stat": 2,
        "stat -i model -t v1 --local=true": 2,
    }
    try:
        for step in steps:
            run_shell(step.command, tmp_path, env)
        assert (tmp_path / "copy.bin").read_text() == "weights"
        for arguments, code in exit_codes.items():
            output = run_shell(f"gossipcache {arguments}; echo $?", tmp_path, env)
            assert output[-1] == str(code), (arguments, output)
        run_shell(delete.command, tmp_path, env)
    finally:
        run_shell("gossipcache node stop", tmp_path, env)
