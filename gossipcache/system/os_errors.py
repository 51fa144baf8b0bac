"""Tell a failed system call of ours from an `OSError` that the caller's own code has raised.

The caller's code runs inside a call as a callback, or at any point as a signal handler, which often
raises `TimeoutError`. Its exceptions must reach the caller as they are. So the library never
catches `OSError` itself:

    try: ...
    except failed_call() as error: ...

    with suppress_failed_call(): ...
"""

import io
import sys
from collections.abc import Callable
from typing import TypeGuard

_NOTE = "raised by the `progress` callback"


class _NoError(OSError):
    """Is never raised, so an `except` clause with it matches nothing."""


def is_failed_call(error: BaseException | None) -> TypeGuard[OSError]:
    """Return whether `error` is an `OSError` of ours. One without an errno is not."""
    if not isinstance(error, OSError) or _NOTE in getattr(error, "__notes__", ()):
        return False
    # These two report failed calls, but give no errno.
    is_from_library = type(error).__module__ == "shutil" or type(error) is io.UnsupportedOperation
    return error.errno is not None or is_from_library


def failed_call() -> type[OSError]:
    """Return the class for an `except` clause that matches only if `is_failed_call` holds.

    Python evaluates the clause when an exception reaches it, and is handling that one by then.
    """
    return OSError if is_failed_call(sys.exception()) else _NoError


class suppress_failed_call:  # noqa: N801 (it is named like `contextlib.suppress`)
    """Suppress a failed call, and any of the exceptions `others`."""

    def __init__(self, *others: type[Exception]) -> None:
        self._others = others

    def __enter__(self) -> None:
        pass

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        return error is not None and (isinstance(error, self._others) or is_failed_call(error))


def mark_errors[T](callback: Callable[[T], None] | None) -> Callable[[T], None] | None:
    """Wrap the caller's `callback`, so that not even its errors with an errno pass for ours."""
    if callback is None:
        return None

    def call(argument: T) -> None:
        try:
            callback(argument)
        except OSError as error:
            error.add_note(_NOTE)
            raise

    return call
