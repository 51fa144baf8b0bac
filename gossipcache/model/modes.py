"""Record who may not read a file, so that no copy of it is open to them.

A *mask* has the permission bits that a copy must lack, like a umask. It covers only the classes,
group and others, that cannot read the source. The rest follows the receiver's umask.

The formats store a mask in two fields: `private` for `PRIVATE_MASK`, and `denied_bits` otherwise.
"""

from collections.abc import Mapping
from functools import reduce
from itertools import accumulate
from operator import or_
from typing import Annotated, Protocol, TypedDict

from msgspec import Meta

PRIVATE_MASK = 0o077
Mask = Annotated[int, Meta(ge=0, le=PRIVATE_MASK)]

_CLASSES = (0o070, 0o007)
_READ_BITS, _SEARCH_BITS = 0o044, 0o011


class HasMask(Protocol):
    @property
    def private(self) -> bool: ...

    @property
    def denied_bits(self) -> int: ...


class MaskFields(TypedDict):
    private: bool
    denied_bits: int


def derive_mask(mode: int, *, is_directory: bool = False) -> int:
    """Return the mask of a file or directory that has `mode`."""
    missing = ~mode & PRIVATE_MASK
    needed = _READ_BITS | _SEARCH_BITS if is_directory else _READ_BITS
    return missing & _select_classes(missing & needed)


def derive_inner_mask(directory_mask: int) -> int:
    """Return the mask that protects an entry as well as its directory does, once it is outside."""
    return _select_classes(directory_mask & _SEARCH_BITS)


def derive_inherited_mask(path: bytes, directory_masks: Mapping[bytes, int]) -> int:
    """Return the mask that excludes whoever may not search the directories above `path`.

    For `directory_masks`, see `Listing`.
    """
    if not directory_masks:
        return 0
    parents = accumulate((name + b"/" for name in path.split(b"/")[:-1]), initial=b"")
    return derive_inner_mask(reduce(or_, (directory_masks.get(key, 0) for key in parents)))


def _select_classes(bits: int) -> int:
    """Return all the bits of each class that has one of `bits`."""
    if not bits:  # As for most files of an import.
        return 0
    return sum(members for members in _CLASSES if members & bits)


def get_mask(file: HasMask) -> int:
    return PRIVATE_MASK if file.private else file.denied_bits


def split_mask(mask: int) -> MaskFields:
    """Return the fields that store `mask`."""
    is_private = mask == PRIVATE_MASK
    return {"private": is_private, "denied_bits": 0 if is_private else mask}
