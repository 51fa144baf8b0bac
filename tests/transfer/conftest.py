from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePath

import pytest

from gossipcache.system.disk import OsDisk
from sim.storage.disk import SimDisk
from tests.transfer.samples import Shop


@pytest.fixture(params=["os", "sim"])
def shop(request: pytest.FixtureRequest) -> Iterator[Shop]:
    """Yield a store on the real disk or a simulated one, and check for leaked files."""
    if request.param == "os":
        yield request.getfixturevalue("os_shop")
        return
    disk = SimDisk()
    shop = Shop(disk, PurePath("/home"))
    yield shop
    assert disk.open_files <= shop.open_files


@pytest.fixture
def os_shop(tmp_path: Path) -> Iterator[Shop]:
    """Yield a store on the real disk, and check that only its index is left open."""
    yield Shop(OsDisk(), PurePath(tmp_path))
    index = str(tmp_path / "store" / "index")
    assert [path for path in open_below(tmp_path) if not path.startswith(index)] == []


def open_below(folder: Path) -> Iterator[str]:
    """Yield the paths under a directory that this process has open."""
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            path = os.readlink(f"/proc/self/fd/{descriptor}")
            if path.startswith(str(folder)):
                yield path
