"""Sizes, rates and durations as people write them, and back to text."""

from __future__ import annotations

import re
from collections.abc import Mapping

from gossipcache.errors import UsageError

_SIZE_FACTORS = {
    "": 1,
    "b": 1,
    **{prefix: 1000**power for power, prefix in enumerate(("kb", "mb", "gb", "tb"), start=1)},
    **{prefix: 1024**power for power, prefix in enumerate(("kib", "mib", "gib", "tib"), start=1)},
    **{prefix: 1024**power for power, prefix in enumerate(("k", "m", "g", "t"), start=1)},
}
_BIT_FACTORS = {
    f"{prefix}bit": 1000**power / 8 for power, prefix in enumerate(("k", "m", "g"), start=1)
}
_DURATION_FACTORS = {"": 1.0, "ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
_QUANTITY_PATTERN = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*([A-Za-z]*)")
MIN_RATE = 16 * 1024
"""Other nodes take a slower sender for stalled."""
_MAX_DURATION_S = 100 * 365 * 86400.0
_MAX_TIMESTAMP_S = 253_402_214_400.0
"""The last day that `datetime` knows: 9999-12-31."""


def parse_size(text: str) -> int:
    """Bytes in `text`: `4096`, `64KiB` and `64K` (1024), `1.5GB` (1000). Raises `UsageError`."""
    value = _parse_quantity(text, _SIZE_FACTORS)
    if value is None or value >= 2**63:
        raise UsageError(f"{text!r} is not a size", "write a number and a unit, such as 64KiB")
    return int(value)


def parse_size_or_percentage(text: str) -> tuple[int, float]:
    """Return `(bytes, 0)` for a size such as `10GiB`, or `(0, fraction)` for one such as `5%`.

    Raises `UsageError`.
    """
    number, percent_sign, rest = text.strip().partition("%")
    value = _parse_quantity(number, {"": 1} if percent_sign else _SIZE_FACTORS)
    if value is None or rest or value > (100 if percent_sign else 2**63):
        raise UsageError(
            f"invalid size or percentage: {text!r}", "write a size such as 10GiB, or 0% to 100%"
        )
    return (0, value / 100) if percent_sign else (int(value), 0)


def parse_rate(text: str) -> int:
    """Bytes a second in `text`, a size with or without `/s`: `100MiB/s`, or bits as networks count
    them: `25Gbit/s`; 0 for `none`, that is for no limit. Raises `UsageError`."""
    if text.strip() == "none":
        return 0
    # Units are otherwise case-insensitive, but "Mb" and "Mbps" conventionally mean bits.
    quantity = re.sub(r"(?<=[KMG])b(ps)?$", "bit", text.strip().removesuffix("/s"))
    rate = _parse_quantity(quantity, _SIZE_FACTORS | _BIT_FACTORS)
    if rate is None:
        hint = "write a number and a unit, such as 100MiB/s or 1Gbit/s, or none"
        raise UsageError(f"{text!r} is not a rate", hint)
    return validate_rate(rate)


def validate_rate(rate: float) -> int:
    """`rate`, which is 0 or at least `MIN_RATE`. Raises `UsageError`."""
    if rate and not MIN_RATE <= rate < 2**63:
        raise UsageError(
            f"{rate} bytes a second is out of range",
            f"give at least {MIN_RATE // 1024}KiB/s, or none for no limit",
        )
    return int(rate)


def parse_duration(text: str) -> float:
    """Seconds in `text`: `30s`, `10m`, `2h`, `7d`, `500ms`, or a bare number. At most 100 years.

    Raises `UsageError`.
    """
    value = _parse_quantity(text, _DURATION_FACTORS)
    if value is None or value > _MAX_DURATION_S:
        raise UsageError(f"{text!r} is not a duration", "write a number and a unit, such as 30s")
    return value


def parse_lifetime(text: str) -> float:
    """The same, but a number needs its unit: `24` could mean hours. Raises `UsageError`."""
    if text.strip().isdigit():
        number = text.strip()
        raise UsageError(
            f"{text!r} has no unit", f"write {number}h for hours, or {number}d for days"
        )
    return parse_duration(text)


def format_size(size_bytes: float) -> str:
    """`count` bytes as a person reads them: `1.5 MiB`."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size_bytes < 1024:
            return f"{size_bytes:.0f} B" if unit == "B" else f"{size_bytes:.1f} {unit}"
        size_bytes /= 1024
    return f"{size_bytes:.1f} TiB"


def format_count(count: int, noun: str, plural: str = "") -> str:
    """A number of things: `1 piece`, `3 pieces`."""
    return f"{count} {noun if count == 1 else plural or noun + 's'}"


def format_age(seconds: float) -> str:
    """A time span as a person reads it: `45 s`, `12 min`, `3 h`, `20 d`."""
    for unit, length_s in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= length_s:
            return f"{seconds / length_s:.0f} {unit}"
    return f"{max(seconds, 0):.0f} s"


def format_time(timestamp: float, now: float) -> str:
    """When `at` was (seconds since 1970) in this machine's time zone: `12:03`, with the date if
    that was not today."""
    from datetime import datetime  # few commands need it

    then, today = (
        datetime.fromtimestamp(_clamp_timestamp(timestamp)),
        datetime.fromtimestamp(now).date(),
    )
    return then.strftime("%H:%M" if then.date() == today else "%Y-%m-%d %H:%M")


def format_utc(timestamp: float) -> str:
    """`at` (seconds since 1970) as `2026-01-31 12:03:00Z`."""
    from datetime import UTC, datetime

    return f"{datetime.fromtimestamp(_clamp_timestamp(timestamp), UTC):%Y-%m-%d %H:%M:%SZ}"


def _clamp_timestamp(timestamp: float) -> float:
    """`at`, or the nearest time that has a date. Other nodes name any number."""
    return min(max(timestamp, 0.0), _MAX_TIMESTAMP_S)


def _parse_quantity(text: str, factors: Mapping[str, float]) -> float | None:
    match = _QUANTITY_PATTERN.fullmatch(text.strip())
    if match is None:
        return None
    number, unit = match.groups()
    factor = factors.get(unit.lower())
    if factor is None:
        return None
    return int(number) * factor if number.isdigit() else float(number) * factor
