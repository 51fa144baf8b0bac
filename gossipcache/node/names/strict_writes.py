"""A write that gets less than it asked for fails, unless somebody sees the warning.

A command prints its warnings, and `Cache.import_file` returns them. A file object, fsspec and a
gateway have nobody to warn, so their requests are `strict`. The publisher and the deleter ask this
module what that means, and no interface decides it for itself.
"""

from collections.abc import Sequence

from gossipcache.dht.records.client import RecordClient
from gossipcache.errors import (
    GossipcacheError,
    Interrupted,
    NodeUnreachable,
    NotPermitted,
    TimedOut,
    TooFewCopies,
)
from gossipcache.model.ids import NodeId
from gossipcache.node.copies.replicator import CopyGoal, Replicator
from gossipcache.protocol.manifest import SignedManifest


def may_skip_quorum(records: RecordClient, *, is_strict: bool) -> bool:
    """Return whether an unconditional write or deletion may be provisional.

    A strict one may only if no quorum can exist without this node, and so miss it. Otherwise a
    cluster of two could not write at all while one machine is off.
    """
    return not is_strict or records.local_replica.is_in_every_quorum


def find_shortage_error(
    replicator: Replicator, goal: CopyGoal, known_holders: Sequence[NodeId] = ()
) -> TooFewCopies | None:
    """Return the error of a strict write, if it lacks a copy that an online machine has not taken.

    A machine that is off, or has yet to join, stops no write. It gets its copy from the repair.
    `known_holders` had the name before the write. One whose disk is full is not asked to confirm.
    """
    manifest = goal.signed.manifest
    # Even the last copy of a disposable file may go, and an empty file is all in its record.
    needs_copies = manifest.retention != "cache" and manifest.size > 0
    if not (needs_copies and goal.missing_count) or goal.is_obsolete:
        return None
    full = _list_full_disks(replicator, goal)
    lacking = {node: cause for node, cause in full.items() if node not in known_holders}
    if len(full) - len(lacking) >= goal.missing_count:
        return None
    causes = _list_refusals(replicator, goal) | lacking
    if not causes:
        return None
    return TooFewCopies(
        f"cannot make {goal.count} copies of {manifest.display_name}: it is stored with only"
        f" {len(goal.counted_holders)} ({replicator.format_causes(causes)})"
    )


async def require_copies(replicator: Replicator, manifests: Sequence[SignedManifest]) -> None:
    """Complete the copies of stored content that a strict write builds on, or raise `TooFewCopies`.

    A client that repeats a failed push skips the layers that exist, and would succeed without them.
    """
    replicated = {signed.task_id: signed for signed in manifests if signed.manifest.copies > 1}
    found = await replicator.scheduler_client.find_copies(replicated, only_counted=True)
    goals = [
        CopyGoal(replicated[task_id], replicated[task_id].manifest.copies, holders)
        for task_id, holders in found.items()
        if holders  # Otherwise no machine could get a copy, however much room it has.
    ]
    await replicator.ensure_copies(goals)
    for goal in goals:
        if error := find_shortage_error(replicator, goal):
            raise error


def _list_refusals(replicator: Replicator, goal: CopyGoal) -> dict[NodeId, str]:
    """Return why the nodes that were asked, and are still in service, have no copy."""
    online = set(replicator.list_storage_nodes())

    def is_refusal(node: NodeId, error: GossipcacheError) -> bool:
        if isinstance(error, Interrupted | NotPermitted):  # It is stopping, or being drained.
            return False
        if isinstance(error, NodeUnreachable | TimedOut):
            # Either it has died and the gossip does not know yet, or its download has failed.
            return replicator.transport.is_reachable(node)
        return True

    return {
        node: error.message
        for node, error in goal.failures.items()
        if node in online and is_refusal(node, error)
    }


def _list_full_disks(replicator: Replicator, goal: CopyGoal) -> dict[NodeId, str]:
    """Return the machines that were not even asked, because they report a full disk."""
    full = [
        member.node_id
        for member in replicator.membership.members()
        if member.state == "alive" and member.disk_fault == "full" and "peer" in member.roles
    ]
    holders = goal.counted_holders
    machines = replicator.membership.iter_trusted_machines([*holders, *full])
    return {node: "its disk is full" for node in machines if node not in holders}
