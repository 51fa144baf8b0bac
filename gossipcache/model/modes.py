"""Record who may not read a file, so that no copy of it is open to them.

A *mask* has the permission bits that a copy must lack, like a umask. It covers only the classes,
group and others, that cannot read the source. The rest follows the receiver's umask.

An ACL is not copied, so a class counts only if the ACL lets every one of its members read.

The formats store a mask in two fields: `private` for `PRIVATE_MASK`, and `denied_bits` otherwise.
"""

from collections.abc import Iterable, Mapping
from functools import reduce
from itertools import accumulate
from operator import and_, or_
from typing import Annotated, Protocol, TypedDict

from msgspec import Meta

PRIVATE_MASK = 0o077
Mask = Annotated[int, Meta(ge=0, le=PRIVATE_MASK)]

Acl = tuple[tuple[int, int, int], ...]
"""The tag, the permissions and the user or group id of each entry of a POSIX ACL."""
ACL_OWNER, ACL_NAMED_USER, ACL_GROUP, ACL_NAMED_GROUP, ACL_MASK, ACL_OTHERS = 1, 2, 4, 8, 16, 32
UNKNOWN_ACL: Acl = ((ACL_NAMED_USER, 0, -1),)
"""Stands for an ACL that cannot be read. It may deny everything to anyone."""

_CLASSES = (0o070, 0o007)
_READ_BITS, _WRITE_BITS, _SEARCH_BITS = 0o044, 0o022, 0o011


class HasMask(Protocol):
    @property
    def private(self) -> bool: ...

    @property
    def denied_bits(self) -> int: ...


class MaskFields(TypedDict):
    private: bool
    denied_bits: int


def derive_mask(mode: int, acl: Acl, *, is_directory: bool = False) -> int:
    """Return the mask of a file or directory that has `mode` and `acl`."""
    missing = ~flatten_acl(mode, acl) & PRIVATE_MASK
    needed = _READ_BITS | _SEARCH_BITS if is_directory else _READ_BITS
    return missing & _select_classes(missing & needed)


def flatten_acl(mode: int, acl: Acl) -> int:
    """Return the widest mode that gives nobody more than `mode` and `acl` do together.

    With an ACL, the group bits are only a limit on its entries. Whoever an entry names may be in
    either class once the ACL is gone, so each entry limits both.
    """
    if not acl:
        return mode
    limit, group, others = mode >> 3 & 7, 7, 7
    for tag, permissions, _id in acl:
        if tag in (ACL_GROUP, ACL_NAMED_USER, ACL_NAMED_GROUP):
            group &= permissions
        if tag in (ACL_NAMED_USER, ACL_NAMED_GROUP):
            others &= permissions & limit
    return mode & (~PRIVATE_MASK | group << 3 | others)


def extend_mask(mask: int, acl: Acl) -> int:
    """Return the mask for a copy that has `acl`, or will inherit it.

    Those whom it names get the copy's group bits, although they count as others for the source.
    """
    has_names = any(tag in (ACL_NAMED_USER, ACL_NAMED_GROUP) for tag, _, _ in acl)
    return mask | (mask & 0o007) << 3 if has_names else mask


def has_same_grants(first: Acl, second: Acl) -> bool:
    """Return whether two ACLs are equal apart from the entries that a mode sets."""
    return _list_grants(first) == _list_grants(second)


def _list_grants(acl: Acl) -> list[tuple[int, int, int]]:
    if not any(tag == ACL_MASK for tag, _, _ in acl):  # The mode sets the group's entry too.
        return []
    return [entry for entry in acl if entry[0] not in (ACL_OWNER, ACL_MASK, ACL_OTHERS)]


def derive_entry_mask(directory_mask: int) -> int:
    """Return the mask that a file takes from its directories when it is put in a folder.

    A class that may search them but not list them loses only its write bit. No file's own mask has
    that bit alone, so `derive_folder_mask` can tell that the names are to be hidden.
    """
    return derive_inner_mask(directory_mask) | directory_mask & _WRITE_BITS


def derive_folder_mask(file_masks: Iterable[int]) -> int:
    """Return the mask of a directory for a folder, which has no mode of its own.

    It is closed to the classes that can read none of the files in it, if there are any.
    """
    masks = []
    for file_mask in file_masks:
        unlisted = _select_classes(file_mask & _WRITE_BITS) & ~_SEARCH_BITS
        masks.append(_select_classes(file_mask & _READ_BITS) | unlisted)
    return reduce(and_, masks) if masks else 0


def derive_inner_mask(directory_mask: int) -> int:
    """Return the mask that protects an entry as well as its directory does, once it is outside."""
    return _select_classes(directory_mask & _SEARCH_BITS)


def derive_inherited_mask(path: bytes, directory_masks: Mapping[bytes, int]) -> int:
    """Return the mask that excludes whoever may not search the directories above `path`."""
    return derive_inner_mask(join_parent_masks(path, directory_masks))


def join_parent_masks(path: bytes, directory_masks: Mapping[bytes, int]) -> int:
    """Return all that the directories above `path` deny. For `directory_masks`, see `Listing`."""
    if not directory_masks:
        return 0
    parents = accumulate((name + b"/" for name in path.split(b"/")[:-1]), initial=b"")
    return reduce(or_, (directory_masks.get(key, 0) for key in parents))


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
