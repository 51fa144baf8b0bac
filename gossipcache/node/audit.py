"""The audit log: one event for each import, deletion, push and change of cluster policy."""

from __future__ import annotations

import logging
from contextvars import ContextVar

from gossipcache.node.context import NodeContext
from gossipcache.protocol.manifest import Manifest

_log = logging.getLogger("gossipcache.audit")

current_user: ContextVar[str] = ContextVar("caller", default="node")
"""Who made the current request: a local uid, "http" (TCP API), "gateway", or "node" itself."""


def log_event(services: NodeContext, event: str, **fields: object) -> None:
    """Write an audit event attributed to `current_user`."""
    actor = {"node": services.config.name, "user": current_user.get()}
    _log.info(event, extra={"fields": {**actor, **fields}})


def log_task_event(services: NodeContext, event: str, task: Manifest, **fields: object) -> None:
    """Write an audit event that includes the name, size and digest of `task`."""
    task_fields = {"cid": task.cid, "tag": task.tag, "size": task.size, "digest": task.digest}
    log_event(services, event, **task_fields, **fields)
