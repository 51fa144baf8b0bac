"""The debug log of the decisions that shape a download. docs/reference/logs.md lists them.

The sans-I/O cores return each decision with its reason, and their drivers write it here. Nothing is
written for a piece, so a larger file does not make the log longer.
"""

import logging
from collections.abc import Callable

from gossipcache.model.ids import NodeId

_log = logging.getLogger("gossipcache.decision")


class DecisionLog:
    """A log that shows machines by name, and formats nothing unless its level is debug."""

    def __init__(self, get_name: Callable[[NodeId], str]) -> None:
        self._get_name = get_name

    def log_event(self, event: str, **fields: str | tuple[NodeId, ...]) -> None:
        """Log `event`. A tuple of nodes is written as their names, separated by commas."""
        if not _log.isEnabledFor(logging.DEBUG):
            return
        named = {
            key: value if isinstance(value, str) else ",".join(map(self._get_name, value))
            for key, value in fields.items()
        }
        # The rate limit of the log applies to each call site, which should be the caller's.
        _log.debug(event, extra={"fields": named}, stacklevel=2)
