"""Read the mount table of this process; see proc_pid_mountinfo(5)."""

import os
import re
from pathlib import Path
from typing import NamedTuple

from gossipcache.system.os_errors import failed_call

MOUNT_TABLE = Path("/proc/self/mountinfo")


class Mount(NamedTuple):
    """One row of the mount table."""

    device: int
    """The `st_dev` of its files."""
    root: str
    """The directory of the file system that is mounted. It is `/`, except for a bind mount."""
    mount_point: str
    file_system_type: str
    """Such as `ext4` or `fuse.sshfs`."""


def read_mounts() -> list[Mount]:
    """Return the mounts, earliest first, or none if `/proc` is missing."""
    try:
        table = os.fsdecode(MOUNT_TABLE.read_bytes())
    except failed_call():
        return []
    return [_parse_mount(line) for line in table.split("\n")[:-1]]


def find_mount(path: Path) -> Mount | None:
    """Return the mount that holds `path`. That must be resolved, but need not exist."""
    # A later mount hides an earlier one.
    mounts = {mount.mount_point: mount for mount in read_mounts()}
    for directory in map(str, (path, *path.parents)):
        if directory in mounts:
            return mounts[directory]
    return None


def _parse_mount(line: str) -> Mount:
    # A varying number of optional fields precedes the dash.
    before, _, after = line.partition(" - ")
    device, root, mount_point = before.split(" ")[2:5]
    major, minor = map(int, device.split(":"))
    file_system_type = after.partition(" ")[0]
    return Mount(
        os.makedev(major, minor), _unescape(root), _unescape(mount_point), file_system_type
    )


def _unescape(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)
