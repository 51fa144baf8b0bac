"""Run the PyTorch examples of the guides against real nodes.

Run them with `make weights`. Each test prints a transcript, and compares it with the guide's.
Every test run collects this module, so it imports PyTorch only when one of its tests runs.
"""

import io
import random
import re
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, redirect_stdout
from pathlib import Path

import pytest

from gossipcache import Cache
from gossipcache.errors import NoSpace
from tests.e2e.cluster import Cluster, Node, create_cluster
from tests.e2e.example_process import ExampleProcess

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "docs/examples"
GUIDES = [
    ROOT / "docs/how-to/distribute-weights.md",
    ROOT / "docs/how-to/datasets-and-checkpoints.md",
]
DOWNLOAD_RATE = "60MB/s"
"""Loopback is so fast that a node would rather download everything than apply a patch."""
PROMPT = "The capital of France is"
TEXTS = (
    "A cache keeps copies of files close to the machines that read them.",
    "Each node tells a few others what it has learned, and so the news spreads.",
    "A worker loads new weights between two requests, without a restart.",
    "The trainer publishes a new version after every step of the optimizer.",
    "A checkpoint is only useful if it outlives the machine that wrote it.",
)

pytestmark = [
    pytest.mark.external,
    pytest.mark.pytorch,
    pytest.mark.usefixtures("site_proxy"),  # The first run downloads the model.
    # Python 3.15 warns about the extension module of `kernels`, which transformers imports.
    pytest.mark.filterwarnings("ignore:type .* has multiple Py_tp_repr:DeprecationWarning"),
]


@pytest.fixture(scope="module")
def configured_libraries() -> None:
    import torch
    import transformers

    transformers.logging.disable_progress_bar()
    torch.set_num_threads(1)


class Transcript:
    """The events of a test, printed as they happen."""

    def __init__(self) -> None:
        self._lines: list[str] = []
        print("\n")

    def add_heading(self, text: str) -> None:
        self._add(f"# {text}")

    def add_output(self, program: str, text: str) -> None:
        self._add(f"{program:<9} {text}")

    def assert_matches_guide(self) -> None:
        guides = "".join(path.read_text() for path in GUIDES)
        blocks = re.findall(r"```text\n(.*?)\n```", guides, re.DOTALL)
        assert mask_variable_text("\n".join(self._lines)) in map(mask_variable_text, blocks)

    def _add(self, line: str) -> None:
        self._lines.append(line)
        print(line, flush=True)


def mask_variable_text(text: str) -> str:
    """Mask hashes, completions and patch sizes, because rounding differs between CPUs."""
    return re.sub(r"\b[0-9a-f]{12}\b|(?<=completed ).*|(?<=network )[1-9]\d?\.\d", "*", text)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with create_cluster(tmp_path, {"GOSSIPCACHE_TRANSFER_DOWNLOAD_RATE": DOWNLOAD_RATE}) as created:
        yield created


@pytest.fixture
def stack(cluster: Cluster) -> Iterator[ExitStack]:
    """Stop the programs before their nodes, so that they cannot start a new one."""
    with ExitStack() as created:
        yield created


@pytest.mark.usefixtures("configured_libraries")
def test_workers_match_trainer_after_kill_late_join_and_rollback(
    cluster: Cluster, stack: ExitStack
) -> None:
    from docs.examples import trainer as trainer_example
    from docs.examples.worker import hash_weights

    transcript, texts = Transcript(), iter(TEXTS)
    trainer_node, *worker_nodes = cluster.start(3)
    # The trainer runs in this process, so that we can inspect its weights and inject a bad step.
    trainer = trainer_example.Trainer(stack.enter_context(Cache(trainer_node.home.path)))
    workers: list[ExampleProcess] = []

    def start_worker(number: int, node: Node) -> ExampleProcess:
        workers.append(ExampleProcess(stack, f"worker-{number}", node, EXAMPLES / "worker.py"))
        return workers[-1]

    def check_weights(worker: ExampleProcess, weights: str) -> None:
        transcript.add_output(worker.name, line := worker.read_line())
        assert line.startswith(f"loaded step {trainer.step}: weights {weights},")

    def update_workers(action: Callable[[], None]) -> str:
        with redirect_stdout(io.StringIO()) as output:
            action()
        weights = hash_weights(trainer.model)
        transcript.add_output("trainer", f"{output.getvalue().strip()}: weights {weights}")
        for worker in workers:
            check_weights(worker, weights)
        return weights

    def run_step() -> str:
        trainer.train_step(next(texts))
        return update_workers(trainer.publish_weights)

    def complete_prompt() -> str:
        workers[0].write_line(PROMPT)
        transcript.add_output(workers[0].name, line := workers[0].read_line())
        return line

    transcript.add_heading("Two workers follow the trainer.")
    for number, node in enumerate(worker_nodes, 1):
        start_worker(number, node)
    history = [run_step(), run_step()]

    transcript.add_heading("worker-2 and its node are killed.")
    victim = workers.pop()
    victim.kill()
    victim.node.kill()
    history.append(run_step())

    transcript.add_heading("worker-3 joins on a new node.")
    check_weights(start_worker(3, cluster.add()), history[-1])
    good_completion = complete_prompt()

    transcript.add_heading("A step with a learning rate of 0.1 ruins the model.")
    trainer.optimizer.param_groups[0]["lr"] = 0.1
    history.append(run_step())
    assert complete_prompt() != good_completion

    transcript.add_heading("The step is rolled back, and training continues.")
    assert update_workers(trainer.roll_back_step) == history[-2]
    assert complete_prompt() == good_completion
    assert {int(state["step"]) for state in trainer.optimizer.state.values()} == {trainer.step}
    trainer.optimizer.param_groups[0]["lr"] = 1e-5
    history.append(run_step())

    assert len(set(history)) == len(history), "every step changes the weights"
    transcript.assert_matches_guide()


def test_trainer_script_publishes_each_step(
    cluster: Cluster, stack: ExitStack, tmp_path: Path
) -> None:
    from docs.examples import trainer as trainer_example

    node = cluster.add()
    (tmp_path / "texts").write_text("\n".join(TEXTS[:2]))
    trainer = ExampleProcess(stack, "trainer", node, EXAMPLES / "trainer.py", tmp_path / "texts")
    assert [trainer.read_line(), trainer.read_line()] == ["published step 1", "published step 2"]
    trainer.wait_for_success()
    with Cache(node.home.path) as cache:
        assert len(cache.history(trainer_example.NAME).versions) == 2


def test_checkpoint_restores_exactly_when_node_has_died(cluster: Cluster, stack: ExitStack) -> None:
    transcript = Transcript()

    def run_ranks(nodes: list[Node], steps: int, line_count: int) -> list[list[str]]:
        """Run one rank on each node, and return the output, indexed by line and then by rank."""
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]
        ranks = [
            ExampleProcess(
                stack, f"rank-{rank}", node, "-m", "torch.distributed.run", "--nnodes=2",
                f"--node-rank={rank}", "--master-addr=127.0.0.1", f"--master-port={port}",
                EXAMPLES / "checkpoint.py", str(steps),
            )
            for rank, node in enumerate(nodes)
        ]  # fmt: skip
        lines = [[rank.read_line() for rank in ranks] for _ in range(line_count)]
        for row in lines:
            for rank, line in zip(ranks, row, strict=True):
                transcript.add_output(rank.name, line)
        for rank in ranks:
            rank.wait_for_success()
        return lines

    first, second, _ = cluster.start(3)
    transcript.add_heading("Two ranks on different nodes save a checkpoint after each step.")
    _, saved = run_ranks([first, second], steps=2, line_count=2)
    with Cache(second.home.path) as cache:  # The restore must skip an interrupted save.
        cache.import_bytes(b"shard", "run-7/step-3/__1_0.distcp")

    transcript.add_heading("The node of rank 0 is killed, and a new node takes its place.")
    first.kill()
    restored, _ = run_ranks([cluster.add(), second], steps=3, line_count=2)
    assert restored == [line.replace("saved", "restored") for line in saved]
    assert saved[0] != saved[1], "the ranks have different shards"
    transcript.assert_matches_guide()


@pytest.mark.parametrize("interface", ["snapshot", "fsspec"])
def test_loader_reads_dataset_that_no_node_can_hold(tmp_path, interface):
    (tmp_path / "images").mkdir()
    for number in range(240):
        (tmp_path / f"images/{number}").write_bytes(random.Random(number).randbytes(50_000))
    settings = {"GOSSIPCACHE_STORE_QUOTA_BYTES": "8MiB"}
    with create_cluster(tmp_path / "nodes", settings) as cluster, ExitStack() as stack:
        nodes = cluster.start(2)
        assert nodes[0].run("import", tmp_path / "images").returncode == NoSpace.exit_code
        assert nodes[0].run("import", "--spread", tmp_path / "images").returncode == 0
        command = EXAMPLES / "loader.py", "images", interface
        for loader in [ExampleProcess(stack, "loader", node, *command) for node in nodes]:
            assert loader.read_line().startswith("read 240 files of 12000000 bytes")
