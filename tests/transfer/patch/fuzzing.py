"""Generate damaged and hostile chains of patches."""

import random
from collections.abc import Sequence
from itertools import pairwise

from gossipcache.errors import IntegrityError
from gossipcache.protocol.manifest import MAX_PATCHES
from gossipcache.transfer.patch.layout import MAX_UNITS_PER_LEAF, UnitKind
from tests.fakes.manifests import random_content
from tests.transfer.patch.helpers import (
    apply_patches,
    assemble_patch,
    compress,
    describe_content,
    encode_patch,
    forge_patch,
    pack_unit,
)

LEAF = 512
BASE = random_content(5 * LEAF + 9)
EXTREME_OFFSETS = (-(2**63), -(2**32), -LEAF, -1, len(BASE), 2**31, 2**32, 2**63 - 1)


def edit_with_every_kind(data: bytes) -> bytes:
    edited = bytearray(data)
    edited[LEAF + 5] ^= 1
    edited[2 * LEAF : 3 * LEAF : 4] = bytes((b + 1) % 256 for b in data[2 * LEAF : 3 * LEAF : 4])
    edited[3 * LEAF : 4 * LEAF] = data[LEAF + 3 : LEAF + 259] + data[4 * LEAF : 4 * LEAF + 256]
    edited[5 * LEAF :] = data[5 * LEAF :][::-1]
    return bytes(edited)


MIDDLE = edit_with_every_kind(BASE)
TARGET = edit_with_every_kind(b"shift" + MIDDLE)
TARGET_INFO = describe_content(TARGET, LEAF).info
VALID_CHAIN = [encode_patch(*pair, LEAF) for pair in pairwise((BASE, MIDDLE, TARGET))]


def check_chain(patches: Sequence[bytes]) -> bool:
    """Return whether a chain is decoded. It may fail only with `IntegrityError`."""
    try:
        result = apply_patches(BASE, patches, TARGET_INFO)
    except IntegrityError:
        return False
    assert len(result) == len(TARGET)
    return True


def make_damaged_chain(rng: random.Random) -> list[bytes]:
    patches = list(map(bytearray, VALID_CHAIN))
    for _ in range(rng.randint(1, 3)):
        patch = rng.choice(patches)
        at, count = rng.randint(0, len(patch)), rng.choice((1, 1, 1, 4, 8, len(patch)))
        filler = rng.choice((rng.randbytes(count), bytes(count), b"\xff" * count, b""))
        patch[at : at + count] = filler
    return list(map(bytes, patches))


def make_hostile_chain(rng: random.Random) -> list[bytes]:
    """Return patches with a valid header and seek table, and with units that are mostly valid."""
    count = rng.choice((0, 0, 1, 2, MAX_PATCHES - 1))
    sizes = [rng.choice((0, 1, LEAF, rng.randrange(12 * LEAF))) for _ in range(count)]
    patches = [assemble_patch(size, _make_records(rng, size)) for size in sizes]
    return [*patches, forge_patch(TARGET, _make_records(rng, len(TARGET)), LEAF)]


def _make_records(rng: random.Random, size: int) -> list[bytes]:
    records = []
    for start in range(0, size, LEAF):
        length = min(LEAF, size - start)
        count = MAX_UNITS_PER_LEAF if rng.random() < 0.02 else rng.randrange(3)
        cuts = sorted({0, length, *(rng.randrange(length) for _ in range(count))})
        records.append(b"".join(_make_unit(rng, end - at) for at, end in pairwise(cuts)))
    return records


def _make_unit(rng: random.Random, length: int) -> bytes:
    def distort(number: int) -> int:
        wrong = (0, abs(number - 1), number + 1, 255)
        return rng.choice(wrong) if rng.random() < 0.01 else number

    offset = rng.choice(EXTREME_OFFSETS) if rng.random() < 0.2 else rng.randrange(len(BASE))
    match kind := rng.choice(list(UnitKind)):
        case UnitKind.SPARSE if length >= 8:
            count = rng.randint(1, length // 8)
            gaps = bytes(distort(rng.randrange(8)) for _ in range(count))
            planes = gaps + bytes(2 * count - 1) + bytes([distort(0)]) + rng.randbytes(count)
            body = distort(count).to_bytes(4, "little") + compress(planes)
        case UnitKind.PLANES | UnitKind.MATCHES:
            body = compress(bytes(rng.choices(b"abc", k=distort(length))))
        case UnitKind.RAW:
            body = rng.randbytes(distort(length))
        case _:
            kind, body = UnitKind.SAME, b""
    return pack_unit(distort(kind), distort(length), offset, body[: distort(len(body))])
