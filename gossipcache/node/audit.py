"""The log of what users did: a line for each import, deletion and push, and for each decision about
the cluster."""

from __future__ import annotations

import logging
from contextvars import ContextVar

from gossipcache.node.context import NodeContext
from gossipcache.protocol.manifest import Manifest

_log = logging.getLogger("gossipcache.audit")

current_user: ContextVar[str] = ContextVar("caller", default="node")
"""Who asks: the id of a user of this machine, `http` for a holder of the token, `gateway` for a
foreign tool, or `node` for the node itself."""


def log_event(services: NodeContext, event: str, **fields: object) -> None:
    """Logs what the caller did."""
    actor = {"node": services.config.name, "user": current_user.get()}
    _log.info(event, extra={"fields": {**actor, **fields}})


def log_task_event(services: NodeContext, event: str, task: Manifest, **fields: object) -> None:
    """Logs what the caller did with a task."""
    task_fields = {"cid": task.cid, "tag": task.tag, "size": task.size, "digest": task.digest}
    log_event(services, event, **task_fields, **fields)
