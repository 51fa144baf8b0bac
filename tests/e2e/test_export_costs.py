"""What each kind of export receives, reads and allocates, on two real nodes."""

from __future__ import annotations

import filecmp
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from gossipcache.model.path_filter import ALL_PATHS, PathFilter
from gossipcache.requests import OutlineRequest, TaskQuery
from tests.e2e.cluster import Node, create_cluster, random_file

pytestmark = pytest.mark.slow

DATA_BYTES = 32 * 2**20
HOLE_BYTES = 8 * 2**20
SIZE = DATA_BYTES + HOLE_BYTES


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

    @property
    def is_selection(self) -> bool:
        return self.path_filter.has_patterns or "/" in self.exported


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
def nodes(tmp_path: Path) -> Iterator[list[Node]]:
    with create_cluster(tmp_path) as cluster:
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


def train(weights: Path) -> None:
    """Change a few bytes of every piece, as a training step does."""
    with weights.open("r+b") as file:
        data = bytearray(file.read(DATA_BYTES))
        data[::512] = os.urandom(DATA_BYTES // 512)
        file.seek(0)
        file.write(data)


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
        if state == "changed" and kind.is_selection:
            # Reading the listing starts the patch, and a resumed file is verified once more.
            limits = limits._replace(read=limits.read + 1)
        cost = measure_export(host, kind, output)
        assert filecmp.cmp(locate_weights(output), weights, shallow=False), state
        if any(value > limit for value, limit in zip(cost, limits, strict=True)):
            excessive[state] = cost
    assert not excessive
