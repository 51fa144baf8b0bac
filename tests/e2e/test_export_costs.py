"""What each kind of export receives, reads and allocates, on two real nodes."""

import filecmp
import math
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest

from gossipcache.files.stat_cache import CLOCK_TICK_NS
from gossipcache.model.path_filter import ALL_PATHS, PathFilter
from gossipcache.requests import OutlineRequest, TaskQuery
from tests.e2e.cluster import Node, create_cluster, random_file

pytestmark = pytest.mark.slow

DATA_BYTES = 32 * 2**20
HOLE_BYTES = 8 * 2**20
SIZE = DATA_BYTES + HOLE_BYTES
WITHOUT_PATCHES = {"GOSSIPCACHE_TRANSFER_PATCHES": "false"}


class Cost(NamedTuple):
    """Bytes, as multiples of the size of the weights."""

    received: float
    read: float
    """By the client and its node."""
    allocated: float
    """By the output."""


class Kind(NamedTuple):
    """A way to export `model/sub/weights`."""

    imported: str
    exported: str
    path_filter: PathFilter = ALL_PATHS


KINDS = {
    "file": Kind("model/sub/weights", "weights"),
    "directory": Kind("model", "model"),
    "pattern": Kind("model", "model", PathFilter(exclude=("*.log",))),
    "inner directory": Kind("model", "model/sub"),
    "inner file": Kind("model", "model/sub/weights"),
}
MAX_COSTS = {
    "new": Cost(received=0.85, read=1.7, allocated=0.81),
    "equal": Cost(received=0, read=0.1, allocated=0.81),
    "changed": Cost(received=0.05, read=2.6, allocated=0.81),
}
"""By the state of the output. One pass over the data reads 0.8."""


@pytest.fixture
def nodes(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[list[Node]]:
    with create_cluster(tmp_path, getattr(request, "param", None)) as cluster:
        yield cluster.start(2)


def count_read_bytes(node: Node) -> int:
    return sum(int(Path(f"/proc/{pid}/io").read_text().split()[1]) for pid in (node.pid, "self"))


def locate_weights(output: Path) -> Path:
    return next(output.rglob("weights")) if output.is_dir() else output


def measure_export(host: Node, kind: Kind, output: Path) -> Cost:
    received_before, read_before = host.metric("received_bytes_piece"), count_read_bytes(host)
    host.export(kind.exported, output, path_filter=kind.path_filter, overwrite=True)
    # A node that has given its files to the output copies them afterwards. This waits for it.
    with tempfile.TemporaryFile() as file:
        host.client.send(OutlineRequest(TaskQuery(kind.exported)), fds=[file.fileno()])
    return Cost(
        received=(host.metric("received_bytes_piece") - received_before) / SIZE,
        read=(count_read_bytes(host) - read_before) / SIZE,
        allocated=locate_weights(output).stat().st_blocks * 512 / SIZE,
    )


def test_import_sends_no_large_file_through_socket(
    nodes: list[Node], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, config = tmp_path / "model", b"x" * 100_000
    model.mkdir()
    (model / "config.json").write_bytes(config)
    for number in range(2):
        random_file(model / f"shard-{number}", DATA_BYTES)
    sent_sizes, sendmsg = [], socket.socket.sendmsg

    def count_and_send(sock: socket.socket, *arguments: Any) -> int:
        sent_sizes.append(sendmsg(sock, *arguments))
        return sent_sizes[-1]

    monkeypatch.setattr(socket.socket, "sendmsg", count_and_send)
    nodes[0].import_file(model, "model")
    assert len(config) < sum(sent_sizes) < 2 * len(config)


def train(weights: Path) -> None:
    """Change a few bytes of every piece, as a training step does."""
    with weights.open("r+b") as file:
        data = bytearray(file.read(DATA_BYTES))
        data[::512] = os.urandom(DATA_BYTES // 512)
        file.seek(0)
        file.write(data)


def test_update_stats_each_unchanged_directory_once(
    nodes: list[Node], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That is in the search for leftovers. Having opened it later proves that it still exists."""
    node, tree, output = nodes[0], tmp_path / "tree", tmp_path / "output"
    for number in range(20):
        (tree / f"package-{number}").mkdir(parents=True)
        random_file(tree / f"package-{number}" / "module", 2**16)
    node.import_file(tree, "tree")
    node.export("tree", output)
    time.sleep(CLOCK_TICK_NS / 10**9)  # The next export remembers the files that were too young.
    node.export("tree", output)
    stat = Mock(wraps=os.stat)
    monkeypatch.setattr(os, "stat", stat)
    node.export("tree", output, overwrite=True)
    assert [call.args[0] for call in stat.call_args_list].count("package-7") == 1


@pytest.mark.parametrize("nodes", [WITHOUT_PATCHES], indirect=True, ids=["fast link"])
def test_update_stats_each_unchanged_file_once(
    nodes: list[Node], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, host = nodes
    tree, output = tmp_path / "tree", tmp_path / "output"
    tree.mkdir()
    for number in range(300):
        random_file(tree / f"unchanged-{number}", 2**16)
    (tree / "edited").write_text("old line")
    source.import_file(tree, "tree")
    host.export("tree", output)
    time.sleep(CLOCK_TICK_NS / 10**9)  # The next export remembers the files that were too young.
    host.export("tree", output)
    (tree / "edited").write_text("new line")
    source.import_file(tree, "tree", replace=True)
    counts: Counter[str] = Counter()

    def count_calls(stat: Callable[..., os.stat_result]) -> Callable[..., os.stat_result]:
        def count_and_stat(path: Any, **options: Any) -> os.stat_result:
            counts[os.path.basename(str(path))] += 1
            return stat(path, **options)

        return count_and_stat

    for name in ("stat", "lstat"):
        monkeypatch.setattr(os, name, count_calls(getattr(os, name)))
    # A busy machine must not look like a long download.
    monkeypatch.setattr(
        "gossipcache.client.commands.export.outline_source.MAX_COMPARISON_AGE_S", math.inf
    )
    host.export("tree", output, delete=True)
    # The few files that share a piece with the change are read as well.
    assert median(counts[f"unchanged-{number}"] for number in range(300)) == 1


@pytest.mark.parametrize("kind", KINDS.values(), ids=list(KINDS))
def test_export_stays_within_costs(nodes: list[Node], tmp_path: Path, kind: Kind) -> None:
    source, host = nodes
    host.limit(download_rate="40MiB/s")  # A faster link gets no patches.
    imported, output = tmp_path / kind.imported, tmp_path / "output"
    (tmp_path / "model/sub").mkdir(parents=True)
    (tmp_path / "model/train.log").write_text("loss")
    weights = random_file(tmp_path / "model/sub/weights", DATA_BYTES)
    os.truncate(weights, SIZE)
    source.import_file(imported, imported.name)

    excessive = {}
    for state, limits in MAX_COSTS.items():
        if state == "changed":
            train(weights)
            source.import_file(imported, imported.name, replace=True)
        cost = measure_export(host, kind, output)
        assert filecmp.cmp(locate_weights(output), weights, shallow=False), state
        if any(value > limit for value, limit in zip(cost, limits, strict=True)):
            excessive[state] = cost
    assert not excessive


LOG_SYNCFS = """\
import sys
def log(event, arguments):
    if event == "ctypes.dlsym" and arguments[1] in ("syncfs", "sync_file_range"):
        with open({path!r}, "a") as file:
            print(arguments[1], file=file)
sys.addaudithook(log)
"""
"""A `sitecustomize` module that logs a process's first call of each of these functions."""


def test_export_of_dozens_of_files_calls_no_syncfs(tmp_path: Path) -> None:
    model, output, log = tmp_path / "model", tmp_path / "output", tmp_path / "calls"
    model.mkdir()
    (tmp_path / "sitecustomize.py").write_text(LOG_SYNCFS.format(path=str(log)))
    with create_cluster(tmp_path) as cluster:
        source, host = cluster.start(2)
        host.environment = {**host.environment, "PYTHONPATH": str(tmp_path)}
        host.use_fork_server = False
        host.kill()
        cluster.restart(host)
        command = [sys.executable, "-m", "gossipcache", "--home", str(host.home.path), "export"]
        for _first_export_and_update in range(2):
            for number in range(36):
                random_file(model / str(number), 2**21 if number % 3 == 0 else 2**10)
            source.import_file(model, "model", replace=True)
            subprocess.run(
                [*command, "model", output, "--delete"],
                env={**os.environ, **host.environment},
                check=True,
            )
            host.verify()  # The node syncs its copy after the export.
    calls = log.read_text().split()
    assert calls.count("syncfs") == 0
    assert calls.count("sync_file_range") >= 2, "the hook has missed the client or the node"
