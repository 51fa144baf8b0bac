"""Tests for parsing and formatting sizes, rates and times."""

import pytest

from gossipcache.errors import UsageError
from gossipcache.model.units import (
    format_time,
    format_utc,
    parse_duration,
    parse_rate,
    parse_size_or_percentage,
)

NOW = 1_800_000_000.0


@pytest.mark.parametrize("at", [-1e18, 2.0**40, 2.0**62])
def test_format_time_clamps_out_of_range_timestamps(at: float) -> None:
    assert len(format_time(at, NOW)) == len("2026-01-31 12:03")
    assert format_utc(at) in ("1970-01-01 00:00:00Z", "9999-12-31 00:00:00Z")


def test_parse_rate_accepts_byte_and_bit_units() -> None:
    assert parse_rate("100MiB/s") == parse_rate("100M") == 100 * 2**20
    assert parse_rate("25Gbit") == parse_rate("25 Gbit/s") == 3_125_000_000


def test_parse_rate_counts_bits_when_b_is_lowercase() -> None:
    assert parse_rate("100Mb/s") == parse_rate("100Mbps") == 12_500_000
    assert parse_rate("100MB/s") == 100_000_000


def test_parse_rate_rejects_less_than_one_byte_per_second() -> None:
    assert parse_rate("16384.0") == 2**14
    with pytest.raises(UsageError):
        parse_rate("0.5")


@pytest.mark.parametrize(
    ("text", "parsed"), [("5%", (0, 0.05)), ("0.5 %", (0, 0.005)), ("2K", (2048, 0)), ("0", (0, 0))]
)
def test_parse_size_or_percentage_returns_bytes_or_fraction(
    text: str, parsed: tuple[int, float]
) -> None:
    assert parse_size_or_percentage(text) == parsed


@pytest.mark.parametrize("text", ["", "%", "101%", "-1%", "5%%", "5GiB%", "much"])
def test_parse_size_or_percentage_rejects_invalid_text(text: str) -> None:
    with pytest.raises(UsageError):
        parse_size_or_percentage(text)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("30", 30), ("500ms", 0.5), ("1.5h", 5400), ("1h30m", 5400), ("1m30s500ms", 90.5)],
)
def test_parse_duration_adds_its_terms(text: str, seconds: float) -> None:
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "1h30", "1h-30m", "1e3s", "h30m", "36500d1s"])
def test_parse_duration_rejects_invalid_text(text: str) -> None:
    with pytest.raises(UsageError):
        parse_duration(text)
