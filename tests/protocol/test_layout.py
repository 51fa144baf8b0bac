"""Tests for the placement of a directory's files, and for its segments."""

import random
from collections.abc import Mapping
from statistics import mean
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossipcache.protocol import layout
from gossipcache.protocol.blob import MAX_SEGMENTS
from gossipcache.protocol.layout import Layout
from gossipcache.protocol.listing import FileEntry

MIB = 2**20
LEAF = 10


def lay_out(sizes: Mapping[int, int], leaf_size: int, listing_size: int = 7) -> Layout:
    files = [FileEntry(b"%07d" % name, sizes[name], False, bytes(32)) for name in sorted(sizes)]
    return Layout(files, listing_size, leaf_size)


def make_sizes(count: int, mean_bytes: int) -> dict[int, int]:
    rng = random.Random(0)
    return {2 * number: int(rng.expovariate(1 / mean_bytes)) for number in range(count)}


@pytest.mark.parametrize(("sizes", "leaf_size"), [([100, 0, 59], LEAF), ([MIB, 0, 2**30], 0)])
def test_layout_has_no_padding_when_small_or_without_leaves(
    sizes: list[int], leaf_size: int
) -> None:
    found = lay_out(dict(enumerate(sizes)), leaf_size)
    assert list(found.offsets) == [7, 7 + sizes[0], 7 + sizes[0]]
    assert (found.size, found.choose_segments()) == (7 + sum(sizes), ())


def test_layout_flags_only_large_files() -> None:
    found = lay_out(dict(enumerate([1, 161, 0, 3, 4, 160])), LEAF)
    assert (list(found.offsets), found.size) == ([10, 20, 181, 190, 193, 200], 360)
    assert found.choose_segments() == (
        (10, 1, False),
        (20, 161, True),
        (190, 7, False),
        (200, 160, True),
    )


def test_layout_is_stable_because_it_is_part_of_blob_ids() -> None:
    found = lay_out(dict.fromkeys(range(100), 7), LEAF)
    assert [offset for offset, _, _ in found.choose_segments()] == [10, 250, 340, 550]


@pytest.mark.slow
@given(st.lists(st.integers(0, 20) | st.integers(0, 200)), st.integers(1, 6))
def test_segments_are_aligned_and_contain_whole_files(sizes: list[int], slots: int) -> None:
    found = lay_out(dict(enumerate(sizes)), LEAF)
    with patch.object(layout, "MAX_SEGMENTS", slots):
        segments = found.choose_segments()
    files = [(at, at + size) for at, size in zip(found.offsets, sizes, strict=True) if size]
    edges = [7, *(edge for file in files for edge in file), found.size]
    assert edges == sorted(edges)
    end = 7
    for offset, size, is_file in segments:
        assert offset >= end
        assert offset % LEAF == 0
        end = offset + size
        inside = [stop - start for start, stop in files if offset <= start and stop <= end]
        assert end in {stop for _, stop in files}
        assert inside == [size] if is_file else max(inside) < 16 * LEAF
    large_count = sum(size >= 16 * LEAF for size in sizes)
    assert len(segments) <= slots
    assert sum(is_file for _, _, is_file in segments) == min(large_count, slots)


def test_padding_is_at_most_five_percent() -> None:
    sizes = make_sizes(20_000, 20_000)
    assert lay_out(sizes, MIB).size <= 1.05 * sum(sizes.values())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mean_bytes", "max_new_bytes"),
    [(50_000, 30 * MIB), (MIB, 150 * MIB)],
    ids=["one run per segment", "groups of runs"],
)
def test_added_file_changes_few_segments(mean_bytes: int, max_new_bytes: int) -> None:
    sizes = make_sizes(8000, mean_bytes)
    old = lay_out(sizes, MIB).choose_segments()
    assert len(old) == MAX_SEGMENTS or mean_bytes < MIB
    old_sizes = {size for _, size, _ in old}  # Random sizes are as good as digests.
    new_bytes = []
    for name in range(1, 16_000, 800):
        new = lay_out(sizes | {name: 1000}, MIB).choose_segments()
        new_bytes.append(sum(size for _, size, _ in new if size not in old_sizes))
    assert 0 < mean(new_bytes) <= max_new_bytes
