"""Leave the tests of the simulator's own tooling to `make soak`."""

from pathlib import Path

import pytest

# Scenarios test the product, and mutants go stale whenever the product's source changes. Both mark
# their slow tests individually.
QUICK_DIRECTORIES = {"scenarios", "mutation"}


def pytest_itemcollected(item: pytest.Item) -> None:
    path = item.path.relative_to(Path(__file__).parent)
    if len(path.parts) > 1 and path.parts[0] not in QUICK_DIRECTORIES:
        item.add_marker(pytest.mark.soak)
