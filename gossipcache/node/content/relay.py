"""Download from an unreachable holder through a cache copy on a third node.

A reverse dial needs one of the two nodes to accept connections. If neither does, a node that both
can reach downloads the blob, and becomes a parent like any other holder.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

import trio

from gossipcache.node.content.replication import CopyGoal, ensure_copies
from gossipcache.node.context import NodeContext
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.schedule.client import HolderInfo
from gossipcache.transfer.download.progress import ParentFault

RELAY_REQUEST_TIMEOUT_S = 10.0
UNREACHABLE_TTL_S = 60.0


async def request_relay_copy(
    services: NodeContext,
    signed: SignedManifest,
    holders: Sequence[HolderInfo],
    faults: Sequence[ParentFault],
) -> str:
    """Ask a third node for a copy if no complete holder is reachable. Repeating this is harmless.

    Returns the reason why every node refused, or else an empty string.
    """
    for fault in faults:
        if fault.cause == "unreachable":
            services.unreachable_until[fault.parent] = fault.at + UNREACHABLE_TTL_S
    complete = [holder.node_id for holder in holders if holder.complete]
    if any(services.unreachable_until.get(node, -inf) < trio.current_time() for node in complete):
        return ""
    if not any(m and m.state == "alive" for m in map(services.membership.get_member, complete)):
        return ""
    if signed.blob_id in services.requested_downloads:
        return ""  # We may be the relay, and relays must not keep asking each other.
    # Every node has to reach the schedulers, and those that we are connected to are proven.
    get_host = services.transport.get_remote_host
    schedulers = [node for node in services.membership.schedulers() if get_host(node)]
    goal = CopyGoal(signed, len(complete) + 1, complete, preferred=schedulers)
    with trio.move_on_after(RELAY_REQUEST_TIMEOUT_S):
        await ensure_copies(services, [goal], "push", wait=False)
    return goal.explain_shortage(services) if goal.missing_count and goal.failures else ""
