"""The built-in errors that the callers of fsspec expect."""

import errno
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from gossipcache.client.fsspec.paths import TAG_HINT
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import (
    Conflict,
    EntryNotFound,
    GossipcacheError,
    IsDirectory,
    NoSpace,
    NotPermitted,
    PartialFailure,
    use_basic_hints,
)
from gossipcache.requests import ResolveRequest, TaskQuery


@contextmanager
def translate_write_errors(connect: Callable[[], ControlClient], task: TaskQuery) -> Iterator[None]:
    """Like `translate_errors`, but also for the refusal to replace a directory by a file."""
    with translate_errors(task.cid):
        try:
            yield
        except Conflict as error:
            with suppress(GossipcacheError):
                if connect().send(ResolveRequest(task)).kind == "tree":
                    raise IsADirectoryError(errno.EISDIR, str(error), task.cid) from error
            raise


@contextmanager
def translate_errors(path: str) -> Iterator[None]:
    """Translate our errors to the `OSError` subclasses that libraries expect.

    Timeouts and connection errors are left alone, because many libraries take any `OSError` for a
    missing path.
    """
    try:
        with use_basic_hints():
            yield
    except GossipcacheError as error:
        translated = translate_error(error, path)
        if translated is error:
            raise
        try:
            raise translated from error
        finally:
            del translated  # A reference cycle would keep the caller's dropped files unpublished.


def translate_error(error: GossipcacheError, path: str) -> Exception:
    """Return what `translate_errors` raises for `error`."""
    if isinstance(error, PartialFailure) and error.failures:
        return translate_error(next(iter(error.failures.values())), path)
    if isinstance(error, EntryNotFound):
        error.hint = f"run 'gossipcache ls' to list the names; {TAG_HINT}"
        return FileNotFoundError(errno.ENOENT, str(error), path)
    if isinstance(error, IsDirectory):
        return IsADirectoryError(errno.EISDIR, str(error), path)
    if isinstance(error, NotPermitted):
        return PermissionError(errno.EACCES, str(error), path)
    if isinstance(error, NoSpace):
        return OSError(errno.ENOSPC, str(error), path)
    return error


def make_member_error(action: str, path: str) -> PermissionError:
    message = f"cannot {action} part of a directory that was imported as a whole"
    return PermissionError(errno.EPERM, message, path)
