"""Keep the writes that lost their name, under the tag `conflict-HASH`.

A provisional write loses its name if the record has changed by the time it is replayed. Every
holder derives the same tag from the manifest, so they all create the same copy. A holder that may
not write the name has a scheduler create it.
"""

from __future__ import annotations

import logging
from collections import deque
from dataclasses import dataclass

import trio
from msgspec.structs import replace

from gossipcache.auth.trust import TrustStore
from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.mutations import apply_permitted_renewal
from gossipcache.dht.records.reads import Confirmed
from gossipcache.errors import GossipcacheError, NotPermitted, NotReady
from gossipcache.model.ids import INTERNAL_PREFIX, derive_task_id, format_task_name
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.node.content.publisher import PUBLISH_TIMEOUT_S, Publication, Publisher
from gossipcache.node.content.reconciler import Reconciler
from gossipcache.node.content.replay import Replayer
from gossipcache.node.members import Members
from gossipcache.node.progress import ProgressTracker
from gossipcache.protocol.manifest import Manifest, SignedManifest, verify_manifest
from gossipcache.protocol.messages.records import MAX_HISTORY_ENTRIES, IfAbsentOrSame, TaskName
from gossipcache.protocol.messages.replication import ConflictCopyRequest, ConflictCopyResponse
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference

CONFLICT_TAG_PREFIX = "conflict-"
CONFLICT_NOTICE_DURATION_S = 3600.0
"""How long a node reports a conflict copy."""
TAG_HASH_BYTES = 6
MAX_RECORDED_CONFLICTS = 100
MIN_RETRY_INTERVAL_S, MAX_RETRY_INTERVAL_S = 5.0, 300.0

_log = logging.getLogger(__name__)


@dataclass
class ConflictKeeper:
    """Publishes conflict copies, for this node and for holders that may not."""

    env: Env
    metrics: Metrics
    transport: RpcTransport
    members: Members
    trust: TrustStore
    records: RecordClient
    catalog: Catalog
    replayer: Replayer
    reconciler: Reconciler
    publisher: Publisher

    def __post_init__(self) -> None:
        self._recent: deque[tuple[float, TaskName]] = deque(maxlen=MAX_RECORDED_CONFLICTS)
        """This node's recent conflict copies, as pairs of creation time (Trio clock) and name."""
        self.transport.register_handler(ConflictCopyRequest, self._handle_request)

    def list_recent(self) -> list[TaskName]:
        """Return the conflict copies that this node has recently created, oldest first."""
        since = trio.current_time() - CONFLICT_NOTICE_DURATION_S
        return [name for at, name in self._recent if at > since]

    async def run(self) -> None:
        """Call `keep_conflicts` whenever there are any, until cancelled."""
        replayer, delay_s = self.replayer, MIN_RETRY_INTERVAL_S
        while True:
            await self.keep_conflicts()
            is_unfinished = any(replayer.conflicts.values())
            retry_at = trio.current_time() + delay_s if is_unfinished else None
            has_more = await replayer.conflict_found.wait_until(retry_at)
            delay_s = MIN_RETRY_INTERVAL_S if has_more else min(2 * delay_s, MAX_RETRY_INTERVAL_S)

    async def keep_conflicts(self) -> None:
        """Copy the references whose replay was refused, and then release them."""
        replayer = self.replayer
        for key in [key for key, is_due in replayer.conflicts.items() if is_due]:
            reference = self.catalog.find_reference(*key)
            if reference is not None and reference.is_provisional:
                try:
                    await self._keep_conflict(reference)
                except GossipcacheError as error:
                    name = format_task_name(
                        reference.signed.manifest.cid, reference.signed.manifest.tag
                    )
                    _log.warning(
                        "cannot publish this node's version of %s: %s", name, error.message
                    )
                    replayer.conflicts[key] = not isinstance(error, NotPermitted)
                    continue
                await self.reconciler.supersede(reference)
            replayer.conflicts.pop(key, None)

    async def _keep_conflict(self, reference: Reference) -> None:
        signed, old = reference.signed, reference.signed.manifest
        if old.retention == "cache" or old.cid.startswith(INTERNAL_PREFIX):
            return  # Its last copy may be evicted anyway, or no user could find it.
        if self.trust.may_write(self.members.node_id, old.cid, None):
            await self._publish_copy(signed, pin=reference.is_pinned)
        elif replicas := self.members.get_record_replicas(signed.task_id):
            request = ConflictCopyRequest(manifest=signed.signed, renewal=signed.renewal)
            await self.transport.request(
                self.env.rng.choice(replicas), request, ConflictCopyResponse, PUBLISH_TIMEOUT_S
            )
        else:
            raise NotReady("no scheduler is online")
        name, tag = format_task_name(old.cid, old.tag), _build_copy_manifest(signed).tag
        _log.warning(
            "%s has changed elsewhere; this node's version is kept under tag %s", name, tag
        )
        self.metrics.write_conflicts.inc()
        self._recent.append((trio.current_time(), TaskName(old.cid, tag)))

    async def _handle_request(
        self, _peer: Peer, request: ConflictCopyRequest
    ) -> ConflictCopyResponse:
        """Create a conflict copy for a holder, which may be malicious and have no permissions."""
        trust = self.trust
        signed = verify_manifest(request.manifest, self.trust.cluster.cluster_id)
        if trust.cached_claims(signed.publisher) is None:
            raise NotReady("the scheduler does not know the publisher")
        if not trust.is_trusted(signed.publisher):  # We would sign it as a trusted member.
            raise NotPermitted("this node may not write the name, and the publisher is not trusted")
        signed = apply_permitted_renewal(trust, signed, request.renewal)
        copy_id = derive_task_id(signed.manifest.cid, _build_copy_manifest(signed).tag)
        read = await self.records.read(signed.task_id, timeout_s=RPC_TIMEOUT_S)
        copy = (await self.records.read(copy_id, timeout_s=RPC_TIMEOUT_S)).record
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
        await self._publish_copy(signed)
        return ConflictCopyResponse()

    async def _publish_copy(self, signed: SignedManifest, *, pin: bool = False) -> None:
        item = Publication(
            manifest=_build_copy_manifest(signed),
            content=signed,
            condition=IfAbsentOrSame(),
            pin=pin,
            action="conflict copy",
        )
        await self.publisher.publish([item], ProgressTracker())
        if item.error is not None:
            raise item.error


def _build_copy_manifest(signed: SignedManifest) -> Manifest:
    tag = CONFLICT_TAG_PREFIX + signed.hash[:TAG_HASH_BYTES].hex()
    task_id = derive_task_id(signed.manifest.cid, tag)
    return replace(signed.manifest, tag=tag, task_id=task_id, retention="keep")
