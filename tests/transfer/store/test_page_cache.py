"""The store's own copy of a moved export must leave the memory to the user's program."""

import ctypes
import mmap
import os
from pathlib import Path

import pytest

from gossipcache.system.disk import OsDisk
from gossipcache.transfer.store.integrity import LEAVES_PER_CACHE_DROP
from tests.fakes.manifests import PIECE, manifest_for, random_content
from tests.transfer.samples import StoreHarness


def count_cached_pages(path: Path) -> int:
    """Count the resident pages of a file with mincore(2)."""
    size = path.stat().st_size
    flags = (ctypes.c_ubyte * -(-size // mmap.PAGESIZE))()
    with path.open("rb") as file, mmap.mmap(file.fileno(), size, access=mmap.ACCESS_COPY) as view:
        address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(view)))
        assert ctypes.CDLL(None).mincore(address, ctypes.c_size_t(size), flags) == 0
    return sum(flag & 1 for flag in flags)


def write_back(path: Path) -> None:
    with path.open("rb") as file:
        os.fsync(file.fileno())


def can_drop_pages(directory: Path) -> bool:
    probe = directory / "probe"
    probe.write_bytes(b"x")
    write_back(probe)
    with probe.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return not count_cached_pages(probe)


def test_copy_of_moved_file_leaves_neither_in_page_cache(tmp_path: Path) -> None:
    if not can_drop_pages(tmp_path):
        pytest.skip("the file system is in memory")
    harness, output = StoreHarness(OsDisk(), tmp_path), tmp_path / "output"
    content = random_content(3 * LEAVES_PER_CACHE_DROP * PIECE + 1)
    signed = manifest_for(content)
    blob = harness.begin_download(content, signed)
    harness.write(content, signed, blob.have.missing())
    harness.store.files.detach(blob.location.file_number)
    harness.store.finisher.finish_download(signed.blob_id)
    Path(harness.content_path()).rename(output)
    write_back(output)
    assert count_cached_pages(output)
    harness.store.finisher.sync_download(signed.blob_id)
    assert count_cached_pages(output) == count_cached_pages(Path(harness.content_path())) == 0
    assert harness.content() == output.read_bytes() == content
    harness.store.close()
