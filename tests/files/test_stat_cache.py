"""Tests for the rules by which a file counts as unchanged."""

from dataclasses import replace
from typing import Any

import pytest

from gossipcache.files.stat_cache import CachedFile, FileStamp, find_unchanged, is_settled
from gossipcache.system.filesystem import FileStat

SECOND_NS = 10**9
STAT = FileStat("file", 7, 100, 5, 0o644, 4096, ctime_ns=9)


@pytest.mark.parametrize("field", ["size", "inode", "mtime_ns", "ctime_ns"])
def test_find_misses_when_the_stamp_differs(field: str) -> None:
    files = {b"a": CachedFile(FileStamp.from_stat(STAT), b"id")}
    change: dict[str, Any] = {field: 1}
    assert find_unchanged(files, b"a", STAT) == files[b"a"]
    assert find_unchanged(files, b"a", replace(STAT, **change)) is None


@pytest.mark.parametrize(
    ("ctime_ns", "age_s", "expected"),
    [
        (SECOND_NS + 1, 0.06, True),
        (SECOND_NS + 1, 0.04, False),
        (SECOND_NS + 1, -5, False),
        (SECOND_NS, 1.9, False),
        (SECOND_NS, 2, True),
    ],
)
def test_file_is_settled_after_a_clock_tick(ctime_ns: int, age_s: float, expected: bool) -> None:
    started_ns = ctime_ns + int(age_s * SECOND_NS)
    assert is_settled(replace(STAT, ctime_ns=ctime_ns), started_ns) is expected
