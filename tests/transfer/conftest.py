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
    """A shop on the real disk, and one on the simulated. No file may stay open."""
    if request.param == "os":
        yield request.getfixturevalue("os_shop")
        return
    disk = SimDisk()
    shop = Shop(disk, PurePath("/home"))
    yield shop
    assert disk.open_files <= shop.open_files


@pytest.fixture
def os_shop(tmp_path: Path) -> Iterator[Shop]:
    """A shop on the real disk. No file may stay open but the index of the store."""
    yield Shop(OsDisk(), PurePath(tmp_path))
    index = str(tmp_path / "store" / "index")
    assert [path for path in open_below(tmp_path) if not path.startswith(index)] == []


def open_below(folder: Path) -> Iterator[str]:
    """The files and folders in `folder` that this process has open."""
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            path = os.readlink(f"/proc/self/fd/{descriptor}")
            if path.startswith(str(folder)):
                yield path
