"""Request types of the control API, and the parser that builds them from request parameters.

A request type is a named tuple. Types that the library also uses are in `gossipcache.requests`.
Field names are part of the API. The fields of a nested named tuple are flattened, so
`StatParams.task.cid` is the parameter `cid`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from functools import cache
from pathlib import PurePath
from types import NoneType
from typing import Any, Literal, NamedTuple, TypeVar, get_args, get_type_hints

import msgspec

from gossipcache.errors import NotPermitted, UsageError
from gossipcache.model.ids import INTERNAL_PREFIX, is_hex_digest
from gossipcache.model.timeouts import LONG_POLL_TIMEOUT_S
from gossipcache.model.units import parse_rate, validate_rate
from gossipcache.node.commands.stat import STAT_TIMEOUT_S
from gossipcache.requests import TaskQuery

MAX_TIMEOUT_S = 366 * 86400.0
MAX_INT64 = 2**63 - 1

T = TypeVar("T")


class NoParams(NamedTuple):
    """The request type of a route that takes no parameters."""


class MembersParams(NamedTuple):
    """Parameters for listing members. With `expect`, first wait until that many are alive."""

    expect: int | None = None
    timeout_s: float = MAX_TIMEOUT_S


class PolicyParams(NamedTuple):
    """Changes to the cluster policy. None leaves a setting unchanged."""

    encryption: Literal["on", "off"] | None = None
    admission: Literal["open", "closed"] | None = None
    forget_after_s: float | None = None
    """0 turns it off."""


class InviteParams(NamedTuple):
    """Parameters for creating an invite token."""

    role: Literal["auto", "scheduler", "peer"] = "auto"
    ttl_s: float | None = None
    addresses: tuple[str, ...] = ()
    uses: int | None = None
    write: tuple[str, ...] = ()
    """The prefixes that peers may write. Without any, they are read-only."""


class DrainParams(NamedTuple):
    """Parameters for draining the node; see `node.commands.drain`."""

    force: bool = False
    leave: bool = False


class RevokeParams(NamedTuple):
    """Parameters for revoking an invite or a node."""

    name: str
    with_nodes: bool = False


class ForgetParams(NamedTuple):
    """Parameters for forgetting offline members, by name or ID."""

    names: tuple[str, ...]


class RecoverParams(NamedTuple):
    """Parameters for replacing the cluster's signing key."""

    root_key: str
    trust: tuple[str, ...] = ()
    without: tuple[str, ...] = ()
    keep_grants: bool = False
    readmit_revoked: bool = False
    discard_records: bool = False


class ListParams(NamedTuple):
    """Parameters for listing tasks.

    By default, only this node's tasks are listed. With `all`, the response is one page of the tasks
    in the whole cluster.
    """

    prefix: str = ""
    all: bool = False
    after_cid: str | None = None
    after_tag: str = ""


class LookupParams(NamedTuple):
    """Parameters for looking up tasks in the store by hexadecimal ID."""

    task_ids: tuple[str, ...]


class OverviewParams(NamedTuple):
    """Parameters for the overview of the cluster."""

    schedulers_only: bool = False


class GcParams(NamedTuple):
    """Parameters for garbage collection."""

    dry_run: bool = False


class StopParams(NamedTuple):
    """Parameters for stopping the node."""

    report_unreplicated: bool = False
    """Whether to report the tasks that no other node holds."""


class OptionalTaskParams(NamedTuple):
    """Parameters for a route that optionally applies to a single task."""

    task: TaskQuery | None = None


class StatParams(NamedTuple):
    """Parameters for describing a task."""

    task: TaskQuery
    local: bool = False
    timeout_s: float = STAT_TIMEOUT_S


class ResolveParams(NamedTuple):
    """Parameters for resolving a name to a version."""

    task: TaskQuery
    local: bool = False
    timeout_s: float | None = None


class HistoryParams(NamedTuple):
    """Parameters for listing the versions of a task."""

    task: TaskQuery
    timeout_s: float = STAT_TIMEOUT_S


class CopyParams(NamedTuple):
    """Parameters for publishing a task's content under another name."""

    task: TaskQuery
    to_cid: str
    to_tag: str | None = None
    """By default, the tag of the source."""
    replace: bool = False
    move: bool = False
    timeout_s: float | None = None


class RollbackParams(NamedTuple):
    """Parameters for making the previous version of a task current again."""

    task: TaskQuery
    timeout_s: float | None = None


class ClaimParams(NamedTuple):
    """Parameters for waiting until a task exists, or until the caller may create it."""

    task: TaskQuery
    timeout_s: float | None = None


class NextVersionParams(NamedTuple):
    """Parameters for waiting until a task has a version newer than `after`."""

    task: TaskQuery
    after: int = 0
    timeout_s: float = LONG_POLL_TIMEOUT_S


class ListFilesParams(NamedTuple):
    """Parameters for listing the files in a directory."""

    task: TaskQuery
    timeout_s: float | None = 30.0


class ContentParams(NamedTuple):
    """Parameters for reading the content of a task."""

    task: TaskQuery
    path: str | None = None
    """The path of a single file within a directory."""
    sparse: bool = False
    """Whether to download only the requested range, instead of prefetching the rest."""
    only_if_cached: bool = False
    """If the content is not cached locally, send only its size. Applies to framed responses."""
    resumable: bool = False
    """Whether the node may close the connection if the client stops reading."""
    local: bool = False
    timeout_s: float | None = None


class ReservedField(Enum):
    """A marker for a field that only the server may set. Requests that include it are rejected."""

    DEFAULT = auto()
    """The field keeps its default value."""


FieldParsers = Mapping[str, Callable[[object], object] | ReservedField]
"""Maps a field name to a parser that raises `ValueError` for invalid values, or to a marker."""


@dataclass(frozen=True, slots=True)
class IntRangeParser:
    """A parser for integers within inclusive bounds."""

    minimum: int
    maximum: int = MAX_INT64

    def __call__(self, value: object) -> int:
        """Convert `value` and check its bounds."""
        number = msgspec.convert(value, int, strict=False)
        if not self.minimum <= number <= self.maximum:
            raise ValueError(f"expected an integer from {self.minimum} to {self.maximum}")
        return number


@dataclass(frozen=True, slots=True)
class Base64Parser:
    """A parser for base64 data of bounded length."""

    max_bytes: int

    def __call__(self, value: object) -> bytes:
        """Decode `value` and check its length."""
        data = msgspec.convert(value, bytes, strict=False)
        if len(data) > self.max_bytes:
            raise ValueError(f"expected at most {self.max_bytes} bytes")
        return data


def parse_optional_seconds(value: object) -> float | None:
    """Parse a duration in seconds. Return None for 0, which means unlimited."""
    seconds = msgspec.convert(value, float, strict=False)
    if not 0 <= seconds <= MAX_TIMEOUT_S:
        raise ValueError(f"expected 0 to {MAX_TIMEOUT_S:.0f} seconds (366 days)")
    return seconds or None


def parse_seconds(value: object) -> float:
    """Parse a duration in seconds. Return `MAX_TIMEOUT_S` for 0, which means unlimited."""
    return parse_optional_seconds(value) or MAX_TIMEOUT_S


def parse_bandwidth(value: object) -> int:
    """Parse a number of bytes per second, or a string with a unit such as "100MiB/s"."""
    return parse_rate(value) if isinstance(value, str) else validate_rate(IntRangeParser(0)(value))


def parse_umask(value: object) -> int:
    """Parse a umask given as an octal string."""
    return int(msgspec.convert(value, str) or "077", 8) & 0o777


def parse_blob_id(value: object) -> str:
    """Parse a blob id in hex."""
    blob_id = msgspec.convert(value, str)
    if not is_hex_digest(blob_id):
        raise ValueError("expected 64 hexadecimal digits")
    return blob_id


def parse_writable_cid(value: object) -> str:
    """Parse a name that the request modifies. Raises `NotPermitted` if it is reserved."""
    cid = msgspec.convert(value, str)
    if cid.startswith(INTERNAL_PREFIX):
        raise NotPermitted(
            f"cannot modify {cid!r}: names that start with {INTERNAL_PREFIX!r} are reserved",
            "use a different name",
        )
    return cid


def decode_json_object(data: bytes) -> dict[str, object]:
    """Decode a JSON object, treating empty input as `{}`. Raises `UsageError`."""
    try:
        values = json.loads(data) if data else {}
    except (ValueError, RecursionError) as error:
        raise UsageError("invalid request body: malformed JSON") from error
    if not isinstance(values, dict):
        raise UsageError("invalid request body: expected a JSON object")
    return values


def parse_param(name: str, value: object, parser: Callable[[object], T]) -> T:
    """Apply `parser` to the parameter `name`. Raises `UsageError`."""
    try:
        return parser(value)
    except (msgspec.ValidationError, ValueError) as error:
        raise UsageError(f"invalid parameter {name!r}: {error}") from error


def parse_params(request_type: type[T], parsers: FieldParsers, values: Mapping[str, object]) -> T:
    """Build a `request_type` from query parameters or JSON values, treating null as missing.

    Raises `UsageError` for a missing or invalid parameter, and for an unknown one, so that typos do
    not go unnoticed.
    """
    remaining = dict(values)
    request: T = _build_request(request_type, parsers, remaining)
    if remaining:
        raise UsageError(f"unknown parameter {next(iter(remaining))!r}")
    return request


def validate_field_parsers(request_type: type, parsers: FieldParsers) -> None:
    """Check that `parsers` matches the fields of `request_type`.

    Raises `TypeError` if it names a field that does not exist, or if an int, float or bytes field
    has no parser.
    """
    types = {field.name: field.type for field in _iter_leaf_fields(request_type)}
    if unknown := sorted(parsers.keys() - types.keys()):
        raise TypeError(f"{request_type.__name__} has no field {unknown[0]!r}")
    for name, field_type in types.items():
        if field_type in (int, float, bytes) and name not in parsers:
            raise TypeError(f"no parser declared for {request_type.__name__}.{name}")


@dataclass(frozen=True, slots=True)
class _Field:
    name: str
    type: Any
    """The annotation without `| None`."""
    is_nullable: bool
    has_default: bool

    @property
    def is_nested(self) -> bool:
        return hasattr(self.type, "__struct_fields__")

    def convert(self, value: object) -> object:
        if self.type in (str, bool) and type(value) is self.type:
            return value
        if self.type is PurePath:
            return PurePath(msgspec.convert(value, str))
        return msgspec.convert(value, self.type, strict=False)


@cache
def _list_fields(request_type: Any) -> list[_Field]:
    fields = []
    if issubclass(request_type, msgspec.Struct):
        optional = {info.name for info in msgspec.structs.fields(request_type) if not info.required}
    else:
        optional = request_type._field_defaults.keys()
    for name, annotation in get_type_hints(request_type).items():
        is_nullable = NoneType in get_args(annotation)
        field_type = get_args(annotation)[0] if is_nullable else annotation
        fields.append(_Field(name, field_type, is_nullable, name in optional))
    return fields


def _iter_leaf_fields(request_type: type) -> Iterator[_Field]:
    for field in _list_fields(request_type):
        yield from _iter_leaf_fields(field.type) if field.is_nested else (field,)


def _build_request(request_type: Any, parsers: FieldParsers, remaining: dict[str, object]) -> Any:
    """Instantiate `request_type`, consuming its parameters from `remaining`."""
    arguments: dict[str, object] = {}
    for field in _list_fields(request_type):
        parser = parsers.get(field.name, field.convert)
        if isinstance(parser, ReservedField):
            continue
        if field.is_nested:
            is_omitted = field.is_nullable and remaining.keys().isdisjoint(
                field.type.__struct_fields__
            )
            arguments[field.name] = (
                None if is_omitted else _build_request(field.type, parsers, remaining)
            )
        elif (value := remaining.pop(field.name, None)) is not None:
            arguments[field.name] = parse_param(field.name, value, parser)
        elif not field.has_default:
            if not field.is_nullable:
                raise UsageError(f"missing parameter {field.name!r}")
            arguments[field.name] = None
    return request_type(**arguments)
