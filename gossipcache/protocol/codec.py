"""Strict CBOR encoding of typed messages (RFC 8949, core deterministic encoding).

Input must use definite lengths, shortest forms and sorted, unique map keys. Tags, trailing bytes
and nesting deeper than 16 levels are rejected. `decode` enforces the canonical form by re-encoding
the result and comparing it with the input; `decode_noncanonical` skips that step.

A `Message` is a map with its type under the key "t". Unknown types, missing keys and out-of-bounds
values are errors. Unknown keys are ignored for forward compatibility.
"""

from collections.abc import Callable, Iterable
from functools import cache
from types import UnionType
from typing import Annotated, Any, NoReturn, get_args

import cbor2
import msgspec

from gossipcache.errors import EncodeError, ProtocolError
from gossipcache.model.ids import NODE_ID_BYTES, NodeId

MIN_PROTOCOL_VERSION = 1
MAX_PROTOCOL_VERSION = 1
MAX_NESTING_DEPTH = 16
MAX_MESSAGE_BYTES = 66 * 1024
"""Size limit of a control message: 64 KiB of payload plus 2 KiB of overhead. Pieces are exempt."""

MAX_RESPONSE_ROWS_BYTES = 56 * 1024
"""Size budget for the rows of a paginated response."""

Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
PositiveCount = Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]
NodeIdBytes = Annotated[NodeId, msgspec.Meta(min_length=NODE_ID_BYTES, max_length=NODE_ID_BYTES)]


class Message(msgspec.Struct, frozen=True, tag_field="t"):
    """Base class for messages between nodes. Each subclass declares its own `tag`."""


class MapRecord(msgspec.Struct, frozen=True):
    """Base class for untagged structures that are encoded as a map."""


class CompactRecord(msgspec.Struct, frozen=True, array_like=True):
    """Base class for untagged structures that are encoded as an array to save space.

    A later version may append fields, which this one ignores.
    """


def _reject_tag(*_args: object) -> NoReturn:
    raise ProtocolError("CBOR tags are not allowed")


# cbor2 decodes these tags without calling `tag_hook`, and some (regexes, bignums) are expensive.
_CBOR2_BUILTIN_TAGS = (
    *range(6), 25, 28, 29, 30, 35, 36, 37, 52, 54, 100, 256, 258, 260, 261, 1004, 43000, 55799,
)  # fmt: skip
_TAG_DECODERS: Any = dict.fromkeys(_CBOR2_BUILTIN_TAGS, _reject_tag)


def encode_builtins(value: object) -> bytes:
    """Encode built-in values (dict, list, str, bytes, int, bool, None) as canonical CBOR."""
    return cbor2.dumps(value, canonical=True)


def take_response_page[T](rows: Iterable[T], size_of: Callable[[T], int]) -> tuple[T, ...]:
    """Return the leading rows that fit in one response, always including the first.

    `size_of` returns an upper bound on the encoded size of a row.
    """
    page: list[T] = []
    remaining_bytes = MAX_RESPONSE_ROWS_BYTES
    for row in rows:
        remaining_bytes -= size_of(row)
        if page and remaining_bytes < 0:
            break
        page.append(row)
    return tuple(page)


def encode(message: msgspec.Struct) -> bytes:
    """Encode a message or record as canonical CBOR.

    Raises `EncodeError` if a field is out of bounds, since the receiver would reject it.
    """
    return encode_builtins(to_validated_builtins(message))


def encode_unchecked(message: msgspec.Struct) -> bytes:
    """Encode like `encode`, but skip the bounds check.

    Use this on hot paths and for size estimates.
    """
    return encode_builtins(_to_builtins(message))


def decode[T](data: bytes, kind: type[T], limit_bytes: int = MAX_MESSAGE_BYTES) -> T:
    """Decode canonical CBOR as `kind`, which is a struct type or a union of message types.

    Raises `ProtocolError` if `data` is too large, malformed, not canonical or violates the schema.
    """
    plain = _load_cbor(data, limit_bytes)
    message: T = convert(plain, _select_union_member(kind, plain))
    if encode_builtins(plain) != data:
        raise ProtocolError("CBOR is not in canonical form")
    return message


def encode_unsorted(message: msgspec.Struct) -> bytes:
    """Encode a message without sorting map keys, which is three times as fast as `encode`.

    The result is not canonical, so it must not be signed or stored. Bounds are not checked.
    """
    return cbor2.dumps(_to_builtins(message))


def decode_noncanonical[T](data: bytes, kind: type[T]) -> T:
    """Decode a message like `decode`, but without requiring the canonical form."""
    plain = _load_cbor(data, MAX_MESSAGE_BYTES)
    message: T = convert(plain, _select_union_member(kind, plain))
    return message


def convert[T](plain: object, kind: type[T]) -> T:
    """Convert built-in values to `kind`, raising `ProtocolError` with the first invalid field."""
    try:
        # Without `builtin_types`, msgspec would accept base64 strings for bytes fields.
        return msgspec.convert(plain, kind, builtin_types=(bytes,))
    except (msgspec.ValidationError, RecursionError) as error:
        raise ProtocolError(f"invalid message: {error}") from error


def to_validated_builtins(message: msgspec.Struct) -> Any:
    """Convert `message` to built-in values, raising `EncodeError` if a field is out of bounds."""
    plain = _to_builtins(message)
    try:
        # msgspec enforces constraints only when it builds a struct from untyped data.
        msgspec.convert(plain, type(message), builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise EncodeError(f"cannot encode {type(message).__name__}: {error}") from error
    return plain


def check_message_size(data: bytes, limit_bytes: int = MAX_MESSAGE_BYTES) -> None:
    """Raise `ProtocolError` if an encoded message is longer than its receiver accepts."""
    if len(data) > limit_bytes:
        raise ProtocolError(f"message too large: {len(data)} bytes (limit {limit_bytes})")


def _to_builtins(message: object) -> Any:
    return msgspec.to_builtins(message, builtin_types=(bytes,))


def _load_cbor(data: bytes, limit_bytes: int) -> Any:
    check_message_size(data, limit_bytes)
    try:
        return cbor2.loads(
            data,
            tag_hook=_reject_tag,
            semantic_decoders=_TAG_DECODERS,
            max_depth=MAX_NESTING_DEPTH,
            allow_indefinite=False,
            allow_duplicate_keys=False,
        )
    except (cbor2.CBORError, ValueError, TypeError, RecursionError, MemoryError) as error:
        raise ProtocolError(f"invalid CBOR ({type(error).__name__})") from error


def _select_union_member(kind: Any, plain: Any) -> Any:
    """Return the union member that the tag in `plain` selects.

    This is an optimization: msgspec would rebuild its index of the union on every call.
    """
    tag = plain.get("t") if isinstance(kind, UnionType) and isinstance(plain, dict) else None
    return _index_members_by_tag(kind).get(tag, kind) if isinstance(tag, str) else kind


@cache
def _index_members_by_tag(union: UnionType) -> dict[str, Any]:
    return {str(member.__struct_config__.tag): member for member in get_args(union)}
