"""The job script of the guide, on a real Slurm, as an ordinary user."""

import hashlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.measure import MIB
from bench.netns import NamespacesUnavailable
from bench.ssh_hosts import HOME, SshNetwork, hide_installation
from gossipcache.system.build import BUILDS_DIRECTORY
from tests.e2e.cluster import random_file
from tests.e2e.slurm import create_slurm_cluster
from tests.fakes.hosts import create_files
from tests.transcripts import find_blocks

pytestmark = pytest.mark.slow

GUIDE = Path(__file__).parents[2] / "docs/how-to/send-to-hosts.md"
ARRAY_TASK_COUNT = 3
JOB_TIMEOUT_S = 240.0
# One node has no Python, so a shell script plays `python train.py --model DIR`.
TRAIN_SCRIPT = '#!/bin/sh\necho "$(uname -n) read $(cat "$3"/* | sha256sum)"\n'


@pytest.fixture
def slurm(tmp_path: Path) -> Iterator[SshNetwork]:
    try:
        with create_slurm_cluster(tmp_path, 2) as cluster:
            yield cluster
    except NamespacesUnavailable as error:
        if os.environ.get("REQUIRE_SLURM"):
            pytest.fail(str(error))
        raise


def test_job_script_of_guide_puts_model_on_every_node(slurm: SshNetwork) -> None:
    network, first, (second,) = slurm
    hide_installation(network, second)
    (script,) = (block for block in find_blocks(GUIDE.read_text(), "sh") if "#SBATCH" in block)
    (first.directory / "job.sh").write_text(script)
    # Each node reports ten added files, which puts a newline byte inside a message.
    model = create_files(first.directory / "model", 9, 100)
    random_file(model / "weights", 20 * MIB)
    digest = hashlib.sha256(b"".join(map(Path.read_bytes, sorted(model.iterdir())))).hexdigest()
    for node in (first, second):
        (node.directory / "python").write_text(TRAIN_SCRIPT)
        (node.directory / "python").chmod(0o755)

    # The script runs on the first node of the job, so no other needs the model in its home.
    job = first.run(
        "env", f"PATH={HOME}:{Path(sys.executable).parent}:{os.defpath}",
        "SLURM_LABELIO=1",  # This must not put labels into our messages.
        "sbatch", "--wait", "--nodes=2", f"--array=1-{ARRAY_TASK_COUNT}", "job.sh",
        exit_code=None, timeout_s=JOB_TIMEOUT_S,
    )  # fmt: skip

    output = "".join(map(Path.read_text, first.directory.glob("slurm-*.out")))
    assert job.returncode == 0, job.stderr + output
    for node in (first, second):
        assert output.count(f"{node.name} read {digest}") == ARRAY_TASK_COUNT, output
    assert (second.directory / BUILDS_DIRECTORY).is_dir()


GPU_REQUESTS = (
    "--gpus=4",
    "--gpus=4 --cpus-per-gpu=1",
    "--gpus=4 --ntasks-per-gpu=2",
    "--gpus-per-task=1 --ntasks=3",
    "--gres=gpu:2 --gpu-bind=closest",
)


def test_send_reaches_every_node_when_job_has_gpus(slurm: SshNetwork) -> None:
    _, first, (second,) = slurm
    (first.directory / "model").write_text("weights")
    (first.directory / "job.sh").write_text(
        '#!/bin/sh\ngossipcache send model --slurm --no-install --to "/tmp/job-$1"\n'
    )
    for number, options in enumerate(GPU_REQUESTS):
        job = first.run(
            "env", f"PATH={Path(sys.executable).parent}:{os.defpath}",
            "sbatch", "--wait", "--nodes=2", "--output=log", *options.split(),
            "job.sh", str(number),
            exit_code=None, timeout_s=JOB_TIMEOUT_S,
        )  # fmt: skip

        assert job.returncode == 0, (options, job.stderr, (first.directory / "log").read_text())
        for node in (first, second):
            assert node.run("cat", f"/tmp/job-{number}/model").stdout == "weights"


def test_send_reaches_every_node_when_its_step_is_bound(slurm: SshNetwork) -> None:
    _, first, (second,) = slurm
    (first.directory / "model").write_text("weights")
    # These nodes would ignore a valid mask, but srun fails if it reads an invalid one.
    (first.directory / "job.sh").write_text(
        "#!/bin/sh\n"
        "export SLURM_CPU_BIND=invalid SLURM_MEM_BIND=invalid SLURM_DISTRIBUTION=invalid\n"
        "gossipcache send model --slurm --no-install --to /tmp/bound\n"
    )
    job = first.run(
        "env", f"PATH={Path(sys.executable).parent}:{os.defpath}",
        "sbatch", "--wait", "--nodes=2", "--output=log", "job.sh",
        exit_code=None, timeout_s=JOB_TIMEOUT_S,
    )  # fmt: skip

    assert job.returncode == 0, (first.directory / "log").read_text()
    for node in (first, second):
        assert node.run("cat", "/tmp/bound/model").stdout == "weights"
