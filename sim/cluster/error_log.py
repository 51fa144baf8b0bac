"""Report unexpected errors logged by simulated nodes as violations."""

import logging
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio

from gossipcache.errors import GossipcacheError, NoSpace
from gossipcache.system.concurrency import leaf_exceptions
from sim.kernel.process import CURRENT_PROCESS

LOGGER_NAME = "gossipcache"
EXPECTED_ERRORS: tuple[tuple[str, str], ...] = (
    (r"OSError: \[Errno (5|30|28)\]", "failing, read-only or full disk"),
    (r"OSError: \[Errno 116\]|PermissionError: \[Errno 13\]", "outage of a network volume"),
    (r"NoSpace", "full disk"),
    (r"DiskCrashed", "process killed during a disk operation"),
)
"""Pairs of (pattern, cause) for the errors that injected faults are expected to produce."""


class ErrorLogHandler(logging.Handler):
    """A log handler that reports node errors not listed in `EXPECTED_ERRORS`."""

    def __init__(self, report: Callable[[str], None]) -> None:
        super().__init__(logging.ERROR)
        self._report = report

    def emit(self, record: logging.LogRecord) -> None:
        process = CURRENT_PROCESS.get()
        if process is None:
            return
        error = record.exc_info[1] if record.exc_info else None
        message = record.getMessage()
        if error is not None:
            message += f": {type(error).__name__}: {error_message(error)}"
        if not any(re.search(pattern, message) for pattern, _ in EXPECTED_ERRORS):
            self._report(f"{process.name} logged an error: {message}")


@contextmanager
def report_logged_errors(report: Callable[[str], None]) -> Iterator[None]:
    """Pass unexpected node errors to `report`, regardless of the configured log level."""
    logger, handler = logging.getLogger(LOGGER_NAME), ErrorLogHandler(report)
    level, propagate = logger.level, logger.propagate
    if logger.getEffectiveLevel() > logging.ERROR:
        logger.setLevel(logging.ERROR)
        logger.propagate = False  # Check the records without printing them.
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
        logger.propagate = propagate


def is_disk_failure(error: BaseException) -> bool:
    """Return whether `error` consists only of exceptions that a failing disk can cause."""
    return all(
        isinstance(leaf, OSError | NoSpace | trio.Cancelled) or isinstance(leaf.__cause__, OSError)
        for leaf in leaf_exceptions(error)
    )


def format_error(error: BaseException) -> str:
    """Format an exception on one line, flattening exception groups."""
    return "; ".join(
        f"{type(leaf).__name__}: {error_message(leaf)}" for leaf in leaf_exceptions(error)
    )


def error_message(error: BaseException) -> str:
    """Return an exception's message, without the hint line of a `GossipcacheError`."""
    return error.message if isinstance(error, GossipcacheError) else str(error)
