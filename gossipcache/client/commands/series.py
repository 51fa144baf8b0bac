"""Find the series among names, and the version of each. Nothing here does any I/O.

Names that differ only in their numbers are a *series*, and those that share their first number are
one *version*. The tags of one name are a series too, and each is a version. The *shape* of a name
is what remains without its numbers: `step-9` and `step-10` have one shape, and `latest` has none.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from gossipcache.errors import UsageError
from gossipcache.model.units import format_truncated_list

_DATE = r"\d{4}(?P<dash>[-_]?)\d\d(?P=dash)\d\d(?:[-_T ]\d\d[-_:]?\d\d(?:[-_:]?\d\d)?)?(?!\d)"
_NUMBER_PATTERN = re.compile(rf"{_DATE}|\d+(?:\.\d+)*", re.ASCII)
"""An ISO date with its time is one number, and so is a version such as `1.10.0`."""
_EXTENSION_PATTERN = re.compile(r"\.[a-z]{1,3}\d$")
"""The digit of `.h5` or `.bz2` is no number."""
_PLACEHOLDER = "\0"
"""Stands for a number in a shape. No name has this character."""

type Name = tuple[str, str]
"""A name and its tag. That of a folder ends with a slash."""


@dataclass(frozen=True)
class Version:
    """What is kept or deleted as a whole."""

    names: tuple[Name, ...]
    number: tuple[int, ...]
    """Its place in the series, or empty if its name does not tell."""


def find_versions(names: Collection[Name], prefix: str, count: int) -> list[Version]:
    """Return the versions of the series among `names`, which all start with `prefix`.

    Raises `UsageError` if there may be more than `count` versions, and we cannot tell which.
    """
    candidates = _list_candidates(sorted(names), prefix)
    # A name that resembles no other, such as `notes2.txt`, is no rival of a series. But a lone
    # folder may be the first checkpoint of a run, beside its numbered logs.
    rivals = [members for members in candidates if len(members) > 1]
    if rivals and not any(map(_has_folder, rivals)):
        rivals += filter(_has_folder, candidates)
    if len(rivals) == 1 or len(candidates) == 1:
        return _group_versions(max(candidates, key=len), prefix, count)
    most_versions = max(map(len, rivals), default=len(candidates or names))
    if most_versions > count:
        raise _make_series_error(rivals or candidates or [[name] for name in names], prefix, count)
    return []


def _list_candidates(names: Sequence[Name], prefix: str) -> list[list[Name]]:
    """Return the names of each shape, or if there is no such series, the tags of each name."""
    by_shape: defaultdict[str, list[Name]] = defaultdict(list)
    by_name: defaultdict[str, list[Name]] = defaultdict(list)
    for name, tag in names:
        by_name[name].append((name, tag))
        if (shape := compute_shape(name, prefix)) is not None:
            by_shape[shape + tag].append((name, tag))
    if by_shape and len(by_name) > 1:
        return [by_shape[shape] for shape in _omit_variants(by_shape)]
    return [members for members in by_name.values() if len(members) > 1 or by_shape]


def _has_folder(names: Sequence[Name]) -> bool:
    return any(name.endswith("/") for name, _ in names)


def compute_shape(name: str, prefix: str) -> str | None:
    """Return `name` with a placeholder for each number after `prefix`, or None if it has none."""
    numbers = _find_numbers(name, prefix)
    if not numbers:
        return None
    start, end = numbers[0].start(), numbers[-1].end()
    ending = name[end:].removesuffix("/")
    return name[:start] + _NUMBER_PATTERN.sub(_PLACEHOLDER, name[start:end]) + ending


def _find_numbers(name: str, prefix: str) -> list[re.Match[str]]:
    """Return the numbers after `prefix`, including one that starts inside it."""
    matches = _NUMBER_PATTERN.finditer(_EXTENSION_PATTERN.sub("", name))
    return [match for match in matches if match.end() > len(prefix)]


def _parse_number(text: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall("[0-9]+", text)))


def _omit_variants(shapes: Collection[str]) -> list[str]:
    """Omit the shapes that add text after the number, as `step-9-best.pt` does to `step-9.pt`.

    Their count must not decide, because pruning soon leaves more of them than of the series.
    """
    plain: list[str] = []
    for shape in sorted(shapes, key=len):
        if not any(_is_variant(shape, other) for other in plain):
            plain.append(shape)
    return plain


def _is_variant(shape: str, plain: str) -> bool:
    stem, _, ending = shape.partition(_PLACEHOLDER)
    plain_stem, _, plain_ending = plain.partition(_PLACEHOLDER)
    remaining = iter(ending)
    return stem == plain_stem and all(char in remaining for char in plain_ending)


def _group_versions(series: Sequence[Name], prefix: str, count: int) -> list[Version]:
    if len({name for name, _ in series}) == 1:
        return _list_tags(series)
    numbers = {member: _find_numbers(member[0], prefix) for member in series}
    first_start = numbers[series[0]][0].start()
    # In `gpu0-step-9`, the first number is not the version. We go by it only if the prefix ends
    # there, or if every other number tells the names apart in the same way.
    columns = zip(*numbers.values(), strict=True)
    is_repeated = any(len({match[0] for match in column}) < len(series) for column in columns)
    has_several = len(numbers[series[0]]) > 1
    if has_several and is_repeated and first_start > len(prefix) and len(series) > count:
        raise _make_number_error(series[0][0], prefix, count)
    by_number: defaultdict[tuple[int, ...], list[Name]] = defaultdict(list)
    for member, (first, *_) in numbers.items():
        number = _parse_number(first[0])
        # In `200.3`, the second part may be a rank.
        by_number[number[:1] if first[0].count(".") == 1 else number].append(member)
    return [Version(tuple(members), number) for number, members in by_number.items()]


def _list_tags(series: Sequence[Name]) -> list[Version]:
    """Return a version for each tag. The digits of hashes have no order, unlike `v9` and `v10`."""
    shapes = {tag: compute_shape(tag, "") for _, tag in series}
    counts = Counter(filter(None, shapes.values()))
    numbers = {tag: _parse_number(tag) for tag, shape in shapes.items() if counts[shape or ""] > 1}
    return [Version(((name, tag),), numbers.get(tag, ())) for name, tag in series]


def _make_series_error(groups: Sequence[Sequence[Name]], prefix: str, count: int) -> UsageError:
    examples = sorted(members[0][0] for members in groups)
    stems = [_find_stem(members, prefix) for members in groups if len(members) > 1]
    # A longer prefix helps only if it leaves out the other series.
    better = [stem for stem in stems if sum(name.startswith(stem) for name in examples) == 1]
    if better:
        hint = f"use the prefix of one series: {' or '.join(map(repr, sorted(better)))}"
    else:
        folder = prefix[: prefix.rfind("/") + 1]
        hint = f"give each version a folder like '{folder}step-1/', or a tag of one name"
    names = format_truncated_list([repr(name) for name in examples])
    return UsageError(
        f"cannot keep the last {count} under {prefix!r}: {names} differ in more than their numbers",
        hint,
    )


def _find_stem(series: Sequence[Name], prefix: str) -> str:
    """Return what precedes the version in the names of a series."""
    (name, _), (other, _), *_ = series
    return name if name == other else name[: _find_numbers(name, prefix)[0].start()]


def _make_number_error(example: str, prefix: str, count: int) -> UsageError:
    # We suggest no prefix. One that ends before a rank would delete a part of every checkpoint.
    folder = prefix[: prefix.rfind("/") + 1]
    return UsageError(
        f"cannot keep the last {count} under {prefix!r}: {example!r} has several numbers",
        "end the prefix just before the number of the step; if a rank comes first, give each step"
        f" a folder like '{folder}step-1/'",
    )
