"""Compress blocks of content for a slow link, without knowing any file format.

Text and programs have repeats, which Zstandard finds. Model weights have none, but the byte that
holds the exponent takes few values. So we may first put every fourth byte together in a *plane*.
That separates the exponents of both 16-bit and 32-bit numbers, at any alignment.

A compressed block is one byte with the number of planes (1 or 4), and a Zstandard frame that holds
the planes in order. Zstandard is imported on first use, because a fast link never needs it.
"""

import math
import time
from collections import deque
from functools import cache
from importlib import import_module
lazy from compression import zstd

lazy from gossipcache.system.zstandard import compress_planes, decompress_frame

MIN_BLOCK_BYTES = 4096
MAX_USEFUL_RATIO = 0.95
MAX_LINK_BYTES_PER_S = 250e6
"""One core cannot compress faster than such a link sends."""
TRIAL_SHARE = 0.03
"""The share of a link's time that may be spent on attempts that do not pay."""
INITIAL_DEBT_S = 0.003
"""Keeps a few stray samples on a fast link from starting an attempt."""
MAX_DEBT_S = 0.05
"""Otherwise one pause of the process would turn compression off for minutes."""
MAX_CREDIT_S = 0.25
MIN_RETRY_INTERVAL_BYTES, MAX_RETRY_INTERVAL_BYTES = 512 * 1024, 4 * 2**20
"""Content that does not compress is sampled at intervals that double, however small its blocks."""
_RATE_SAMPLE_COUNT = 5
_PLANE_COUNT = 4
_SAMPLE_PART_COUNT, _SAMPLE_PART_BYTES = 4, 4096


@cache
def has_zstandard() -> bool:
    """Return whether this Python can use Zstandard, which is an optional part of it.

    Without it, a machine sends and receives only uncompressed content, and uses no patches.
    """
    try:
        import_module("_zstd")
    except ImportError:
        return False
    return True


def compress_block(data: bytes | bytearray | memoryview) -> bytes | None:
    """Compress `data` in the way that suits a sample of it, or return None if none helps."""
    if not has_zstandard():
        return None
    sample = _take_sample(memoryview(data))
    trials = {count: _compress(sample, count) for count in (1, _PLANE_COUNT)}
    plane_count = min(trials, key=lambda count: len(trials[count]))
    if len(trials[plane_count]) > MAX_USEFUL_RATIO * len(sample):
        return None
    body = trials[plane_count] if len(sample) == len(data) else _compress(data, plane_count)
    return body if len(body) < len(data) else None


def expand_block(body: bytes | bytearray | memoryview, max_bytes: int) -> bytes | bytearray:
    """Undo `compress_block`. The result is never empty.

    Raises `ValueError` if `body` is damaged, or expands to more than `max_bytes`. There is no
    checksum, so the caller must still verify the content.
    """
    if not has_zstandard():  # The sender is too old to ask.
        raise ValueError("this Python lacks Zstandard; upgrade gossipcache on the sender")
    if not body or body[0] not in (1, _PLANE_COUNT):
        raise ValueError("invalid number of planes")
    content = decompress_frame(memoryview(body)[1:], max_bytes)
    if not content:
        raise ValueError("the block is empty")
    return content if body[0] == 1 else _interleave_planes(content)


def _take_sample(data: memoryview) -> bytes:
    """Join parts from all over `data`. They start at multiples of 4, so the planes line up."""
    step = math.ceil(len(data) / _SAMPLE_PART_BYTES / _SAMPLE_PART_COUNT) * _SAMPLE_PART_BYTES
    starts = range(0, len(data), step or 1)
    return b"".join(data[start : start + _SAMPLE_PART_BYTES] for start in starts)


def _compress(data: bytes | bytearray | memoryview, plane_count: int) -> bytes:
    if plane_count == 1:
        frame = zstd.compress(data, level=1)
    else:
        content = bytearray(data)  # A slice with a step is several times slower on a memoryview.
        frame = compress_planes(content[first::plane_count] for first in range(plane_count))
    return bytes([plane_count]) + frame


def _interleave_planes(planes: bytes) -> bytearray:
    data, start = bytearray(len(planes)), 0
    for first in range(_PLANE_COUNT):
        end = start + len(range(first, len(data), _PLANE_COUNT))
        data[first::_PLANE_COUNT] = memoryview(planes)[start:end]
        start = end
    return data


class AdaptiveCompressor:
    """Compresses the blocks of one connection for as long as that saves more time than it takes.

    It keeps an account of the link's time that was saved, minus the time spent compressing. In
    debt, it declines. The cost is measured in wall time, so that a busy machine compresses less.
    """

    def __init__(self) -> None:
        self._rates: deque[float] = deque(maxlen=_RATE_SAMPLE_COUNT)
        self._credit_s = -INITIAL_DEBT_S
        self._last_block_at = time.monotonic()
        self._bytes_until_retry = 0
        self._retry_interval_bytes = MIN_RETRY_INTERVAL_BYTES

    def compress(
        self, data: bytes | bytearray | memoryview, link_bytes_per_s: float | None
    ) -> bytes | None:
        """Return `data` as a compressed block, or None if it is better sent as it is.

        `link_bytes_per_s` is the latest sample of the rate at which the link takes bytes. It is
        None if there is no new sample, and infinite if something else sets the pace.
        """
        previous_at, self._last_block_at = self._last_block_at, time.monotonic()
        rate = self._estimate_rate(link_bytes_per_s)
        if rate > MAX_LINK_BYTES_PER_S:
            self._credit_s = min(self._credit_s, -INITIAL_DEBT_S)
            return None
        self._bytes_until_retry -= len(data)
        if len(data) < MIN_BLOCK_BYTES or self._bytes_until_retry > 0:
            return None
        # A connection that mostly waits for requests has little use for the time.
        busy_share = len(data) / max(len(data), rate * (self._last_block_at - previous_at))
        link_s = busy_share * len(data) / rate
        self._credit_s = min(MAX_CREDIT_S, self._credit_s + TRIAL_SHARE * link_s)
        if self._credit_s < 0:
            return None
        started_at = time.monotonic()
        body = compress_block(data)
        spent_s = time.monotonic() - started_at
        saved_s = link_s * (1 - len(body or data) / len(data))
        self._credit_s = max(-MAX_DEBT_S, self._credit_s + saved_s - spent_s)
        if body is None:
            self._bytes_until_retry = self._retry_interval_bytes
            self._retry_interval_bytes = min(
                2 * self._retry_interval_bytes, MAX_RETRY_INTERVAL_BYTES
            )
        else:
            self._retry_interval_bytes = MIN_RETRY_INTERVAL_BYTES
        return body

    def _estimate_rate(self, sample: float | None) -> float:
        """Return the median of the latest samples, because single ones stray."""
        if sample:
            self._rates.append(sample)
        return sorted(self._rates)[len(self._rates) // 2] if self._rates else math.inf
