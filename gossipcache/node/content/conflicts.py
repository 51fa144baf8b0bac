"""Keep the writes that lost their name, under the tag `conflict-HASH`.

A provisional write loses its name if the record has changed by the time it is replayed. Every
holder derives the same tag from the manifest, so they all create the same copy. A holder that may
not write the name has a scheduler create it.
"""

from __future__ import annotations

import logging

import trio
from msgspec.structs import replace

from gossipcache.dht.records.mutations import apply_permitted_renewal
from gossipcache.dht.records.reads import (
    Confirmed,
)
from gossipcache.errors import GossipcacheError, NotPermitted, NotReady
from gossipcache.model.ids import INTERNAL_PREFIX, derive_task_id, format_task_name
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.net.interface import Peer
from gossipcache.node.content.publish import PUBLISH_TIMEOUT_S, Publication, publish
from gossipcache.node.context import NodeContext
from gossipcache.node.progress import ProgressTracker
from gossipcache.protocol.manifest import Manifest, SignedManifest, verify_manifest
from gossipcache.protocol.messages.records import (
    MAX_HISTORY_ENTRIES,
    IfAbsentOrSame,
    TaskName,
)
from gossipcache.protocol.messages.replication import ConflictCopyRequest, ConflictCopyResponse
from gossipcache.transfer.store.rows import Reference

CONFLICT_TAG_PREFIX = "conflict-"
CONFLICT_NOTICE_DURATION_S = 3600.0
"""How long a node reports a conflict copy."""
TAG_HASH_BYTES = 6
MIN_RETRY_INTERVAL_S, MAX_RETRY_INTERVAL_S = 5.0, 300.0

_log = logging.getLogger(__name__)


def list_recent_conflicts(services: NodeContext) -> list[TaskName]:
    """Return the conflict copies that this node has recently created, oldest first."""
    since = trio.current_time() - CONFLICT_NOTICE_DURATION_S
    return [name for at, name in services.recent_conflicts if at > since]


async def conflict_loop(services: NodeContext) -> None:
    """Call `keep_conflicts` whenever there are any, until cancelled."""
    replayer, delay_s = services.replayer, MIN_RETRY_INTERVAL_S
    while True:
        await keep_conflicts(services)
        is_unfinished = any(replayer.conflicts.values())
        retry_at = trio.current_time() + delay_s if is_unfinished else None
        has_more = await replayer.conflict_found.wait_until(retry_at)
        delay_s = MIN_RETRY_INTERVAL_S if has_more else min(2 * delay_s, MAX_RETRY_INTERVAL_S)


async def keep_conflicts(services: NodeContext) -> None:
    """Copy the references whose replay was refused, and then release them."""
    replayer = services.replayer
    for key in [key for key, is_due in replayer.conflicts.items() if is_due]:
        reference = services.store.catalog.find_reference(*key)
        if reference is not None and reference.is_provisional:
            try:
                await _keep_conflict(services, reference)
            except GossipcacheError as error:
                name = format_task_name(
                    reference.signed.manifest.cid, reference.signed.manifest.tag
                )
                _log.warning("cannot publish this node's version of %s: %s", name, error.message)
                replayer.conflicts[key] = not isinstance(error, NotPermitted)
                continue
            await services.reconciler.supersede(reference)
        replayer.conflicts.pop(key, None)


async def _keep_conflict(services: NodeContext, reference: Reference) -> None:
    signed, old = reference.signed, reference.signed.manifest
    if old.retention == "cache" or old.cid.startswith(INTERNAL_PREFIX):
        return  # Its last copy may be evicted anyway, or no user could find it.
    if services.policy.trust.may_write(services.node_id, old.cid, None):
        await _publish_copy(services, signed, pin=reference.is_pinned)
    elif replicas := services.members.get_record_replicas(signed.task_id):
        request = ConflictCopyRequest(manifest=signed.signed, renewal=signed.renewal)
        await services.transport.request(
            services.env.rng.choice(replicas), request, ConflictCopyResponse, PUBLISH_TIMEOUT_S
        )
    else:
        raise NotReady("no scheduler is online")
    name, tag = format_task_name(old.cid, old.tag), _build_copy_manifest(signed).tag
    _log.warning("%s has changed elsewhere; this node's version is kept under tag %s", name, tag)
    services.metrics.write_conflicts.inc()
    services.recent_conflicts.append((trio.current_time(), TaskName(old.cid, tag)))


async def handle_conflict_copy_request(
    services: NodeContext, _peer: Peer, request: ConflictCopyRequest
) -> ConflictCopyResponse:
    """Create a conflict copy for a holder, which may be malicious and have no permissions."""
    trust = services.policy.trust
    signed = verify_manifest(request.manifest, services.cluster.cluster_id)
    if trust.cached_claims(signed.publisher) is None:
        raise NotReady("the scheduler does not know the publisher")
    if not trust.is_trusted(signed.publisher):  # We would sign it as a trusted member.
        raise NotPermitted("this node may not write the name, and the publisher is not trusted")
    signed = apply_permitted_renewal(trust, signed, request.renewal)
    copy_id = derive_task_id(signed.manifest.cid, _build_copy_manifest(signed).tag)
    read = await services.records.read(signed.task_id, timeout_s=RPC_TIMEOUT_S)
    copy = (await services.records.read(copy_id, timeout_s=RPC_TIMEOUT_S)).record
    # Without a record, nothing can have conflicted, but a deletion may have been purged.
    if read == Confirmed(None):
        return ConflictCopyResponse()
    # Do not bring back what a writer has knowingly replaced or deleted.
    record = read.record
    if (record and record.has_revision(signed.manifest)) or (copy and copy.tombstone):
        return ConflictCopyResponse()
    history = () if record is None else record.history
    if len(history) == MAX_HISTORY_ENTRIES and signed.manifest.generation < history[0].version:
        raise NotPermitted("this node may not write the name, and the version is too old")
    await _publish_copy(services, signed)
    return ConflictCopyResponse()


def _build_copy_manifest(signed: SignedManifest) -> Manifest:
    tag = CONFLICT_TAG_PREFIX + signed.hash[:TAG_HASH_BYTES].hex()
    task_id = derive_task_id(signed.manifest.cid, tag)
    return replace(signed.manifest, tag=tag, task_id=task_id, retention="keep")


async def _publish_copy(
    services: NodeContext, signed: SignedManifest, *, pin: bool = False
) -> None:
    item = Publication(
        manifest=_build_copy_manifest(signed),
        content=signed,
        condition=IfAbsentOrSame(),
        pin=pin,
        action="conflict copy",
    )
    await publish(services, [item], ProgressTracker())
    if item.error is not None:
        raise item.error
