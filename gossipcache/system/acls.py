"""Read POSIX ACLs, which Linux keeps in extended attributes; see acl(5)."""

import errno
import os
import struct

from gossipcache.model.modes import UNKNOWN_ACL, Acl
from gossipcache.system.os_errors import failed_call

ACCESS_ACL = "system.posix_acl_access"
DEFAULT_ACL = "system.posix_acl_default"

_HEADER_BYTES = 4
_NO_ACL_ERRNOS = frozenset(
    (errno.ENODATA, errno.EOPNOTSUPP, errno.ENOSYS, errno.ENOENT, errno.ENOTDIR)
)


def read_acl(file: str | int, attribute: str = ACCESS_ACL, *, follow_symlinks: bool = True) -> Acl:
    """Return the ACL of a path or a descriptor. It is empty if there is none, or no such file.

    It is `UNKNOWN_ACL` after any other error. `rclone mount` gives EIO for files that it can read.
    """
    try:
        data = os.getxattr(file, attribute, follow_symlinks=follow_symlinks)
    except failed_call() as error:
        return () if error.errno in _NO_ACL_ERRNOS else UNKNOWN_ACL
    return tuple(struct.iter_unpack("<HHI", data[_HEADER_BYTES:]))
