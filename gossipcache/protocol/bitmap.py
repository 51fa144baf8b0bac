"""Piece sets and their wire representations.

A bitmap is an integer in which bit `i` represents piece `i`. Peers exchange slices of bitmaps
(`Have`), while reports to schedulers are run-length encoded (`PieceRun`).

The operators for sets are used as they are: `a | b` is the union, `a & b` the intersection, and
`a & ~b` the difference. Other arithmetic on bitmaps has a name here.
"""

import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass

from gossipcache.errors import ProtocolError
from gossipcache.protocol.messages.schedule import MAX_PIECE_RUNS, STRIPE_COUNT, PieceRun
from gossipcache.protocol.messages.transfer import MAX_HAVE_BYTES, Have

_RUN_OF_ONES = re.compile("1+")


@dataclass(frozen=True, slots=True)
class PieceSet(Collection[int]):
    """An immutable set of piece indexes for a task with `total` pieces."""

    bits: int
    total: int

    @classmethod
    def empty(cls, total: int) -> PieceSet:
        return cls(0, total)

    @classmethod
    def full(cls, total: int) -> PieceSet:
        return cls(full_bitmap(total), total)

    @classmethod
    def from_bytes(cls, data: bytes, total: int) -> PieceSet:
        """Deserialize the output of `to_bytes`."""
        return cls(int.from_bytes(data, "little"), total)

    def to_bytes(self) -> bytes:
        """Serialize the bitmap in little-endian order, without trailing zero bytes."""
        return self.bits.to_bytes(-(-self.bits.bit_length() // 8), "little")

    @property
    def count(self) -> int:
        return self.bits.bit_count()

    @property
    def complete(self) -> bool:
        """Whether every piece is present. Always true for an empty file."""
        return self.count == self.total

    def missing(self) -> list[int]:
        """Return the indexes of the missing pieces in ascending order."""
        return list(PieceSet(full_bitmap(self.total) & ~self.bits, self.total))

    def with_pieces(self, pieces: Collection[int]) -> PieceSet:
        """Return a copy with `pieces` added."""
        return PieceSet(self.bits | indexes_to_bitmap(pieces, self.total), self.total)

    def without_pieces(self, pieces: Collection[int]) -> PieceSet:
        """Return a copy with `pieces` removed."""
        return PieceSet(self.bits & ~indexes_to_bitmap(pieces, self.total), self.total)

    def __sub__(self, other: PieceSet) -> PieceSet:
        return PieceSet(self.bits & ~other.bits, self.total)

    def __contains__(self, index: object) -> bool:
        return isinstance(index, int) and index >= 0 and has_piece(self.bits, index)

    def __iter__(self) -> Iterator[int]:
        for run in bitmap_to_runs(self.bits):
            yield from range(run.first, run.first + run.count)

    def __len__(self) -> int:
        return self.count


_REVERSED_BITS = bytes(int(f"{byte:08b}"[::-1], 2) for byte in range(256))


def decode_bitfield(bits: bytes) -> int:
    """Convert a BitTorrent bitfield (BEP 3) to a bitmap."""
    return int.from_bytes(bits.translate(_REVERSED_BITS), "little")


def encode_bitfield(bitmap: int, total: int) -> bytes:
    """Convert a bitmap of `total` pieces to a BitTorrent bitfield (BEP 3)."""
    return bitmap.to_bytes(-(-total // 8), "little").translate(_REVERSED_BITS)


def make_have_messages(pieces: int, total: int) -> Iterator[Have]:
    """Split the bitmap `pieces` into `Have` messages, skipping empty slices."""
    bits = encode_bitfield(pieces, total)
    for start in range(0, len(bits), MAX_HAVE_BYTES):
        part = bits[start : start + MAX_HAVE_BYTES].rstrip(b"\0")
        skipped = len(part) - len(part.lstrip(b"\0"))
        if part:
            yield Have(first=8 * (start + skipped), bits=part[skipped:])


def decode_have(have: Have, total: int) -> int:
    """Convert a `Have` message to a bitmap, raising `ProtocolError` if a piece is out of range."""
    pieces = decode_bitfield(have.bits) << have.first
    if pieces >> total:
        raise ProtocolError("invalid bitmap: piece index out of range")
    return pieces


def piece_to_bitmap(index: int) -> int:
    return 1 << index


def range_to_bitmap(pieces: range) -> int:
    """Return the bitmap of a range of consecutive pieces."""
    return (1 << pieces.stop) - (1 << pieces.start)


def full_bitmap(piece_count: int) -> int:
    return (1 << piece_count) - 1


def has_piece(bitmap: int, index: int) -> bool:
    return bool(bitmap >> index & 1)


def keep_first_piece(bitmap: int) -> int:
    """Return the bitmap of only the lowest piece, or 0 if there is none."""
    # In two's complement, negation inverts every bit above the lowest one that is set.
    return bitmap & -bitmap


def keep_pieces_from(bitmap: int, start: int) -> int:
    """Return the bitmap without the pieces below index `start`."""
    return bitmap >> start << start


def keep_run_starts(bitmap: int) -> int:
    """Return the bitmap of the first piece of each run of consecutive pieces."""
    return bitmap & ~shift_to_next_pieces(bitmap)


def shift_to_next_pieces(bitmap: int) -> int:
    """Return the bitmap of the pieces that directly follow a piece of `bitmap`."""
    return bitmap << 1


def find_first_piece(bitmap: int) -> int:
    """Return the lowest index in a bitmap that is not empty."""
    return keep_first_piece(bitmap).bit_length() - 1


def find_span(bitmap: int) -> range:
    """Return the shortest range that contains all pieces of a bitmap that is not empty."""
    return range(find_first_piece(bitmap), bitmap.bit_length())


def runs_to_bitmap(runs: Iterable[PieceRun], piece_count: int) -> int:
    """Convert ascending runs to a bitmap, clipping overlaps and pieces beyond `piece_count`.

    The result is parsed from a single string of digits to keep the cost linear in `piece_count`.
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
    """Convert piece indexes to a bitmap, ignoring any that are out of range."""
    digits = bytearray(b"0" * piece_count)
    for index in pieces:
        if 0 <= index < piece_count:
            digits[-1 - index] = ord("1")
    return int(digits or b"0", 2)


def bitmap_to_runs(bits: int) -> list[PieceRun]:
    """Run-length encode a bitmap, in ascending order."""
    digits = f"{bits:b}"[::-1]
    return [
        PieceRun(match.start(), match.end() - match.start())
        for match in _RUN_OF_ONES.finditer(digits)
    ]


def split_runs_for_message(runs: list[PieceRun]) -> tuple[tuple[PieceRun, ...], list[PieceRun]]:
    """Return the runs that fit in one message, and the remainder."""
    return tuple(runs[:MAX_PIECE_RUNS]), runs[MAX_PIECE_RUNS:]


def stripes_to_bitmap(stripes: int, piece_count: int) -> int:
    """Expand a stripe mask to the bitmap of all pieces in those stripes."""
    rows = -(-piece_count // STRIPE_COUNT)
    return int.from_bytes(bytes([stripes]) * rows, "little") & full_bitmap(piece_count)
