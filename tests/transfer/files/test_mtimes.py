"""Tests for packing file modification times into a manifest."""

from __future__ import annotations

import pytest

from gossipcache.requests import MAX_PACKED_MTIMES_BYTES
from gossipcache.transfer.files.mtimes import pack_mtimes, unpack_mtimes

SECOND = 10**9
NOW = 1_700_000_000_123_456_789


@pytest.mark.parametrize(
    "times",
    [
        [NOW],
        [],
        [-5, 0, 2**62],
        [NOW + 7 * n for n in range(300)],
        [NOW] * 100_000,
    ],
)
def test_mtimes_round_trip(times: list[int]) -> None:
    packed = pack_mtimes(times)
    assert 0 < len(packed) <= MAX_PACKED_MTIMES_BYTES
    assert unpack_mtimes(packed, len(times)) == times


def test_mtimes_are_rounded_or_omitted_when_too_large() -> None:
    times = [NOW + n * n * 1_000_003 for n in range(1000)]
    found = unpack_mtimes(pack_mtimes(times), 1000)
    assert all(0 <= time - rounded < SECOND for time, rounded in zip(times, found, strict=True))
    assert pack_mtimes([n * n * SECOND for n in range(100_000)]) == b""


def test_out_of_range_mtimes_are_omitted() -> None:
    assert pack_mtimes([2**63 - 1, -(2**63)])
    assert pack_mtimes([NOW, 2**63]) == pack_mtimes([-(2**63) - 1]) == b""


@pytest.mark.parametrize(
    "packed",
    [b"", b"\x00", b"\x09" + bytes(8), b"\x02\x7f" + bytes(7), bytes(9) + b"no zlib"],
)
def test_malformed_mtimes_are_ignored(packed: bytes) -> None:
    assert unpack_mtimes(packed, 1) in ([], [0])
    assert unpack_mtimes(pack_mtimes([1, 2]), 3) == []
