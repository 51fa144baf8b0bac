"""Every row of the sweep, with every fault on each of its disks."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.failing_calls.disk import FAULTS
from tests.failing_calls.processes import SupervisedNode
from tests.failing_calls.rows import ROWS
from tests.failing_calls.sweep import sweep_cell
from tests.failing_calls.trial import Cell, start_shared_node

ALL_CELLS = [Cell(row, disk, fault) for row in ROWS for disk in row.disks for fault in FAULTS]
CI_CELLS = [Cell(row, disk, fault) for row in ROWS for disk, fault in row.in_ci]


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SupervisedNode]:
    with start_shared_node(tmp_path_factory.mktemp("shared")) as node:
        yield node


@pytest.mark.parametrize(
    "cell",
    [
        *(pytest.param(cell, marks=pytest.mark.slow, id=f"ci-{cell}") for cell in CI_CELLS),
        *(pytest.param(cell, marks=pytest.mark.soak, id=str(cell)) for cell in ALL_CELLS),
    ],
)
def test_command_keeps_its_promises_when_any_call_fails(
    cell: Cell, tmp_path: Path, shared_node: SupervisedNode
) -> None:
    count = sweep_cell(cell, tmp_path, shared_node)
    print(f"{cell}: {count} faults")
