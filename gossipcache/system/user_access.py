"""Tell whether another user may connect to a Unix socket, as access(2) does for the caller."""

import errno
import os
import pwd
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePath

from gossipcache.system.os_errors import failed_call


def may_user_connect(uid: int, path: PurePath) -> bool:
    """Return whether the modes of the socket at `path` and of its directories admit `uid`.

    Returns False if that cannot be determined. This blocks.
    """
    try:
        real = Path(path).resolve(strict=True)
        steps = [(real, os.W_OK), *((directory, os.X_OK) for directory in real.parents)]
        return any(
            all(_read_permissions(step, uid, groups) & needed for step, needed in steps)
            for groups in _iter_group_sets(uid)
        )
    except failed_call():
        return False


def _read_permissions(path: Path, uid: int, groups: list[int]) -> int:
    """Return the three bits of the mode that apply to a user; see path_resolution(7)."""
    status = path.stat()
    owner_bits, group_bits, other_bits = (status.st_mode >> shift & 0o7 for shift in (6, 3, 0))
    if status.st_uid == uid:
        return owner_bits
    if status.st_gid not in groups:
        return other_bits
    # With an ACL, the group's bits are only an upper bound; see acl(5).
    return group_bits & other_bits if _has_acl(path) else group_bits


def _has_acl(path: Path) -> bool:
    try:
        return "system.posix_acl_access" in os.listxattr(path)
    except failed_call() as error:
        if error.errno != errno.ENOTSUP:
            raise
        return False


def _iter_group_sets(uid: int) -> Iterator[list[int]]:
    """Yield the groups that a login gives to `uid`, and then those of each of its processes.

    A service or a container can be started with groups that the user database does not list.
    """
    with suppress(KeyError):
        user = pwd.getpwuid(uid)
        yield os.getgrouplist(user.pw_name, user.pw_gid)
    for name in filter(str.isdigit, os.listdir("/proc")):
        groups = _read_process_groups(Path("/proc", name), uid)
        if groups:
            yield groups


def _read_process_groups(process: Path, uid: int) -> list[int]:
    """Return the groups of a process, or none unless it runs as `uid`; see proc_pid_status(5)."""
    try:
        if process.stat().st_uid != uid:
            return []
        lines = (process / "status").read_bytes().split(b"\n")
    except FileNotFoundError, ProcessLookupError, PermissionError:  # It has exited, or is hidden.
        return []
    fields = {name: value.split() for name, _, value in (line.partition(b":") for line in lines)}
    # A set-user-ID or set-group-ID program has rights that its user lacks.
    if set(map(int, fields[b"Uid"])) != {uid}:
        return []
    return list(map(int, (fields[b"Gid"][0], *fields[b"Groups"])))
