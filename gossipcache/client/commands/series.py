"""Tell whether names are one series: whether they differ only in numbers, dates or hashes.

The *shape* of a name is what remains without those, so `step-9` and `step-10` have one shape, and
`latest` has another. Nothing here does any I/O.
"""

import re
from collections.abc import Collection

MIN_RANDOM_ID_CHARS = 6
_VARIABLE = "\0"
"""Stands for a number, a date or a hash in a shape. No name has this character."""

_MONTHS = "january february march april may june july august september october november december"
_WEEKDAYS = "monday tuesday wednesday thursday friday saturday sunday"
_DATE_WORDS = "|".join(f"{word[:3]}(?:{word[3:]})?" for word in f"{_MONTHS} {_WEEKDAYS}".split())
_NUMBER_PATTERN = re.compile(rf"\d+|(?<![a-z])(?:{_DATE_WORDS}|nan|inf)(?![a-z])", re.IGNORECASE)
_HASH_PATTERN = re.compile(r"(?<![a-z\d])g?[a-f\d]{4,}(?![a-z\d])", re.IGNORECASE)
"""`git describe` puts a `g` before its hash."""
_JOINER = r"[-_.:+, ]*(?:T|e|v|a|b|rc|alpha|beta|dev|post|[A-Z]{2,3}T)?[-_.:+, ]*"
"""What stands between the parts of one date, float or version, as in `1e-05` or `1.2-rc1`."""
_UNIT = r"(?:[-_ ]?(?:[AaPp][Mm]|[kKMBZ]|alpha|beta|rc|dev|UTC|[A-Z]{2,3}T)(?![A-Za-z]))?"
"""What may follow a number in only some names, as in `500` and `10k`, or `CET` and `CEST`."""
_COMPOUND_PATTERN = re.compile(rf"-?{_VARIABLE}(?:{_JOINER}{_VARIABLE})*{_UNIT}")
_SHARD_PATTERN = re.compile(r"(?<![a-z])(?:rank|shard|part)[-_=]?\d+|\d+-of-\d+", re.IGNORECASE)
_RANDOM_PATTERN = re.compile(r"\d[A-Za-z]|[a-z][A-Z].*[a-z][A-Z]")


def is_series(names: Collection[str]) -> bool:
    """Return whether `names` have one shape.

    Only the other names tell whether `e100` is a hash or an epoch, so each reading gets its try.
    """
    if len({tuple(_SHARD_PATTERN.findall(name)) for name in names}) > 1:
        return False  # The shards of a version do not replace each other.
    if len(set(map(compute_shape, names))) <= 1:
        return True
    if len({compute_shape(_HASH_PATTERN.sub(_VARIABLE, name)) for name in names}) == 1:
        return True
    return _are_random_ids(names)


def compute_shape(name: str) -> str:
    """Return `name` with a placeholder for each number, version and date."""
    return _COMPOUND_PATTERN.sub(_VARIABLE, _NUMBER_PATTERN.sub(_VARIABLE, name))


def find_stem(name: str) -> str | None:
    """Return what precedes the first number, date or hash in `name`, if it has one."""
    matches = filter(None, (_NUMBER_PATTERN.search(name), _HASH_PATTERN.search(name)))
    start = min((match.start() for match in matches), default=None)
    return None if start is None else name[:start]


def _are_random_ids(names: Collection[str]) -> bool:
    """Return whether the names differ in one field of a fixed width, such as a hash in base 64."""
    if len(set(map(len, names))) > 1:
        return False
    varying = [at for at, column in enumerate(zip(*names, strict=True)) if len(set(column)) > 1]
    fields = [name[varying[0] : varying[-1] + 1] for name in names]
    # One word among hexadecimal hashes, such as `latest`, has the right width only by chance.
    hash_count = sum(bool(_HASH_PATTERN.fullmatch(field)) for field in fields)
    if 2 * hash_count >= len(fields):
        return False
    random_count = sum(bool(_RANDOM_PATTERN.search(field)) for field in fields)
    return len(fields[0]) >= MIN_RANDOM_ID_CHARS and 2 * random_count >= len(fields)
