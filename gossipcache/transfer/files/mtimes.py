"""A compact encoding of file modification times for manifests.

Modification times are not covered by the content digest, so they do not affect a task's identity.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from contextlib import suppress

from gossipcache.requests import MAX_PACKED_MTIMES_BYTES

_UNITS_NS = (1, 10**6, 10**9)
_HEADER_BYTES = 9
_MAX_TIMESTAMP_NS = 2**63


def pack_mtimes(times_ns: Sequence[int]) -> bytes:
    """Encode times in at most `MAX_PACKED_MTIMES_BYTES`, rounding to ms or seconds if needed.

    Returns empty bytes if they are still too large, as with thousands of distinct times, or if any
    time is outside the 64-bit nanosecond range.
    """
    if not _are_in_range(times_ns):
        return b""
    for unit_index, unit_ns in enumerate(_UNITS_NS):
        times = [time // unit_ns for time in times_ns]
        first = min(times, default=0)
        width = ((max(times, default=0) - first).bit_length() + 7) // 8
        packed = unit_index.to_bytes(1, "big") + first.to_bytes(
            _HEADER_BYTES - 1, "big", signed=True
        )
        if width:
            packed += zlib.compress(
                b"".join((time - first).to_bytes(width, "big") for time in times)
            )
        if len(packed) <= MAX_PACKED_MTIMES_BYTES:
            return packed
    return b""


def unpack_mtimes(packed: bytes, count: int) -> list[int]:
    """Decode `count` times, in nanoseconds since the epoch, from untrusted input.

    Returns an empty list if `packed` is empty or malformed.
    """
    with suppress(IndexError, ValueError, ZeroDivisionError, zlib.error):
        unit_ns, rest = _UNITS_NS[packed[0]], packed[_HEADER_BYTES:]
        first = int.from_bytes(packed[1:_HEADER_BYTES], "big", signed=True)
        offsets = zlib.decompressobj().decompress(rest, 8 * count + 1) if rest else b""
        width, remainder = divmod(len(offsets), count)
        times = [
            (first + int.from_bytes(offsets[at * width : (at + 1) * width], "big")) * unit_ns
            for at in range(count)
        ]
        if not remainder and _are_in_range(times):
            return times
    return []


def _are_in_range(times_ns: Sequence[int]) -> bool:
    """Return whether every time can be represented as signed 64-bit nanoseconds."""
    return all(-_MAX_TIMESTAMP_NS <= time < _MAX_TIMESTAMP_NS for time in times_ns)
