"""Ask what is at a path, without taking an error for an answer.

The functions of `os.path` take every `OSError` for a missing file, and so do those of `pathlib`.
These raise it, unless it says that the path leads nowhere.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path, PurePath

from gossipcache.errors import ABSENT_ERRNOS
from gossipcache.system.os_errors import failed_call, suppress_failed_call


@contextmanager
def suppress_absent() -> Iterator[None]:
    """Suppress only the errors which say that a path leads nowhere."""
    try:
        yield
    except failed_call() as error:
        if error.errno not in ABSENT_ERRNOS:
            raise


def find_status(
    path: PurePath | str | bytes, *, follow_symlinks: bool = True
) -> os.stat_result | None:
    with suppress_absent():
        return os.stat(path, follow_symlinks=follow_symlinks)
    return None


def is_present(path: PurePath | str | bytes, *, follow_symlinks: bool = True) -> bool:
    return find_status(path, follow_symlinks=follow_symlinks) is not None


def is_dir(path: PurePath | str | bytes) -> bool:
    status = find_status(path)
    return status is not None and stat.S_ISDIR(status.st_mode)


def resolve_symlinks(path: PurePath) -> Path:
    """Return the real path of a file, which need not exist."""
    return Path(os.path.realpath(path, strict=True) if is_present(path) else find_real_path(path))


def probe_type(path: PurePath | str, *, follow_symlinks: bool = True) -> int | None:
    """Return the `S_IFMT` of a file, or None if it cannot be found out, for a mere shortcut.

    `os.path.isfile` and its like would also swallow the `OSError` of a signal handler.
    """
    with suppress_failed_call(ValueError):
        return stat.S_IFMT(os.stat(path, follow_symlinks=follow_symlinks).st_mode)
    return None


def seems_file(path: PurePath | str) -> bool:
    return probe_type(path) == stat.S_IFREG


def seems_symlink(path: PurePath | str) -> bool:
    return probe_type(path, follow_symlinks=False) == stat.S_IFLNK


def find_real_path(path: PurePath | str) -> str:
    """Return `os.path.realpath(path)`, which by itself would swallow a signal handler's error."""
    with suppress_failed_call():
        return os.path.realpath(path, strict=os.path.ALLOW_MISSING)
    return os.path.realpath(path)


def read_if_present(path: Path) -> bytes:
    """Return the content of a file, which is empty if the file is missing."""
    try:
        return path.read_bytes()
    except FileNotFoundError, NotADirectoryError:
        return b""
    except failed_call() as error:
        error.filename = str(path)  # A failed read(2) has none.
        raise


def make_os_error(code: int, filename: str | None = None) -> OSError:
    """Return what a system call raises for an errno, such as `FileNotFoundError` for ENOENT."""
    return OSError(code, os.strerror(code), filename)
