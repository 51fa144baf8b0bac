"""Create the directories of an output that has no listing, such as that of a folder."""

import os
from pathlib import PurePath

from gossipcache.model.modes import extend_mask
from gossipcache.system.acls import DEFAULT_ACL, read_acl


def make_directory(path: PurePath | str, mask: int) -> None:
    """Create `path` without the permissions in `mask`, and its parents. It may exist already."""
    if mask:
        parent = os.path.dirname(os.path.abspath(path))
        os.makedirs(parent, exist_ok=True)
        mask = extend_mask(mask, read_acl(parent, DEFAULT_ACL))
    os.makedirs(path, 0o777 & ~mask, exist_ok=True)
