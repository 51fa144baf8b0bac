"""Set POSIX ACLs without setfacl, and work out whom they admit."""

import errno
import os
import struct
from pathlib import Path

import pytest

from gossipcache.model.modes import Acl
from gossipcache.system.acls import ACCESS_ACL, read_acl

GUEST_ID = 61401
"""The user, or the group, that the ACLs of the tests name."""
_TAGS = {"u": 1, "u:guest": 2, "g": 4, "g:guest": 8, "m": 16, "o": 32}


def parse_acl(text: str) -> Acl:
    """Parse entries such as "u=6 u:guest=4 g=0 m=4 o=0", which must be in that order."""
    entries = (entry.split("=") for entry in text.split())
    return tuple(
        (_TAGS[tag], int(bits), GUEST_ID if ":" in tag else 2**32 - 1) for tag, bits in entries
    )


def set_acl(path: Path, text: str, attribute: str = ACCESS_ACL) -> None:
    """Give `path` an ACL, or skip the test if its file system has none."""
    entries = b"".join(struct.pack("<HHI", *entry) for entry in parse_acl(text))
    try:
        os.setxattr(path, attribute, struct.pack("<I", 2) + entries)
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
            raise
        pytest.skip("needs POSIX ACLs")


def list_readers(path: Path, root: Path) -> set[str]:
    """Return who of "group", "guest" and "others" can get from `root` to `path`, and read it."""
    readers = _list_admitted(path, 4)
    for parent in path.parents:
        if parent.is_relative_to(root):
            readers &= _list_admitted(parent, 1)
    return readers


def _list_admitted(path: Path, wanted: int) -> set[str]:
    """Follow the access check of acl(5). The guest is no member of the file's group."""
    mode, acl = path.stat().st_mode, {tag: bits for tag, bits, _ in read_acl(str(path))}
    limit, others = mode >> 3 & 7, mode & 7
    named = acl.get(_TAGS["u:guest"], acl.get(_TAGS["g:guest"]))
    granted = {
        "group": acl.get(_TAGS["g"], 7) & limit,
        "guest": others if named is None else named & limit,
        "others": others,
    }
    return {user for user, bits in granted.items() if bits & wanted}
