"""Generate simpler variants of any fault, based on the types and names of its fields."""

import re
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from sim.faults import AnyFault

_NODE_NAME_RE = re.compile(r"n(\d+)")
_MAGNITUDE_SUFFIXES = ("_s", "seconds", "_bytes", "offset", "count", "times")
"""Suffixes of fields for which a smaller value is simpler. Other numbers are only rounded."""
_MIN_MAGNITUDE = 0.05


def simplify_fault(fault: AnyFault) -> Iterator[AnyFault]:
    """Yield variants of `fault` with one field simplified, most aggressive first.

    Repeated simplification is guaranteed to terminate.
    """
    fields: dict[str, Any] = msgspec.to_builtins(fault)
    for name, value in fields.items():
        for candidate in _simplify_value(name, value):
            try:
                yield msgspec.convert({**fields, name: candidate}, AnyFault)
            except msgspec.ValidationError:
                continue  # The value is out of range for this fault type.


def referenced_nodes(fault: AnyFault) -> list[int]:
    """Return the sorted indexes of the nodes that `fault` refers to."""
    fields: dict[str, Any] = msgspec.to_builtins(fault)
    texts = [text for value in fields.values() for text in _find_strings(value)]
    return sorted({int(found[1]) for text in texts if (found := _NODE_NAME_RE.fullmatch(text))})


def renumber_nodes(fault: AnyFault, numbers: Mapping[int, int]) -> AnyFault:
    """Return a copy of `fault` with its node indexes mapped through `numbers`."""
    fields: dict[str, Any] = msgspec.to_builtins(fault)
    changed: AnyFault = msgspec.convert(
        {name: _renumber_value(value, numbers) for name, value in fields.items()},
        AnyFault,
    )
    return changed


def _simplify_value(name: str, value: Any) -> Iterator[Any]:
    match value:
        case bool():
            yield from [False] if value else []
        case int() | float():
            yield from _simplify_number(name, value)
        case list() | tuple() if len(value) > 1:
            parts = list(value)
            middle = len(parts) // 2
            yield from (parts[:middle], parts[middle:])
            if len(parts) > 2:
                yield from (parts[:at] + parts[at + 1 :] for at in range(len(parts)))


def _simplify_number(name: str, value: float) -> Iterator[float]:
    if name in ("at_s", "free_bytes", "offset") and value > 0:
        yield 0 * value
    rounded = _round_to_one_digit(value)
    if name.endswith(_MAGNITUDE_SUFFIXES) and name != "at_s" and value > _MIN_MAGNITUDE:
        half = _round_to_one_digit(value // 2 if isinstance(value, int) else value / 2)
        if 0 < half < value:
            yield half
    if rounded != value:
        yield rounded


def _round_to_one_digit(value: float) -> float:
    """Round to one significant digit."""
    return type(value)(f"{value:.1g}") if isinstance(value, float) else int(float(f"{value:.1g}"))


def _find_strings(value: Any) -> list[str]:
    if isinstance(value, list | tuple):
        return [text for text in value if isinstance(text, str)]
    return [value] if isinstance(value, str) else []


def _renumber_value(value: Any, numbers: Mapping[int, int]) -> Any:
    if isinstance(value, list | tuple):
        return [_renumber_value(item, numbers) for item in value]
    if isinstance(value, str) and (found := _NODE_NAME_RE.fullmatch(value)):
        return f"n{numbers.get(int(found[1]), int(found[1]))}"
    return value
