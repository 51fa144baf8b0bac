"""Parse and format human-readable sizes, rates, durations and timestamps."""

import re
from collections.abc import Mapping, Sequence
lazy from datetime import UTC, datetime

from gossipcache.model.base_errors import UsageError

_BYTES_PER_UNIT = {
    "": 1,
    "b": 1,
    **{prefix: 1000**power for power, prefix in enumerate(("kb", "mb", "gb", "tb"), start=1)},
    **{prefix: 1024**power for power, prefix in enumerate(("kib", "mib", "gib", "tib"), start=1)},
    **{prefix: 1024**power for power, prefix in enumerate(("k", "m", "g", "t"), start=1)},
}
_BYTES_PER_BIT_UNIT = {
    f"{prefix}bit": 1000**power / 8 for power, prefix in enumerate(("k", "m", "g"), start=1)
}
_SECONDS_PER_UNIT = {"": 1.0, "ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
_QUANTITY_PATTERN = re.compile(r"([0-9]+(?:\.[0-9]+)?)\s*([A-Za-z]*)")
MIN_RATE_BYTES_PER_S = 16 * 1024
"""The lowest rate limit, in bytes per second. Peers would treat a slower sender as stalled."""
MAX_NAMES_IN_MESSAGE = 10
_MAX_DURATION_S = 100 * 365 * 86400.0
_MAX_TIMESTAMP_S = 253_402_214_400.0
"""9999-12-31, the last day that `datetime` can represent."""


def parse_size(text: str) -> int:
    """Parse a size such as `4096`, `64KiB` or `1.5GB` into bytes.

    `K` and `KiB` mean 1024, and `KB` means 1000. Raises `UsageError` for invalid input.
    """
    value = _parse_quantity(text, _BYTES_PER_UNIT)
    if value is None or value >= 2**63:
        raise UsageError(f"invalid size: {text!r}", "use a number and a unit, such as 64KiB")
    return int(value)


def parse_size_or_percentage(text: str) -> tuple[int, float]:
    """Parse a size or a percentage into a `(bytes, fraction)` pair.

    `10GiB` gives `(bytes, 0)`, and `5%` gives `(0, fraction)`. Raises `UsageError` for invalid
    input.
    """
    number, percent_sign, rest = text.strip().partition("%")
    value = _parse_quantity(number, {"": 1} if percent_sign else _BYTES_PER_UNIT)
    limit = 100 if percent_sign else 2**63
    if value is None or rest or value > limit:
        raise UsageError(
            f"invalid size or percentage: {text!r}", "use a size such as 10GiB, or 0% to 100%"
        )
    return (0, value / 100) if percent_sign else (int(value), 0)


def parse_rate(text: str) -> int:
    """Parse a rate such as `100MiB/s` or `25Gbit/s` into bytes per second.

    The `/s` suffix is optional. `none` means unlimited and returns 0. Raises `UsageError` for
    invalid input.
    """
    if text.strip() == "none":
        return 0
    # Units are otherwise case-insensitive, but "Mb" and "Mbps" conventionally mean bits.
    quantity = re.sub(r"(?<=[KMG])b(ps)?$", "bit", text.strip().removesuffix("/s"))
    rate = _parse_quantity(quantity, _BYTES_PER_UNIT | _BYTES_PER_BIT_UNIT)
    if rate is None:
        hint = "use a number and a unit, such as 100MiB/s or 1Gbit/s, or 'none'"
        raise UsageError(f"invalid rate: {text!r}", hint)
    return validate_rate(rate)


def validate_rate(rate: float) -> int:
    """Validate a rate in bytes per second and return it as an integer.

    Raises `UsageError` if the rate is nonzero but below `MIN_RATE_BYTES_PER_S`, or is too large.
    """
    if rate and not MIN_RATE_BYTES_PER_S <= rate < 2**63:
        raise UsageError(
            f"invalid rate: {rate} bytes per second is out of range",
            f"use at least {MIN_RATE_BYTES_PER_S // 1024}KiB/s, or 'none' for no limit",
        )
    return int(rate)


def parse_duration(text: str) -> float:
    """Parse a duration such as `500ms`, `30s`, `1.5h`, `7d` or `1m30s` into seconds.

    A bare number means seconds. Raises `UsageError` for invalid input or more than 100 years.
    """
    # The number after a unit starts a new term only if it has a unit too: `1h30` is ambiguous.
    terms = re.split(r"(?<=[A-Za-z])(?=[0-9.]+[A-Za-z])", text)
    total_s = 0.0
    for term in terms:
        seconds = _parse_quantity(term, _SECONDS_PER_UNIT)
        if seconds is None or total_s + seconds > _MAX_DURATION_S:
            hint = "use a number and a unit, such as 30s or 1h30m"
            raise UsageError(f"invalid duration: {text!r}", hint)
        total_s += seconds
    return total_s


def parse_duration_with_unit(text: str) -> float:
    """Parse a duration, rejecting bare numbers because their unit would be ambiguous."""
    if text.strip().isdigit():
        number = text.strip()
        raise UsageError(
            f"invalid duration: {text!r} has no unit",
            f"use {number}h for hours or {number}d for days",
        )
    return parse_duration(text)


def format_size(size_bytes: float) -> str:
    """Format a byte count with a binary unit, such as `1.5 MiB`."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size_bytes < 1024:
            return f"{size_bytes:.0f} B" if unit == "B" else f"{size_bytes:.1f} {unit}"
        size_bytes /= 1024
    return f"{size_bytes:.1f} TiB"


def format_count(count: int, noun: str, plural: str = "") -> str:
    """Format a count with a singular or plural noun, such as `1 piece` or `3 pieces`."""
    return f"{count} {noun if count == 1 else plural or noun + 's'}"


def format_truncated_list(items: Sequence[str], limit: int = MAX_NAMES_IN_MESSAGE) -> str:
    """Join the first `limit` items with commas, and count the rest: `a, b and 3 more`."""
    rest = f" and {len(items) - limit} more" if len(items) > limit else ""
    return ", ".join(items[:limit]) + rest


def escape_control_chars(text: str) -> str:
    """Escape unprintable characters.

    Otherwise, text from other nodes could inject terminal sequences or forge log lines.
    """
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def format_age(seconds: float) -> str:
    """Format a duration in its largest unit, such as `45 s`, `12 min`, `3 h` or `20 d`."""
    for unit, length_s in (("d", 86400), ("h", 3600), ("min", 60)):
        if seconds >= length_s:
            return f"{seconds / length_s:.0f} {unit}"
    return f"{max(seconds, 0):.0f} s"


def format_time(timestamp: float, now: float) -> str:
    """Format a Unix timestamp as local time, including the date unless it is today."""
    then, today = (
        datetime.fromtimestamp(clamp_timestamp(timestamp)),
        datetime.fromtimestamp(now).date(),
    )
    return then.strftime("%H:%M" if then.date() == today else "%Y-%m-%d %H:%M")


def format_utc(timestamp: float) -> str:
    """Format a Unix timestamp as UTC, such as `2026-01-31 12:03:00Z`."""
    return f"{datetime.fromtimestamp(clamp_timestamp(timestamp), UTC):%Y-%m-%d %H:%M:%SZ}"


def clamp_mtime(mtime_ns: int) -> int:
    """Limit a file's time to 64 bits, which cover the years 1678 to 2262."""
    return max(1 - 2**63, min(mtime_ns, 2**63 - 1))


def clamp_timestamp(timestamp: float) -> float:
    """Clamp a timestamp to the range of `datetime`, because remote nodes can send any value."""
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
