"""Find every structure that nodes send or store, and make samples of it."""

import importlib
import inspect
import pkgutil
import zlib
from collections.abc import Iterator
from typing import Any

import msgspec
import msgspec.inspect as types
from msgspec import Struct

import gossipcache.protocol
from gossipcache.protocol import codec

_STORE_MODULES = (
    "gossipcache.dht.records.acceptor",
    "gossipcache.transfer.store.recovery",
    "gossipcache.transfer.store.rows",
    "gossipcache.transfer.store.sidecars",
)
_OTHER_MODULES = (
    "gossipcache.protocol.codec",  # Base classes.
    "gossipcache.protocol.index",  # The format of OCI.
    "gossipcache.protocol.outline",  # It passes only between a node and its own client.
)
_TEXT_BY_PATTERN = {"^(sha256|blake3|tree):[0-9a-f]{64}$": "blake3:" + "ab" * 32}
_USUAL_LENGTH = 4


def find_structs() -> dict[str, type[Struct]]:
    """Return the messages, signed statements and rows, by name."""
    protocol = pkgutil.walk_packages(gossipcache.protocol.__path__, "gossipcache.protocol.")
    names = {*_STORE_MODULES, *(module.name for module in protocol)}.difference(_OTHER_MODULES)
    structs: dict[str, type[Struct]] = {}
    for name in sorted(names):
        for _, kind in inspect.getmembers(importlib.import_module(name), inspect.isclass):
            if issubclass(kind, Struct) and kind.__module__ == name:
                assert kind.__name__ not in structs
                structs[kind.__name__] = kind
    return structs


def make_samples(kind: type[Struct]) -> list[bytes]:
    """Return encoded values of `kind`, in which each alternative of each field occurs."""
    info = types.type_info(kind)
    assert isinstance(info, types.StructType)
    alternatives = [list(_make_values(field.type, field.name)) for field in info.fields]
    samples = []
    for number in range(max(map(len, alternatives), default=1)):
        values = [choices[number % len(choices)] for choices in alternatives]
        samples.append(codec.encode(_build_struct(info, values)))
    return samples


def list_fields(kind: type[Struct]) -> list[str]:
    """Return the names of the fields, as they are encoded, in their order."""
    return [field.encode_name for field in msgspec.structs.fields(kind)]


def _build_struct(info: types.StructType, values: list[Any]) -> Struct:
    names = [field.name for field in info.fields]
    return info.cls(**dict(zip(names, values, strict=True)))


def _make_values(info: types.Type, name: str) -> Iterator[Any]:
    """Yield a value for each alternative of a type. They depend on the `name` of the field."""
    match info:
        case types.Metadata():
            yield from _make_values(info.type, name)
        case types.UnionType():
            for member in info.types:
                yield from _make_values(member, name)
        case types.LiteralType():
            yield from info.values
        case types.VarTupleType() | types.ListType():
            for item in _make_values(info.item_type, name):
                yield (item,) * (info.min_length or 1)
        case _:
            yield _make_value(info, name)


def _make_value(info: types.Type, name: str) -> Any:
    match info:
        case types.StructType():
            values = [next(_make_values(field.type, field.name)) for field in info.fields]
            return _build_struct(info, values)
        case types.TupleType():
            return tuple(next(_make_values(item, name)) for item in info.item_types)
        case types.DictType():
            return {
                next(_make_values(info.key_type, name)): next(_make_values(info.value_type, name))
            }
        case types.IntType():
            low, high = info.ge or 0, 2**16 if info.le is None else info.le
            number = low + zlib.crc32(name.encode()) % (high - low + 1)
            return number - number % (info.multiple_of or 1)
        case types.StrType():
            return _TEXT_BY_PATTERN[info.pattern] if info.pattern else _fit_length(name, info)
        case types.BytesType():
            return _fit_length(name, info).encode()
        case types.FloatType():
            return 1.5
        case types.BoolType() | types.AnyType():
            return True
        case types.NoneType():
            return None
        case _:
            raise NotImplementedError(f"cannot make a sample of {name}: {info}")


def _fit_length(text: str, info: types.StrType | types.BytesType) -> str:
    length = max(info.min_length or 0, min(_USUAL_LENGTH, info.max_length or _USUAL_LENGTH))
    return (text * length)[:length]
