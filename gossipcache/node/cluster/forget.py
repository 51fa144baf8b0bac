"""The `cluster forget` command: declare that offline machines are gone for good."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

import trio

from gossipcache.errors import Conflict, NotPermitted, QuorumLost, TimedOut
from gossipcache.model.ids import NodeId
from gossipcache.model.results import ForgetResult, NamedNode
from gossipcache.model.timeouts import RPC_RETRY_INTERVAL_S, RPC_TIMEOUT_S
from gossipcache.net.interface import Peer
from gossipcache.node.audit import log_event
from gossipcache.node.cluster.admin import resolve_node_id
from gossipcache.node.context import NodeContext
from gossipcache.protocol.messages.records import ForgetRequest, ForgetResponse

RECOVERY_TIMEOUT_S = 60.0


async def forget_members(services: NodeContext, names: Sequence[str]) -> ForgetResult:
    """Forget the members with these names or IDs, and wait until no record is degraded.

    If a quorum needs them, the remaining schedulers start a new epoch from the records they have.

    Raises:
        NotPermitted: This node is not a scheduler.
        NotFound: A name matches no member, or several.
        Conflict: One of the members is online.
        QuorumLost: The records also need other offline schedulers. Nothing was changed.
        TimedOut: The remaining schedulers are still copying records.
    """
    membership, records = services.membership, services.records
    if not membership.me.is_scheduler:
        raise NotPermitted(
            "cannot forget members: this node is not a scheduler",
            "run the command on a scheduler; 'gossipcache members' lists them",
        )
    nodes = {resolve_node_id(services, name): name for name in names}
    with trio.move_on_after(RECOVERY_TIMEOUT_S):
        while any(m.state == "suspect" and m.node_id in nodes for m in membership.members()):
            await membership.wait_for_change(membership.version)
    if online := [name for node, name in nodes.items() if membership.is_alive(node)]:
        raise Conflict(
            f"cannot forget {', '.join(online)}: still online",
            "run 'gossipcache node drain' on a machine to remove it safely",
        )
    _check_no_other_offline_member(services, nodes)
    named = tuple(NamedNode(node.hex(), services.get_member_name(node)) for node in nodes)
    request = ForgetRequest(nodes=tuple(nodes))
    log_event(services, "members forgotten", members=",".join(names))
    members = [services.node_id, *services.other_alive_members()]
    await services.request_all(members, request, ForgetResponse, RPC_TIMEOUT_S)
    with trio.move_on_after(RECOVERY_TIMEOUT_S):
        # A scheduler that misses the request, or restarts, may be the one that has to act on it.
        while records.is_degraded or nodes.keys() & records.list_offline_members():
            await trio.sleep(RPC_RETRY_INTERVAL_S)
            schedulers = membership.schedulers()
            await services.request_all(schedulers, request, ForgetResponse, RPC_TIMEOUT_S)
        return ForgetResult(named, records.epoch_counter)
    raise TimedOut(
        "forgot the members, but the remaining schedulers are still copying records",
        "run 'gossipcache doctor' to check on them",
    )


def _check_no_other_offline_member(services: NodeContext, nodes: dict[NodeId, str]) -> None:
    others = [
        services.get_member_name(node)
        for node in services.records.list_offline_members()
        if node not in nodes and not services.membership.is_forgotten(node)
    ]
    if others and nodes.keys() & services.records.list_offline_members():
        arguments = shlex.join([*nodes.values(), *others])
        raise QuorumLost(
            f"cannot forget {', '.join(nodes.values())}: the records are also on"
            f" {', '.join(others)}, which must be online",
            f"start them, or run 'gossipcache cluster forget {arguments}'",
        )


async def handle_forget_request(
    services: NodeContext, peer: Peer, request: ForgetRequest
) -> ForgetResponse:
    if "scheduler" not in peer.roles:
        raise NotPermitted("only schedulers may send this message")
    services.membership.forget(map(NodeId, request.nodes))
    return ForgetResponse()
