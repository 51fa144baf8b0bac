"""Keep many MessagePack records encoded, and decode each one only when it is used.

As Python objects, a million small records take several times their encoded size. Here they take
two flat buffers: the records, one after another, and the position of each.
"""

import struct
from array import array
from collections.abc import Buffer, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, batched, chain, islice
from typing import Any, Literal, cast, overload

import msgspec

BLOCK_RECORDS = 1024
"""So many records are decoded in one call, which is faster than decoding them singly."""
_LONG_HEADER = struct.Struct(">BI")
"""The type and the length of an array or a map, in the longest of their three forms."""
_ARRAY_32, _MAP_32 = 0xDD, 0xDF
_ARRAY_16, _MAP_16 = 0xDC, 0xDE
_FIXARRAY, _FIXMAP = 0x90, 0x80


class PackedList[T](Sequence[T]):
    """Records of the type `kind`. Reading one that is invalid raises `msgspec.DecodeError`.

    Attributes:
        data: Contains the records, without gaps between them.
        positions: Where each record starts in `data`, and then where the last one ends.
    """

    def __init__(self, kind: Any, data: Buffer, positions: Sequence[int]) -> None:
        self.data = memoryview(data)
        self.positions = positions
        self._count = len(positions) - 1
        self._decode_one: Callable[[Buffer], T] = msgspec.msgpack.Decoder(kind).decode
        self._decode_many: Callable[[Buffer], list[T]] = msgspec.msgpack.Decoder(list[kind]).decode

    def __len__(self) -> int:
        return self._count

    @overload
    def __getitem__(self, index: int) -> T: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[T]: ...

    def __getitem__(self, index: int | slice) -> T | Sequence[T]:
        if isinstance(index, slice):
            return [self[position] for position in range(self._count)[index]]
        if not 0 <= index < self._count:
            index = range(self._count)[index]
        return self._decode_one(self.data[self.positions[index] : self.positions[index + 1]])

    def __setitem__(self, index: int, record: T) -> None:
        """Overwrite a record with one of the same encoded size, or else raise `ValueError`."""
        self.data[self.positions[index] : self.positions[index + 1]] = msgspec.msgpack.encode(
            record
        )

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(map(self._decode_block, range(0, self._count, BLOCK_RECORDS)))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Sequence):
            return NotImplemented
        return len(self) == len(other) and all(a == b for a, b in zip(self, other, strict=True))

    def _decode_block(self, start: int) -> list[T]:
        stop = min(start + BLOCK_RECORDS, self._count)
        records = self.data[self.positions[start] : self.positions[stop]]
        return self._decode_many(_LONG_HEADER.pack(_ARRAY_32, stop - start) + records)


class PackedMap[V](Mapping[bytes, V]):
    """The items of an encoded map, found through a hash table with linear probing.

    Creating it decodes each item once, and raises `msgspec.DecodeError` if one is invalid.
    """

    def __init__(self, kind: type[V], container: Container) -> None:
        self._items: PackedList[Any] = PackedList(
            bytes | kind, container.data, container.locate_items()
        )
        """Keys and values in turn."""
        self._slots = slots = array("I", [0]) * (len(self._items) + 1)
        """The position of a value in `_items`, or 0. Half of the slots stay empty."""
        for number, (key, value) in enumerate(batched(self._items, 2, strict=True)):
            if not isinstance(key, bytes) or not isinstance(value, kind):
                raise msgspec.ValidationError(f"invalid item of a map: {key!r}")
            slot = hash(key) % len(slots)
            while slots[slot]:
                slot -= 1  # A negative index wraps around.
            slots[slot] = 2 * number + 1

    def __len__(self) -> int:
        return len(self._items) // 2

    def __iter__(self) -> Iterator[bytes]:
        return islice(self._items, 0, None, 2)

    def __getitem__(self, key: bytes) -> V:
        slot = hash(key) % len(self._slots)
        while position := self._slots[slot]:
            if self._items[position - 1] == key:
                return cast("V", self._items[position])
            slot -= 1
        raise KeyError(key)


@dataclass(frozen=True, slots=True)
class Reiterable[T]:
    """An iterable that produces its items anew each time, instead of storing them."""

    iterate: Callable[[], Iterable[T]]

    def __iter__(self) -> Iterator[T]:
        return iter(self.iterate())


class Packer:
    """Encodes records for a `PackedList`, up to 4 GiB of them."""

    def __init__(self) -> None:
        self._data = bytearray()
        self._positions = array("I", [0])
        self._encode = msgspec.msgpack.Encoder().encode

    def append(self, record: object) -> None:
        self._data += self._encode(record)  # `encode_into` would fill half as much again.
        self._positions.append(len(self._data))

    def finish(self, kind: Any) -> PackedList[Any]:
        return PackedList(kind, self._data, self._positions)


@dataclass(frozen=True, slots=True)
class Container:
    """An array or a map that is still encoded, as a field of a struct in array form.

    Attributes:
        data: The whole struct.
        start: Where the container's header starts in `data`.
        stop: Where its last item ends.
    """

    data: memoryview
    start: int
    stop: int

    @property
    def is_array(self) -> bool:
        first = self.data[self.start]
        return first & 0xF0 == _FIXARRAY or first in (_ARRAY_16, _ARRAY_32)

    @property
    def is_map(self) -> bool:
        first = self.data[self.start]
        return first & 0xF0 == _FIXMAP or first in (_MAP_16, _MAP_32)

    @property
    def length(self) -> int:
        return _read_header(self.data[self.start :])[0]

    def locate_items(self) -> array[int]:
        """Return `PackedList.positions`. In a map, keys and values alternate."""
        count, header_size = _read_header(self.data[self.start :])
        return _locate_values(self.data, self.start + header_size, count * (1 + self.is_map))

    def encode_struct_without_items(self) -> bytes:
        empty = bytes([_FIXMAP if self.is_map else _FIXARRAY])
        return b"".join([self.data[: self.start], empty, self.data[self.stop :]])


class _LeadingFields(msgspec.Struct, array_like=True):
    first: msgspec.Raw
    second: msgspec.Raw


def find_container(data: Buffer, field: Literal[0, 1]) -> Container:
    """Return a field of the struct in `data`, which may turn out to be neither array nor map.

    Raises `msgspec.DecodeError` unless `data` is an array of at least two values.
    """
    view, leading = memoryview(data), msgspec.msgpack.decode(data, type=_LeadingFields)
    sizes = _read_header(view)[1], len(leading.first), len(leading.second)
    return Container(view, sum(sizes[: field + 1]), sum(sizes[: field + 2]))


def append_map(buffer: bytearray, items: Iterable[tuple[object, object]]) -> None:
    """Encode a map at the end of `buffer`, without holding all of its items at once."""
    start, length = len(buffer), 0
    buffer += bytes(_LONG_HEADER.size)
    for block in map(dict, batched(items, BLOCK_RECORDS, strict=False)):
        encoded = memoryview(msgspec.msgpack.encode(block))
        buffer += encoded[_read_header(encoded)[1] :]
        length += len(block)
    _LONG_HEADER.pack_into(buffer, start, _MAP_32, length)


def _read_header(container: memoryview) -> tuple[int, int]:
    """Return the length of an array or a map, and the size of its header."""
    if container[0] & 0xF0 in (_FIXARRAY, _FIXMAP):
        return container[0] & 0x0F, 1
    size = 3 if container[0] in (_ARRAY_16, _MAP_16) else _LONG_HEADER.size
    return int.from_bytes(container[1:size]), size


def encode_array_header(length: int) -> bytes:
    """Return the shortest header of an array, which is the one that msgspec writes."""
    if length < 2**4:
        return bytes([_FIXARRAY | length])
    if length < 2**16:
        return bytes([_ARRAY_16]) + length.to_bytes(2)
    return _LONG_HEADER.pack(_ARRAY_32, length)


class _PrefixDecoded(Exception):
    """Carries the records of a `_Prefix`."""


class _Prefix(msgspec.Struct, array_like=True):
    """The first records of a buffer.

    msgspec has no streaming decoder, and refuses trailing bytes. It calls `__post_init__` before it
    looks for those, so we leave from there.
    """

    records: list[msgspec.Raw]

    def __post_init__(self) -> None:
        raise _PrefixDecoded(self.records)


def _locate_values(view: memoryview, start: int, count: int) -> array[int]:
    """Return where each of `count` adjacent values starts, and where the last one ends."""
    positions = array("I", [start])
    window_bytes = 64 * BLOCK_RECORDS
    while remaining := count + 1 - len(positions):
        header = encode_array_header(1) + encode_array_header(min(remaining, BLOCK_RECORDS))
        end = positions[-1] + window_bytes
        try:
            msgspec.msgpack.decode(header + view[positions[-1] : end], type=_Prefix)
        except _PrefixDecoded as prefix:
            positions.extend(accumulate(map(len, prefix.args[0]), initial=positions.pop()))
        except msgspec.DecodeError:
            if end >= len(view):
                raise
            window_bytes *= 2
    return positions
