"""Run the cells of a table side by side, and report each as a subtest."""

from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor

import pytest

Cells = Mapping[str, Callable[[], None]]
"""By the name of each cell, a function that raises if the cell is wrong."""


def check_cells(
    subtests: pytest.Subtests, cells: Cells, known_faults: Mapping[str, str] | None = None
) -> None:
    """Run each cell in a thread of its own. Each must limit its own waits.

    The cells share their nodes, so they cannot be parameters: xdist would hand those to several
    workers, and each would repeat the whole table.

    Args:
        known_faults: By the name of a cell, why it fails. As with a strict `xfail`, it must fail.
    """
    known_faults = known_faults or {}
    with ThreadPoolExecutor(len(cells)) as pool:
        futures = {name: pool.submit(cell) for name, cell in cells.items()}
    for name, future in futures.items():
        with subtests.test(name):
            if name in known_faults:
                assert future.exception(), f"the known fault is gone: {known_faults[name]}"
                pytest.xfail(known_faults[name])
            future.result()
