import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePath

import pytest

from gossipcache.system.disk import OsDisk
from sim.storage.disk import SimDisk
from tests.transfer.samples import StoreHarness


@pytest.fixture(params=["os", "sim"])
def harness(request: pytest.FixtureRequest) -> Iterator[StoreHarness]:
    """Yield a store on the real disk or a simulated one, and check for leaked files."""
    if request.param == "os":
        yield request.getfixturevalue("os_harness")
        return
    disk = SimDisk()
    harness = StoreHarness(disk, PurePath("/home"))
    yield harness
    assert disk.open_files <= harness.open_files


@pytest.fixture
def os_harness(tmp_path: Path) -> Iterator[StoreHarness]:
    """Yield a store on the real disk, and check that only its index is left open."""
    yield StoreHarness(OsDisk(), PurePath(tmp_path))
    index = str(tmp_path / "store" / "index")
    assert [path for path in open_paths_under(tmp_path) if not path.startswith(index)] == []


def open_paths_under(directory: Path) -> Iterator[str]:
    """Yield the paths under a directory that this process has open."""
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            path = os.readlink(f"/proc/self/fd/{descriptor}")
            if path.startswith(str(directory)):
                yield path
