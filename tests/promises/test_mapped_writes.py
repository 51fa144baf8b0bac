"""A write through mmap(2) may leave a file's timestamps alone. No command may miss it for that."""

import ctypes
import mmap
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from gossipcache import Cache
from gossipcache.files.stat_cache import CLOCK_TICK_NS
from gossipcache.sending.file_version import FileVersion
from gossipcache.system.disk import OsDisk
from gossipcache.system.mapped_writes import MOUNT_TABLE_TTL_S, may_have_mapped_writer
from tests.embedded import EmbeddedDaemon

pytestmark = pytest.mark.slow

LARGE_BYTES = 16 * 2**20
MapFile = Callable[[Path], ctypes.Array[ctypes.c_char]]


@pytest.fixture
def cache(daemon: EmbeddedDaemon) -> Cache:
    return daemon.cache


@pytest.fixture(params=["disk", "overlay", "tmpfs"])
def directory(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    for name in ("lowerdir", "upperdir", "workdir", "mount"):
        (tmp_path / name).mkdir()
    path, kind = tmp_path / "mount", request.param
    if kind == "disk":
        yield path
        return
    layers = ",".join(f"{name}={tmp_path / name}" for name in ("lowerdir", "upperdir", "workdir"))
    command = ["mount", "-t", kind, "-o", layers if kind == "overlay" else "rw", kind, str(path)]
    if os.geteuid() or subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip(f"cannot mount {kind}")
    time.sleep(MOUNT_TABLE_TTL_S)
    yield path
    subprocess.run(["umount", "--lazy", str(path)], check=True)


@pytest.fixture
def map_file() -> Iterator[MapFile]:
    """Map a file and close it, as C programs do. Python's own `mmap` would keep a descriptor."""
    libc, addresses = ctypes.CDLL(None), []
    libc.mmap.restype = ctypes.c_void_p
    size = ctypes.c_size_t(2)

    def map_and_touch(path: Path) -> ctypes.Array[ctypes.c_char]:
        access = mmap.PROT_READ | mmap.PROT_WRITE
        with path.open("r+b") as file:
            address = libc.mmap(None, size, access, mmap.MAP_SHARED, file.fileno(), ctypes.c_long())
        addresses.append(address)
        array = (ctypes.c_char * 2).from_address(address)
        array.raw = array.raw  # The page is dirty from now on.
        time.sleep(2 * CLOCK_TICK_NS / 10**9)
        return array

    yield map_and_touch
    for address in addresses:
        libc.munmap(ctypes.c_void_p(address), size)


@pytest.mark.parametrize("size", [2, LARGE_BYTES])
def test_import_publishes_mapped_write(
    cache: Cache, directory: Path, map_file: MapFile, size: int
) -> None:
    (directory / "array").write_bytes(b"v1".ljust(size))
    array = map_file(directory / "array")
    cache.import_file(directory, "data")
    array.raw = b"v2"
    cache.import_file(directory, "data", replace=True)
    assert cache.read("data/array", count=2) == b"v2"


def test_import_publishes_mapped_write_when_mapping_is_made_later(
    cache: Cache, directory: Path, map_file: MapFile
) -> None:
    (directory / "array").write_bytes(b"v1")
    time.sleep(2 * CLOCK_TICK_NS / 10**9)
    cache.import_file(directory, "data")
    map_file(directory / "array").raw = b"v2"
    cache.import_file(directory, "data", replace=True)
    assert cache.read("data/array") == b"v2"


@pytest.mark.parametrize("is_tree", [False, True])
def test_export_undoes_mapped_write(
    cache: Cache, directory: Path, tmp_path: Path, map_file: MapFile, is_tree: bool
) -> None:
    source = tmp_path / "source" / "array"
    source.parent.mkdir()
    source.write_bytes(b"v1".ljust(2**20))
    cache.import_file(source.parent if is_tree else source, "data")
    output = directory if is_tree else directory / "array"
    cache.export("data", output)
    array = map_file(directory / "array")
    cache.export("data", output, overwrite=True)
    array.raw = b"v2"
    assert cache.export("data", output, overwrite=True).updated == 1
    assert (directory / "array").read_bytes() == source.read_bytes()


def test_send_does_not_trust_stamp_of_small_mapped_file(directory: Path, map_file: MapFile) -> None:
    path = directory / "array"
    path.write_bytes(b"v1")
    map_file(path)
    found = OsDisk().stat(path)
    assert found is not None
    version = FileVersion(str(path), found)
    assert version.read(0, 2) == b"v1"
    assert version.is_touched


def test_stamp_is_trusted_when_file_is_on_disk_and_at_rest(directory: Path) -> None:
    (directory / "array").write_bytes(b"v1")
    with closing(OsDisk().open(directory / "array", "read")) as file:
        assert not may_have_mapped_writer(file, file.stat())
