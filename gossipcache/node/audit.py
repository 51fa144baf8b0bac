"""The log of what users did: a line for each import, deletion and push, and for each decision about
the cluster."""

from __future__ import annotations

import logging
from contextvars import ContextVar

from gossipcache.node.context import Services
from gossipcache.protocol.manifest import Manifest

_log = logging.getLogger("gossipcache.audit")

caller: ContextVar[str] = ContextVar("caller", default="node")
"""Who asks: the id of a user of this machine, `http` for a holder of the token, `gateway` for a
foreign tool, or `node` for the node itself."""


def note(services: Services, event: str, **fields: object) -> None:
    """Logs what the caller did."""
    who = {"node": services.config.name, "user": caller.get()}
    _log.info(event, extra={"fields": {**who, **fields}})


def note_task(services: Services, event: str, task: Manifest, **fields: object) -> None:
    """Logs what the caller did with a task."""
    named = {"cid": task.cid, "tag": task.tag, "size": task.size, "digest": task.digest}
    note(services, event, **named, **fields)
