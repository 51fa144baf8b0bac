"""Tests for the compression of blocks, and for the decision whether to try it."""

import math
import subprocess
import sys
import tracemalloc
from collections.abc import Iterable
from compression import zstd
from contextlib import suppress
from random import Random
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossipcache.system import compression
from gossipcache.system.compression import AdaptiveCompressor, compress_block, expand_block
from tests.fakes.weights import generate_bf16, generate_fp32

MIB = 2**20
BF16 = generate_bf16(MIB)
TEXT = b"".join(b"line %d\n" % number for number in range(99_999))
RANDOM = Random(0).randbytes(MIB)
SLOW_BYTES_PER_S = 12.5e6


def compress(data: bytes) -> bytes:
    body = compress_block(data)
    assert body is not None
    return body


@pytest.mark.parametrize(
    ("data", "max_ratio"),
    [(BF16, 0.72), (BF16[1:], 0.72), (BF16[:5002], 0.75), (generate_fp32(MIB), 0.87), (TEXT, 0.2)],
    ids=["bf16", "unaligned bf16", "short bf16", "fp32", "text"],
)
def test_block_shrinks_and_round_trips(data: bytes, max_ratio: float) -> None:
    body = compress(data)
    assert len(body) < max_ratio * len(data)
    assert expand_block(body, len(data)) == data
    with pytest.raises(ValueError, match="more than"):
        expand_block(body, len(data) - 1)


@pytest.mark.parametrize("data", [b"", b"x", RANDOM], ids=["empty", "one byte", "random"])
def test_compress_block_declines_when_it_would_not_help(data: bytes) -> None:
    assert compress_block(data) is None


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\1",
        b"\2" + zstd.compress(b"data"),
        b"\1" + zstd.compress(b""),
        b"\1" + zstd.compress(b"data")[:-1],
        b"\4" + zstd.compress(b"data") + b"more",
    ],
    ids=["empty", "no frame", "two planes", "no content", "truncated", "trailing data"],
)
def test_expand_block_refuses_invalid_body(body: bytes) -> None:
    with pytest.raises(ValueError, match=r"block|frame|planes"):
        expand_block(body, MIB)


def test_expand_block_does_not_expand_a_bomb() -> None:
    body = compress(bytes(32 * MIB))
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match="more than"):
            expand_block(body, MIB)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4 * MIB


@pytest.mark.slow
@pytest.mark.parametrize("data", [BF16[:8192], TEXT[:8192]], ids=["planes", "whole"])
def test_expand_block_stays_within_bound_when_fuzzed(data: bytes) -> None:
    random, body = Random(0), compress(data)
    for _ in range(5000):
        damaged = bytearray(body)
        for _ in range(random.randint(1, 3)):
            # Half of the edits hit the headers, which hold the sizes.
            start = random.randrange(random.choice((32, len(damaged))))
            damaged[start : start + random.randint(0, 2)] = random.randbytes(random.randint(0, 2))
        max_bytes = random.choice((len(data), random.randrange(2 * len(data))))
        with suppress(ValueError):
            assert 0 < len(expand_block(damaged, max_bytes)) <= max_bytes


@given(st.sampled_from([b"", b"\1\x28\xb5\x2f\xfd", b"\4\x28\xb5\x2f\xfd"]), st.binary())
def test_expand_block_raises_only_value_error(magic: bytes, rest: bytes) -> None:
    with suppress(ValueError):
        assert 0 < len(expand_block(magic + rest, 100)) <= 100


def count_attempts(
    monkeypatch: pytest.MonkeyPatch,
    rates: Iterable[float | None],
    *,
    ratio: float = 0.7,
    cost_s: float = 0.004,
    block_bytes: int = MIB,
) -> int:
    """Offer one block for each rate, to a codec that takes `cost_s` and shrinks it to `ratio`."""
    now, attempts = 0.0, 0

    def compress_slowly(data: bytes) -> bytes | None:
        nonlocal now, attempts
        now, attempts = now + cost_s, attempts + 1
        return data[: int(ratio * len(data))] if ratio < 1 else None

    monkeypatch.setattr(compression, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(compression, "compress_block", compress_slowly)
    compressor = AdaptiveCompressor()
    for rate in rates:
        compressor.compress(BF16[:block_bytes], rate)
    return attempts


def test_compressor_keeps_on_while_link_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    rates = [SLOW_BYTES_PER_S, SLOW_BYTES_PER_S, None, SLOW_BYTES_PER_S, math.inf] * 20
    assert count_attempts(monkeypatch, rates) >= 98


@pytest.mark.parametrize("rate", [None, math.inf, 1e9])
def test_compressor_never_tries_when_link_is_fast_or_unknown(
    monkeypatch: pytest.MonkeyPatch, rate: float | None
) -> None:
    assert count_attempts(monkeypatch, [rate] * 100) == 0


def test_compressor_ignores_stray_slow_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    assert count_attempts(monkeypatch, [1e9, 1e9, 1e9, 1e6] * 25) == 0


def test_compressor_rarely_tries_when_cpu_is_slower_than_link(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert 0 < count_attempts(monkeypatch, [100e6] * 200, cost_s=0.02) < 10


def test_compressor_rarely_samples_small_random_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    rates = [SLOW_BYTES_PER_S] * 160
    assert 0 < count_attempts(monkeypatch, rates, ratio=1, cost_s=0, block_bytes=MIB // 16) <= 5


def test_compressor_resumes_soon_after_random_content() -> None:
    compressor = AdaptiveCompressor()
    for _ in range(50):
        compressor.compress(RANDOM, link_bytes_per_s=1e5)
    assert any(compressor.compress(BF16, link_bytes_per_s=1e5) for _ in range(4))


def test_import_loads_no_large_library() -> None:
    code = "import sys, gossipcache.system.compression; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"trio", "numpy", "cryptography", zstd.__name__} & set(modules)
