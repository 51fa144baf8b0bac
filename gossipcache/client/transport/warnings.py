"""Deliver the warnings of a node to whoever has made the request."""

from collections.abc import Callable
from contextvars import ContextVar
lazy import logging


def _log_warning(message: str) -> None:
    logging.getLogger("gossipcache").warning("%s", message)


warning_handler: ContextVar[Callable[[str], None]] = ContextVar("warnings", default=_log_warning)
"""Receives the warning in the header of a response, such as that of a stale read."""
