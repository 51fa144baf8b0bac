"""Types for declaring settings, and their parsers.

Each type is an `Annotated` alias whose metadata is its parser. A parser accepts a string, from a
flag or an environment variable, or a value from TOML. It raises `UsageError` with a specific
message, or a bare `TypeError` or `ValueError` to get a generic one.
"""

import math
import re
import zlib
from collections.abc import Callable
from pathlib import PurePath
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, TypeGuard, Union, cast, get_args, get_origin

from gossipcache.model.base_errors import UsageError
from gossipcache.model.ids import Address, is_connectable_host, parse_address
from gossipcache.model.units import (
    parse_duration,
    parse_rate,
    parse_size,
    parse_size_or_percentage,
    validate_rate,
)

MAX_NAME_BYTES = 64
MAX_ZONE_BYTES = 32
_KUBERNETES_NODE_NAME = r"[a-z0-9.-]{1,253}"

SettingParser = Callable[[object], Any]


def get_parser(declared_type: Any) -> SettingParser:
    """Return the parser for a setting of the given type.

    The type is an alias from this module, `bool`, `str`, `Address`, a `Literal` of strings or a
    `frozenset` of such a `Literal`, optionally followed by `| None`.

    Raises:
        TypeError: For any other type. A bare `int` or `float` is refused because it has no unit.
    """
    origin, arguments = get_origin(declared_type), get_args(declared_type)
    if origin is Annotated:
        return cast(SettingParser, arguments[1])
    if origin in (Union, UnionType) and arguments[1:] == (NoneType,):
        return get_parser(arguments[0])
    if origin is Literal:
        return _make_choice_parser(arguments)
    if origin is frozenset:
        return _make_set_parser(get_parser(arguments[0]))
    if declared_type not in _PARSERS_BY_TYPE:
        raise TypeError(f"unsupported type for a setting: {declared_type!r}")
    return _PARSERS_BY_TYPE[declared_type]


def is_number(value: object) -> TypeGuard[float]:
    """Return whether `value` is an `int` or a `float`, but not a `bool`."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def _parse_string(value: object) -> str:
    if not isinstance(value, str):
        raise TypeError
    return value


def _parse_boolean(value: object) -> bool:
    if isinstance(value, bool):
        return value
    text = _parse_string(value).lower()
    if text not in ("1", "true", "yes", "on", "0", "false", "no", "off"):
        raise UsageError(f"invalid boolean: {value!r}", "use true or false")
    return text in ("1", "true", "yes", "on")


def _parse_node_name(value: object) -> str:
    name = _parse_string(value)
    if len(name) > MAX_NAME_BYTES and re.fullmatch(_KUBERNETES_NODE_NAME, name):
        # The chart passes these on, and cannot shorten them. The suffix keeps them distinct.
        suffix = f"-{zlib.crc32(name.encode()):08x}"
        return name[: MAX_NAME_BYTES - len(suffix)] + suffix
    if not name or len(name.encode()) > MAX_NAME_BYTES or not name.isprintable():
        raise UsageError(f"node name must be 1 to {MAX_NAME_BYTES} bytes of printable text")
    return name


def _parse_zone(value: object) -> str:
    zone = _parse_string(value)
    if len(zone.encode()) > MAX_ZONE_BYTES or not zone.isprintable():
        raise UsageError(f"zone name must be at most {MAX_ZONE_BYTES} bytes of printable text")
    return zone


def _parse_absolute_path(value: object) -> str:
    path = _parse_string(value)
    if not PurePath(path).is_absolute():
        raise UsageError(f"{path!r} is not an absolute path", "use a path that starts with '/'")
    return path


def _parse_http_origin(value: object) -> str:
    origin = _parse_string(value).removesuffix("/")
    if not re.fullmatch(r"https?://[^/\s]+", origin):
        raise UsageError(
            f"invalid origin: {value!r}", "use a URL without a path, such as https://huggingface.co"
        )
    return origin


def _parse_registry(value: object) -> str:
    registry = _parse_string(value).lower().removesuffix("/")
    if not re.fullmatch(r"(https?://)?[a-z0-9]+([.-]+[a-z0-9]+)*(:[0-9]{1,5})?", registry):
        raise UsageError(
            f"invalid registry: {value!r}", "use a host, such as docker.io or http://HOST:5000"
        )
    return registry if "://" in registry else f"https://{registry}"


def _parse_bucket_url(value: object) -> str:
    url = _parse_string(value).removesuffix("/")
    if not re.fullmatch(r"https?://[^/\s@?#]+/[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]", url):
        raise UsageError(
            f"invalid bucket URL: {value!r}",
            "use ENDPOINT/BUCKET, as in https://s3.amazonaws.com/data",
        )
    return url


def _parse_address(value: object) -> Address:
    return value if isinstance(value, Address) else parse_address(_parse_string(value))


def _parse_unicast_address(value: object) -> Address:
    address = _parse_address(value)
    if not is_connectable_host(address.host):
        raise UsageError(
            f"other nodes cannot connect to {address.host!r}",
            "use this machine's IP address or host name",
        )
    return address


def _split_list(value: object) -> tuple[object, ...]:
    """Return the items of a list or of a comma-separated string."""
    if isinstance(value, str):
        return tuple(part.strip() for part in value.split(",") if part.strip())
    return tuple(cast("list[object]", value))


def _parse_addresses(value: object) -> tuple[Address, ...]:
    # A repeated flag yields a list whose items may contain commas: `--join HOST:1,HOST:2`.
    groups = (
        _split_list(item) if isinstance(item, str) else (item,) for item in _split_list(value)
    )
    return tuple(_parse_address(item) for group in groups for item in group)


def _parse_seconds(value: object) -> float:
    return float(value) if is_number(value) else parse_duration(_parse_string(value))


def _parse_bytes(value: object) -> int:
    return int(value) if is_number(value) else parse_size(_parse_string(value))


def _parse_size_or_percentage(value: object) -> str:
    """Validate a size or percentage and return it as text.

    The value cannot be converted to bytes here because only the store knows the size of its disk.
    """
    text = str(value) if is_number(value) else _parse_string(value)
    parse_size_or_percentage(text)
    return text


def _parse_rate(value: object) -> int | None:
    """Parse a rate into bytes per second. `none` and 0 mean unlimited and return None."""
    rate = validate_rate(value) if is_number(value) else parse_rate(_parse_string(value))
    return rate or None


def _parse_integer(value: object) -> int:
    return int(value if is_number(value) else _parse_string(value))


def _parse_float(value: object) -> float:
    return float(value if is_number(value) else _parse_string(value))


def _make_choice_parser(choices: tuple[str, ...]) -> SettingParser:
    def parse(value: object) -> str:
        if not isinstance(value, str) or value not in choices:
            raise UsageError(f"invalid choice: {value!r}", f"choose from {', '.join(choices)}")
        return value

    return parse


def _make_set_parser(parse_item: SettingParser) -> SettingParser:
    def parse(value: object) -> frozenset[Any]:
        items = frozenset(map(parse_item, _split_list(value)))
        if not items:
            raise UsageError("at least one value is required")
        return items

    return parse


def _make_list_parser(parse_item: SettingParser) -> SettingParser:
    return lambda value: tuple(map(parse_item, _split_list(value)))


def _make_bounded_parser(minimum: float, parse_number: SettingParser) -> SettingParser:
    def parse(value: object) -> Any:
        number = parse_number(value)
        if not minimum <= number < math.inf:
            raise UsageError(f"{value!r} is out of range", f"use a value of at least {minimum:g}")
        return number

    return parse


_PARSERS_BY_TYPE: dict[type, SettingParser] = {
    bool: _parse_boolean,
    str: _parse_string,
    Address: _parse_address,
}

PositiveCount = Annotated[int, _make_bounded_parser(1, _parse_integer)]
Multiplier = Annotated[float, _make_bounded_parser(1, _parse_float)]
Duration = Annotated[float, _make_bounded_parser(0, _parse_seconds)]
Interval = Annotated[float, _make_bounded_parser(0.01, _parse_seconds)]
"""A duration between loop iterations. It must be positive, or the loop would spin."""
Size = Annotated[int, _make_bounded_parser(1, _parse_bytes)]
SizeOrPercentage = Annotated[str, _parse_size_or_percentage]
Rate = Annotated[int | None, _parse_rate]
"""Bytes per second, or None for unlimited."""
AbsolutePath = Annotated[str, _parse_absolute_path]
HttpOrigin = Annotated[str, _parse_http_origin]
RegistryList = Annotated[tuple[str, ...], _make_list_parser(_parse_registry)]
BucketList = Annotated[tuple[str, ...], _make_list_parser(_parse_bucket_url)]
NodeName = Annotated[str, _parse_node_name]
ZoneName = Annotated[str, _parse_zone]
UnicastAddress = Annotated[Address, _parse_unicast_address]
AddressList = Annotated[tuple[Address, ...], _parse_addresses]
