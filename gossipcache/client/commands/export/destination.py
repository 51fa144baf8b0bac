"""Find out what the output path of an export is, and whether we can write to it."""

import os
import stat
from contextlib import suppress

from gossipcache.errors import Conflict, NotPermitted, UsageError
from gossipcache.system.disk import has_access
from gossipcache.system.os_errors import failed_call
from gossipcache.system.paths import find_real_path, is_dir, is_present, seems_file, seems_symlink

_MAX_SYMLINK_DEPTH = 40


def is_stdout(target: str) -> bool:
    """Return whether writing to `target` writes to this process's stdout."""
    try:
        return target == "-" or os.path.samestat(os.stat(target), os.fstat(1))
    except failed_call():
        return False


def is_regular_destination(path: str) -> bool:
    """Return whether `path` is missing, a file or a directory, rather than a stream."""
    may_be_descriptor = path.startswith(("/dev/", "/proc/")) or seems_symlink(path)
    if may_be_descriptor and resolve_fd_path(path) is not None:
        return False
    try:
        mode = os.stat(path).st_mode
    except failed_call():
        return True
    return stat.S_ISREG(mode) or stat.S_ISDIR(mode)


def is_stream(target: str) -> bool:
    """Return whether `target` is a pipe, a device, a descriptor or `-` for stdout."""
    return target == "-" or not is_regular_destination(target)


def is_mounted_file(path: str) -> bool:
    """Return whether `path` is a file in a read-only directory, as if mounted into a container."""
    if os.access(os.path.dirname(path), os.W_OK, effective_ids=True):
        return False
    return seems_file(path) and not seems_symlink(path)


def resolve_fd_path(path: str) -> int | None:
    """Return the descriptor that a path such as /dev/stdout or /dev/fd/3 refers to, or None."""
    fd_directory = f"/proc/{os.getpid()}/fd"
    for _ in range(_MAX_SYMLINK_DEPTH):
        directory, name = os.path.split(path)
        directory = find_real_path(directory)
        if directory == fd_directory and name.isdigit():
            return int(name)
        path = os.path.join(directory, name)
        if not seems_symlink(path):
            return None
        path = os.path.join(directory, os.readlink(path))
    return None


def has_files(path: str) -> bool:
    """Return whether `path` exists, and is not an empty directory."""
    if not is_dir(path):
        return is_present(path, follow_symlinks=False)
    with suppress(PermissionError), os.scandir(path) as entries:
        return any(True for _ in entries)
    return True  # What we may not list is not empty.


def check_destination(path: str, *, overwrite: bool) -> None:
    """Check that `path` is a usable destination, so that errors surface before the download."""
    directory = path if is_dir(path) else os.path.dirname(path)
    if not is_dir(directory):
        if is_present(directory, follow_symlinks=False):
            raise UsageError(
                f"cannot write to {directory}: not a directory", "choose a different output path"
            )
        raise UsageError(
            f"cannot write to {directory}: the directory does not exist", "create it first"
        )
    if directory != path and is_present(path, follow_symlinks=False) and not overwrite:
        raise Conflict(
            f"{path} already exists",
            "add `overwrite=True` to replace it, or choose a different path",
        )
    if not has_access(directory, os.W_OK | os.X_OK):
        raise NotPermitted(
            f"cannot write to {directory}: permission denied",
            "check the directory's owner and mode, or choose a different output path",
        )
