"""The `delete` command: write a cluster-wide tombstone, or drop only the local copy."""

from __future__ import annotations

from contextlib import suppress

import trio

from gossipcache.dht.membership.member import INCARNATION_COUNTER_BITS
from gossipcache.errors import GossipcacheError, NodeUnreachable, NotPermitted, TimedOut
from gossipcache.model.ids import NodeId
from gossipcache.model.results import DeletedCopy, DeleteResult
from gossipcache.model.timeouts import RPC_RETRY_INTERVAL_S, RPC_TIMEOUT_S
from gossipcache.model.units import format_time
from gossipcache.net.interface import Peer
from gossipcache.node.audit import log_task_event
from gossipcache.node.content import availability
from gossipcache.node.content.availability import RECORD_TIMEOUT_S
from gossipcache.node.content.eviction import (
    apply_tombstone,
    drop_earlier,
    drop_here,
    has_other_copies,
)
from gossipcache.node.content.fetch import find_local, find_manifest
from gossipcache.node.context import (
    LIST_FILES_HINT,
    NodeContext,
    check_local_owner,
    check_write_permission,
    not_found_error,
)
from gossipcache.protocol.manifest import (
    SignedManifest,
    SignedTombstone,
    sign_tombstone,
    verify_tombstone,
)
from gossipcache.protocol.messages.replication import DeleteCopyRequest, DeleteCopyResponse
from gossipcache.protocol.signing import Signed
from gossipcache.requests import DeleteRequest

TOMBSTONE_CHECK_DELAYS_S = (2.0, 3.0, 5.0)
MAX_TOMBSTONES_CHECKED = 10_000
"""Only this many of the most recent deletions are checked against the records."""


async def delete(
    services: NodeContext, request: DeleteRequest, version: int | None = None
) -> DeleteResult:
    """Delete a task, and wait until its holders have dropped their copies or the timeout expires.

    Raises:
        TaskNotFound: The task does not exist.
        NotPermitted: This node or user may not delete it.
        Conflict: `version` is given and is not the record's current version.
        TimedOut: The tombstone could not be made durable in time.
    """
    if request.local:
        return await _delete_local_copy(services, request)
    deadline = trio.current_time() + request.timeout_s
    signed = await find_manifest(services, request.task, request.timeout_s)
    check_write_permission(services, signed, "delete", request.user)
    holders, offline = await _find_holders_and_offline_copies(services, signed)
    tombstone = _create_tombstone(services, signed)
    record_copies = await services.records.delete(
        tombstone, max(0.0, deadline - trio.current_time()), version
    )
    log_task_event(services, "delete", signed.manifest)
    await apply_tombstone(services, tombstone)
    others = [holder for holder in holders if holder != services.node_id]
    failures = await _drop_remote_copies(services, tombstone, others, deadline)
    online = [
        _describe_deleted_copy(services, holder, failures.get(holder, "")) for holder in holders
    ]
    return _build_delete_result((*online, *offline), record_copies)


def _create_tombstone(services: NodeContext, signed: SignedManifest) -> SignedTombstone:
    return sign_tombstone(
        signed,
        services.identity,
        policy_number=services.policy.trust.policy_number,
        deleted_at=int(services.records.clock.now()),
    )


def _build_delete_result(copies: tuple[DeletedCopy, ...], record_copies: int) -> DeleteResult:
    copies = tuple(sorted(copies, key=lambda copy: (not copy.dropped, copy.name, copy.node)))
    return DeleteResult(
        confirmed=tuple(copy.node for copy in copies if copy.dropped),
        pending=tuple(copy.node for copy in copies if not copy.dropped),
        record_copies=record_copies,
        copies=copies,
    )


def _describe_deleted_copy(services: NodeContext, node: NodeId, failure: str = "") -> DeletedCopy:
    member, down_since = services.membership.get_member(node), services.membership.down_since(node)
    if failure and down_since is not None:
        failure = _format_offline_since(services, down_since)
    return DeletedCopy(
        node=node.hex(),
        name=services.get_member_name(node),
        address="" if member is None else str(member.address),
        dropped=not failure,
        cause=failure,
    )


def _format_offline_since(services: NodeContext, at: float) -> str:
    return f"offline since {format_time(at, services.env.wall_time())}"


async def _find_holders_and_offline_copies(
    services: NodeContext, task: SignedManifest
) -> tuple[list[NodeId], list[DeletedCopy]]:
    """Return the live holders of a task, and the copies on offline nodes."""
    found = await services.announcer.find_holders(task.task_id, RPC_TIMEOUT_S)
    # Query live holders first, so that one that dies in between appears in at least one response.
    known = await availability.ask_replicas(services, task.manifest.cid, task.manifest.tag)
    holders = [holder.node_id for holder in found.online]
    if services.node_id not in holders and services.store.find(task.task_id) is not None:
        holders.append(services.node_id)  # The local copy has not been announced yet.
    offline = {node: _describe_deleted_copy(services, node, "offline") for node in found.offline}
    now = services.env.wall_time()
    for copy in known.offline:
        node = NodeId(copy.node_id)
        if not services.membership.is_alive(node):
            since = _format_offline_since(services, now - copy.offline_ms / 1000)
            offline[node] = DeletedCopy(node.hex(), copy.name, copy.address, False, since)
        elif node not in holders:
            holders.append(node)  # It has just come back online.
    return holders, [copy for node, copy in offline.items() if node not in holders]


async def _drop_remote_copies(
    services: NodeContext, tombstone: SignedTombstone, holders: list[NodeId], deadline: float
) -> dict[NodeId, str]:
    """Ask each holder to delete its copy.

    Returns a mapping from each holder that did not confirm the deletion to the reason why.
    """
    message = DeleteCopyRequest(tombstone=tombstone.signed, manifest=tombstone.manifest.signed)
    failures = dict.fromkeys(holders, "is not responding")

    async def request_drop(holder: NodeId) -> None:
        while services.membership.is_alive(holder):
            timeout_s = max(0.1, deadline - trio.current_time())
            try:
                await services.transport.request(holder, message, DeleteCopyResponse, timeout_s)
            except GossipcacheError as error:
                if not isinstance(error, TimedOut):
                    failures[holder] = _describe_failure(error)
                await trio.sleep(RPC_RETRY_INTERVAL_S)
            else:
                del failures[holder]
                return

    with trio.move_on_at(deadline):
        async with trio.open_nursery() as nursery:
            for holder in holders:
                nursery.start_soon(request_drop, holder)
    return failures


def _describe_failure(error: GossipcacheError) -> str:
    return "is unreachable" if isinstance(error, NodeUnreachable) else error.message


async def handle_delete_copy(
    services: NodeContext, _peer: Peer, message: DeleteCopyRequest
) -> DeleteCopyResponse:
    """Apply a deletion that another node sent.

    The sender's identity does not matter, because the signatures authorize the deletion.
    """
    await verify_and_apply_tombstone(services, message.tombstone, message.manifest)
    return DeleteCopyResponse()


async def verify_and_apply_tombstone(
    services: NodeContext, tombstone: Signed, manifest: Signed
) -> None:
    """Verify a tombstone received from another node, and apply it locally.

    Do nothing if this node has no copy or has a later generation, because the record replicas
    remember the deletion.
    """
    verified = verify_tombstone(tombstone, manifest, services.cluster.cluster_id)
    await services.policy.ensure_policy(verified.tombstone.policy_number)
    store, task_id = services.store, verified.task_id
    stored = store.find(task_id) or store.earlier().get(task_id)
    if stored is None or stored.generation > verified.tombstone.generation:
        return
    is_same_manifest = stored.manifest_name == verified.manifest.hash
    if not is_same_manifest or not _may_delete(services, verified.manifest, verified.signer):
        verified = await _read_recorded_tombstone(services, verified)
    await apply_tombstone(services, verified)


async def _read_recorded_tombstone(
    services: NodeContext, verified: SignedTombstone
) -> SignedTombstone:
    """Read the tombstone from the task's record, or raise `NotPermitted` if there is none.

    A malicious node could forge a manifest and then delete it as its publisher. A tombstone for a
    manifest other than ours must therefore be confirmed by the record. The same applies to a
    deletion that the current policy forbids but an earlier policy may have allowed.
    """
    record = await services.records.read(verified.task_id, timeout_s=RECORD_TIMEOUT_S)
    if record is None or record.tombstone is None:
        raise NotPermitted("tombstone rejected: the schedulers have no record of this deletion")
    return record.tombstone


def _may_delete(services: NodeContext, signed: SignedManifest, signer: NodeId) -> bool:
    return services.policy.trust.may_write(signer, signed.publisher)


async def tombstone_repair_loop(services: NodeContext) -> None:
    """Restore tombstones that all record replicas have lost, until cancelled.

    That happens when their disks fail together or are restored from an old image. Each node
    remembers its deletions and checks the records whenever a scheduler starts. It checks several
    times, because a stale holder may restore the old record after the first check.
    """
    version, seen = services.membership.version, _get_scheduler_start_times(services)
    while True:
        version = await services.membership.wait_for_change(version)
        before, seen = seen, _get_scheduler_start_times(services)
        if seen - before:
            for delay_s in TOMBSTONE_CHECK_DELAYS_S:
                await trio.sleep(delay_s)
                await _restore_lost_tombstones(services)


def _get_scheduler_start_times(services: NodeContext) -> frozenset[tuple[NodeId, int]]:
    """Return the live schedulers with their start times, so that restarts can be detected."""
    members = services.membership.members()
    return frozenset(
        (member.node_id, member.incarnation >> INCARNATION_COUNTER_BITS)
        for member in members
        if member.is_live and member.is_scheduler
    )


async def _restore_lost_tombstones(services: NodeContext) -> None:
    deleted_generations = services.store.dead_generations()
    latest = list(deleted_generations)[-MAX_TOMBSTONES_CHECKED:]
    records = await services.records.read_many(latest) if latest else {}
    for task_id, record in records.items():
        current = None if record is None else record.manifest
        if current is None or current.manifest.generation > deleted_generations[task_id]:
            continue
        tombstone = services.store.tombstone(task_id, services.cluster.cluster_id)
        if tombstone is None or tombstone.manifest.hash != current.hash:
            if not _may_delete(services, current, services.node_id):
                continue
            tombstone = _create_tombstone(services, current)
        with suppress(GossipcacheError):
            await services.records.delete(tombstone, timeout_s=RECORD_TIMEOUT_S)
            services.metrics.count("deletions_restored")


async def _delete_local_copy(services: NodeContext, request: DeleteRequest) -> DeleteResult:
    stored = find_local(services, request.task)
    if stored is None:
        raise not_found_error(request.task, "it is not cached on this node", LIST_FILES_HINT)
    check_local_owner(services, stored.signed, "drop", request.user)
    if (
        stored.complete
        and not request.force
        and not await has_other_copies(services, stored.signed.task_id)
    ):
        raise NotPermitted(
            f"cannot delete {request.task.cid!r} locally: it is the last complete copy",
            "copy it to another node first, or pass --force",
        )
    await drop_here(services, stored, "deleted")
    await drop_earlier(services, stored.task_id, "deleted")
    log_task_event(services, "delete local copy", stored.signed.manifest)
    with suppress(TimedOut):
        await services.announcer.flush(stored.signed.task_id, RPC_TIMEOUT_S)
    return _build_delete_result(
        (_describe_deleted_copy(services, services.node_id),), record_copies=0
    )
