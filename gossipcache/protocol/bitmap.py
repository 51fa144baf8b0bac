"""Sets of pieces.

A bitmap is an integer whose bit `i` stands for piece `i`; a `PieceSet` also knows how many pieces
there are. Nodes that exchange pieces send each other slices of a
bitmap (`Have`). Schedulers are told *runs* of consecutive pieces.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass

from gossipcache.errors import ProtocolError
from gossipcache.protocol.messages.schedule import MAX_PIECE_RUNS, PieceRun
from gossipcache.protocol.messages.transfer import MAX_HAVE_BYTES, Have
from gossipcache.protocol.swarm import STRIPE_COUNT

_RUN_OF_ONES = re.compile("1+")


@dataclass(frozen=True, slots=True)
class PieceSet(Collection[int]):
    """Some of the `total` pieces of a task, by their indexes."""

    bits: int
    """The bitmap."""
    total: int

    @classmethod
    def empty(cls, total: int) -> PieceSet:
        """None of `total` pieces."""
        return cls(0, total)

    @classmethod
    def full(cls, total: int) -> PieceSet:
        """All of `total` pieces."""
        return cls(full_bitmap(total), total)

    @classmethod
    def from_bytes(cls, data: bytes, total: int) -> PieceSet:
        """The set that `to_bytes` wrote. Without any bytes it is empty."""
        return cls(int.from_bytes(data, "little"), total)

    def to_bytes(self) -> bytes:
        """The bitmap, up to the last piece."""
        return self.bits.to_bytes(-(-self.bits.bit_length() // 8), "little")

    @property
    def count(self) -> int:
        """How many pieces are in the set."""
        return self.bits.bit_count()

    @property
    def complete(self) -> bool:
        """Whether no piece is missing; true of an empty file, which has none."""
        return self.count == self.total

    def missing(self) -> list[int]:
        """The pieces that are not in the set, in order."""
        return list(PieceSet(full_bitmap(self.total) & ~self.bits, self.total))

    def with_pieces(self, pieces: Collection[int]) -> PieceSet:
        """This set and `pieces`."""
        return PieceSet(self.bits | indexes_to_bitmap(pieces, self.total), self.total)

    def without(self, pieces: Collection[int]) -> PieceSet:
        """This set less `pieces`."""
        return PieceSet(self.bits & ~indexes_to_bitmap(pieces, self.total), self.total)

    def __contains__(self, index: object) -> bool:
        return isinstance(index, int) and index >= 0 and bool(self.bits >> index & 1)

    def __iter__(self) -> Iterator[int]:
        for run in bitmap_to_runs(self.bits):
            yield from range(run.first, run.first + run.count)

    def __len__(self) -> int:
        return self.count


_REVERSED_BITS = bytes(int(f"{byte:08b}"[::-1], 2) for byte in range(256))


def decode_bitfield(bits: bytes) -> int:
    """Turns bytes in the bit order of BEP 3 into an integer."""
    return int.from_bytes(bits.translate(_REVERSED_BITS), "little")


def encode_bitfield(bitmap: int, total: int) -> bytes:
    """The opposite of `decode_bitfield`, for `total` pieces."""
    return bitmap.to_bytes(-(-total // 8), "little").translate(_REVERSED_BITS)


def make_have_messages(pieces: int, total: int) -> Iterator[Have]:
    """`pieces` (bitmap) as slices. Slices without any piece are left out."""
    bits = encode_bitfield(pieces, total)
    for start in range(0, len(bits), MAX_HAVE_BYTES):
        part = bits[start : start + MAX_HAVE_BYTES].rstrip(b"\0")
        skipped = len(part) - len(part.lstrip(b"\0"))
        if part:
            yield Have(first=8 * (start + skipped), bits=part[skipped:])


def decode_have(have: Have, total: int) -> int:
    """The pieces (bitmap) of a slice. Raises `ProtocolError` if one is not below `total`."""
    pieces = decode_bitfield(have.bits) << have.first
    if pieces >> total:
        raise ProtocolError("a bitmap with pieces beyond the last")
    return pieces


def full_bitmap(piece_count: int) -> int:
    """The bitmap with all pieces."""
    return (1 << piece_count) - 1


def runs_to_bitmap(runs: Iterable[PieceRun], piece_count: int) -> int:
    """The bitmap of `runs`, in ascending order. Parts that overlap or exceed `piece_count` are cut
    off.

    It is built as one binary number, which takes time linear in `piece_count`.
    """
    digits: list[str] = []
    end = 0
    for run in runs:
        first, stop = max(run.first, end), min(run.first + run.count, piece_count)
        if first < stop:
            digits += "0" * (first - end), "1" * (stop - first)
            end = stop
    return int("".join(reversed(digits)) or "0", 2)


def indexes_to_bitmap(pieces: Collection[int], piece_count: int) -> int:
    """The bitmap of single pieces. Pieces out of range are left out."""
    digits = bytearray(b"0" * piece_count)
    for index in pieces:
        if 0 <= index < piece_count:
            digits[-1 - index] = ord("1")
    return int(digits or b"0", 2)


def bitmap_to_runs(bits: int) -> list[PieceRun]:
    """A bitmap as ascending runs."""
    digits = f"{bits:b}"[::-1]
    return [
        PieceRun(match.start(), match.end() - match.start())
        for match in _RUN_OF_ONES.finditer(digits)
    ]


def split_runs(runs: list[PieceRun]) -> tuple[tuple[PieceRun, ...], list[PieceRun]]:
    """The runs that fit into one message, and the rest."""
    return tuple(runs[:MAX_PIECE_RUNS]), runs[MAX_PIECE_RUNS:]


def stripes_to_bitmap(stripes: int, piece_count: int) -> int:
    """The pieces (bitmap) of a bitmap of shares."""
    rows = -(-piece_count // STRIPE_COUNT)
    return int.from_bytes(bytes([stripes]) * rows, "little") & (1 << piece_count) - 1
