"""Strict CBOR (RFC 8949, core deterministic encoding) of typed messages.

What is accepted: definite lengths, shortest forms, sorted and distinct map keys, no tags,
depth at most 16, no trailing bytes. The check is simple: re-encoding what was decoded must
give the input again. A `Message` is a map with its kind under "t"; unknown kinds, missing keys and
values out of bounds are errors. Unknown keys are ignored: a newer version has sent them.
`decode_unsigned` leaves out the check.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache
from types import UnionType
from typing import Any, NoReturn, TypeVar, get_args

import cbor2
import msgspec
import msgspec.inspect

from gossipcache.errors import ProtocolError

PROTOCOL_MIN = 1
PROTOCOL_MAX = 1
MAX_DEPTH = 16
MAX_MESSAGE_BYTES = 66 * 1024
"""Limit of one encoded control message: 64 KiB of content, and 2 KiB for all else.
Pieces travel outside this limit."""

MAX_RESPONSE_ROWS_BYTES = 56 * 1024
"""What the rows of a long answer may take together."""

T = TypeVar("T")
_SCALAR_TYPES = (
    msgspec.inspect.BoolType,
    msgspec.inspect.BytesType,
    msgspec.inspect.IntType,
    msgspec.inspect.LiteralType,
    msgspec.inspect.NoneType,
    msgspec.inspect.StrType,
)


class Message(msgspec.Struct, frozen=True, tag_field="t"):
    """Base of everything sent between nodes; a subclass gives its own `tag`."""


class MapRecord(msgspec.Struct, frozen=True):
    """Base of the parts of messages: the same strictness, without a kind."""


class CompactRecord(msgspec.Struct, frozen=True, array_like=True):
    """A `FakeRecord` written as an array, for datagrams, where every byte counts."""


def _reject_tag(*_args: object) -> NoReturn:
    raise ProtocolError("a CBOR tag where none is allowed")


# Every tag that cbor2 decodes by itself, some at great cost (regular expressions, bignums).
_BUILT_IN_TAGS = (
    *range(6), 25, 28, 29, 30, 35, 36, 37, 52, 54, 100, 256, 258, 260, 261, 1004, 43000, 55799,
)  # fmt: skip
_TAG_DECODERS: Any = dict.fromkeys(_BUILT_IN_TAGS, _reject_tag)


def encode_plain(value: object) -> bytes:
    """Deterministic CBOR of plain values (dict, list, str, bytes, int, bool, None)."""
    return cbor2.dumps(value, canonical=True)


def take_page(rows: Iterable[T], size_of: Callable[[T], int]) -> tuple[T, ...]:
    """The first rows, as many as fit into one answer, and at least one. `size_of` returns the most
    bytes that a row takes."""
    page: list[T] = []
    remaining_bytes = MAX_RESPONSE_ROWS_BYTES
    for row in rows:
        remaining_bytes -= size_of(row)
        if page and remaining_bytes < 0:
            break
        page.append(row)
    return tuple(page)


def encode(message: msgspec.Struct) -> bytes:
    """The exact bytes of a message or record."""
    return _encode_in_key_order(_to_builtins(message), _canonical_keys(type(message)))


def decode(data: bytes, kind: type[T], limit_bytes: int = MAX_MESSAGE_BYTES) -> T:
    """The message in `data`, which must be of `kind` (a class, or a union of classes).

    Raises `ProtocolError` naming the place of the first value that does not fit.
    """
    plain = _load_cbor(data, limit_bytes)
    message: T = convert(plain, _select_union_member(kind, plain))
    message_type: Any = type(message)
    if (keys := _canonical_keys(message_type)) is not None:
        # What has a default may be left out.
        present_keys = (
            keys if len(keys) == len(plain) else tuple(key for key in keys if key in plain)
        )
        if _encode_in_key_order(_to_builtins(message), present_keys) == data:
            return message
    _check_canonical(data, encode_plain(plain))
    return message


def encode_unsigned(message: msgspec.Struct) -> bytes:
    """The bytes of a message that nobody signs or stores. The keys of maps stand in any order. This
    takes a third of the time of `encode`."""
    return cbor2.dumps(_to_builtins(message))


def decode_unsigned(data: bytes, kind: type[T]) -> T:
    """The message in the bytes of `encode_unsigned`. Raises `ProtocolError` as `decode` does."""
    plain = _load_cbor(data, MAX_MESSAGE_BYTES)
    message: T = convert(plain, _select_union_member(kind, plain))
    return message


def convert(plain: object, kind: type[T]) -> T:
    """The message of `kind` with these values. Raises `ProtocolError` naming the place of the first
    value that does not fit."""
    try:
        # Without the last argument, text could stand for bytes.
        return msgspec.convert(plain, kind, builtin_types=(bytes,))
    except (msgspec.ValidationError, RecursionError) as error:
        raise ProtocolError(f"a message that does not fit: {error}") from error


def _to_builtins(message: object) -> Any:
    return msgspec.to_builtins(message, builtin_types=(bytes,))


def _encode_in_key_order(plain: Any, keys: tuple[str, ...] | None) -> bytes:
    """What `encode_plain` gives, but three times as fast if `keys` says in which order."""
    if keys is None:
        return encode_plain(plain)
    return cbor2.dumps({key: plain[key] for key in keys} if keys else plain)


def _load_cbor(data: bytes, limit_bytes: int) -> Any:
    if len(data) > limit_bytes:
        raise ProtocolError(f"a message of {len(data)} bytes, the limit is {limit_bytes}")
    try:
        return cbor2.loads(
            data,
            tag_hook=_reject_tag,
            semantic_decoders=_TAG_DECODERS,
            max_depth=MAX_DEPTH,
            allow_indefinite=False,
            allow_duplicate_keys=False,
        )
    except (cbor2.CBORError, ValueError, TypeError, RecursionError, MemoryError) as error:
        raise _invalid_cbor_error(error) from error


def _invalid_cbor_error(error: Exception) -> ProtocolError:
    return ProtocolError(f"not valid CBOR ({type(error).__name__})")


def _check_canonical(data: bytes, canonical: bytes) -> None:
    if canonical != data:
        raise ProtocolError("the CBOR is not in canonical form")


@cache
def _canonical_keys(kind: Any) -> tuple[str, ...] | None:
    """The keys of `kind` in canonical order, none if it is an array; None if what it holds can
    only be put in order when it is encoded."""
    info = msgspec.inspect.type_info(kind)
    if not isinstance(info, msgspec.inspect.StructType):
        return None
    if info.array_like:
        return () if _has_unique_encoding(info) else None
    if not all(_has_unique_encoding(field.type) for field in info.fields):
        return None
    keys = [field.encode_name for field in info.fields]
    if info.tag_field is not None:
        keys.append(info.tag_field)
    return tuple(sorted(keys, key=encode_plain))


def _has_unique_encoding(kind: msgspec.inspect.Type) -> bool:
    """Whether there is one way only to write a value of `kind`: not so for maps and floats."""
    match kind:
        case msgspec.inspect.StructType():
            return kind.array_like and all(
                _has_unique_encoding(field.type) for field in kind.fields
            )
        case msgspec.inspect.VarTupleType():
            return _has_unique_encoding(kind.item_type)
        case msgspec.inspect.UnionType():
            return all(_has_unique_encoding(member) for member in kind.types)
        case _:
            return isinstance(kind, _SCALAR_TYPES)


def _select_union_member(kind: Any, plain: Any) -> Any:
    """The class of a union that the tag in `plain` names: msgspec would make its own index of
    the union at each call."""
    tag = plain.get("t") if isinstance(kind, UnionType) and isinstance(plain, dict) else None
    return _members_by_tag(kind).get(tag, kind) if isinstance(tag, str) else kind


@cache
def _members_by_tag(union: UnionType) -> dict[str, Any]:
    return {str(member.__struct_config__.tag): member for member in get_args(union)}
