"""Tests for sparse writes."""

from contextlib import closing
from pathlib import Path

import pytest

from gossipcache.system.chunks import has_same_bytes, write_sparse
from gossipcache.system.disk import OsDisk

MIB = 2**20
ZEROS, DATA, LATE = bytes(MIB), b"\1" * MIB, bytes(MIB - 1) + b"\1"


@pytest.mark.parametrize(
    ("parts", "written"),
    [
        ([DATA, DATA], [(0, 2 * MIB)]),
        ([ZEROS, ZEROS], []),
        ([DATA, ZEROS, LATE, DATA], [(0, MIB), (2 * MIB, 2 * MIB)]),
        ([ZEROS, LATE, ZEROS, b"\0\0"], [(MIB, MIB)]),
        ([ZEROS, b"\0\1"], [(MIB, 2)]),
    ],
)
def test_write_sparse_skips_megabyte_blocks_of_zeros(
    parts: list[bytes], written: list[tuple[int, int]]
) -> None:
    chunk, found = b"".join(parts), []

    def write(offset: int, data: memoryview) -> None:
        assert data == chunk[offset - 10 : offset - 10 + len(data)]
        found.append((offset - 10, len(data)))

    write_sparse(write, 10, memoryview(chunk))
    assert found == written


def test_write_sparse_punches_holes_only_for_zeros() -> None:
    punched: list[tuple[int, int]] = []

    def punch(offset: int, count: int) -> bool:
        punched.append((offset, count))
        return True

    write_sparse(lambda *_: None, 8 * MIB, memoryview(DATA + ZEROS + DATA + b"\0\0"), punch)
    assert punched == [(9 * MIB, MIB), (11 * MIB, 2)]


@pytest.mark.parametrize("modified", [None, "file", "source"])
def test_has_same_bytes_detects_data_in_hole_of_other_file(
    tmp_path: Path, modified: str | None
) -> None:
    size = 2**40  # Reading the holes would time out.
    with (
        closing(OsDisk().open(tmp_path / "file", "create")) as file,
        closing(OsDisk().open(tmp_path / "source", "create")) as source,
    ):
        file.truncate(size)
        source.truncate(7 + size)
        if modified:
            (file if modified == "file" else source).write_at(size // 2, b"x")
        assert has_same_bytes(file, source, 7, size) == (modified is None)
