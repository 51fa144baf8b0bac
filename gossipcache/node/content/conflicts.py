"""Keep the writes that lost their name, under the tag `conflict-HASH`.

A provisional write loses its name if the record has changed by the time it is replayed. Every
holder derives the same tag from the manifest, so they all create the same copy.
"""

from __future__ import annotations

import logging

import trio
from msgspec.structs import replace

from gossipcache.model.ids import INTERNAL_PREFIX, derive_task_id
from gossipcache.node.content.publish import Publication, publish
from gossipcache.node.context import NodeContext, ProgressTracker, format_task_name
from gossipcache.transfer.store.rows import Reference

CONFLICT_TAG_PREFIX = "conflict-"
TAG_HASH_BYTES = 6
RETRY_INTERVAL_S = 5.0

_log = logging.getLogger(__name__)


async def conflict_loop(services: NodeContext) -> None:
    """Call `keep_conflicts` whenever there are any, until cancelled."""
    reconciler = services.reconciler
    while True:
        await keep_conflicts(services)
        retry_at = trio.current_time() + RETRY_INTERVAL_S if reconciler.conflicts else None
        await reconciler.conflict_found.wait_until(retry_at)


async def keep_conflicts(services: NodeContext) -> None:
    """Copy the references whose replay was refused, and then release them."""
    reconciler = services.reconciler
    for key in list(reconciler.conflicts):
        reference = services.store.index.find_reference(*key)
        if reference is None or not reference.is_provisional:
            del reconciler.conflicts[key]
        elif await _keep_conflict(services, reference):
            await reconciler.supersede(reference)
            del reconciler.conflicts[key]


async def _keep_conflict(services: NodeContext, reference: Reference) -> bool:
    """Publish a reference under its conflict tag, and return whether it may be released."""
    old = reference.signed.manifest
    if old.retention == "cache" or old.cid.startswith(INTERNAL_PREFIX):
        return True  # Its last copy may be evicted anyway, or no user could find it.
    tag = CONFLICT_TAG_PREFIX + reference.manifest_hash[:TAG_HASH_BYTES].hex()
    item = Publication(
        manifest=replace(old, tag=tag, task_id=derive_task_id(old.cid, tag), retention="keep"),
        content=reference.signed,
        condition="",
        pin=reference.is_pinned,
        user=services.store.index.get_owner(reference.task_id),
        action="conflict copy",
    )
    await publish(services, [item], ProgressTracker())
    name = format_task_name(old.cid, old.tag)
    if item.error is not None:
        _log.warning("cannot keep a conflicting write of %s: %s", name, item.error.message)
        return False
    _log.warning("%s has changed elsewhere; this node's version is kept under tag %s", name, tag)
    services.metrics.count("write_conflicts")
    services.recent_conflicts.append((trio.current_time(), format_task_name(old.cid, tag)))
    return True
