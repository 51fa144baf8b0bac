"""The audit log: one event for each import, deletion, push and change of cluster policy."""

import logging
from contextvars import ContextVar
from typing import NamedTuple

from gossipcache.protocol.manifest import Manifest

_log = logging.getLogger("gossipcache.audit")


class Caller(NamedTuple):
    """Who made a request."""

    user: str
    """A local uid, "gateway", or "node" itself."""
    label: str = ""
    """The label of the gateway token."""
    client: str = ""
    """The IP address of an HTTP client."""


_NODE_CALLER = Caller("node")
current_caller: ContextVar[Caller] = ContextVar("caller", default=_NODE_CALLER)


class AuditLog:
    """Writes one node's audit events. Several nodes may share a process, and so a logger."""

    def __init__(self, node_name: str) -> None:
        self._node_name = node_name

    def log_event(self, event: str, **fields: object) -> None:
        """Write an audit event attributed to `current_caller`."""
        caller = {key: value for key, value in current_caller.get()._asdict().items() if value}
        _log.info(event, extra={"fields": {"node": self._node_name, **caller, **fields}})

    def log_task_event(self, event: str, task: Manifest, **fields: object) -> None:
        """Write an audit event that includes the name, size and digest of `task`."""
        self.log_event(
            event, name=task.cid, tag=task.tag, size=task.content_size, digest=task.digest, **fields
        )
