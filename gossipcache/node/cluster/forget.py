"""The `cluster forget` command: declare that offline machines are gone for good."""

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from itertools import filterfalse

import trio

from gossipcache.auth.trust import TrustStore
from gossipcache.dht.membership.service import MembershipService
from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.server import RecordServer
from gossipcache.errors import Conflict, NotPermitted, QuorumLost, TimedOut
from gossipcache.model.ids import NodeId
from gossipcache.model.results import ForgetResult, NamedNode
from gossipcache.model.timeouts import RPC_RETRY_INTERVAL_S, RPC_TIMEOUT_S
from gossipcache.net.interface import Peer
from gossipcache.node.audit import AuditLog
from gossipcache.node.members import Members
from gossipcache.protocol.messages.records import ForgetRequest, ForgetResponse

RECOVERY_TIMEOUT_S = 60.0
REPLAY_TIMEOUT_S = 10.0
"""A holder that needs longer continues in the background."""
AUTO_FORGET_INTERVAL_S = 5.0


@dataclass
class ForgetService:
    """Tells the members to forget machines, and forgets those that others report."""

    trust: TrustStore
    membership: MembershipService
    members: Members
    records: RecordClient
    record_server: RecordServer
    audit: AuditLog
    confirm_references: Callable[[], Awaitable[object]]
    """Replays the local references that the records have lost."""

    async def forget(self, names: Sequence[str]) -> ForgetResult:
        """Forget the members with these names or IDs, and wait until no record is degraded.

        If a quorum needs them, the remaining schedulers start a new epoch from their own records.

        Raises:
            NotPermitted: This node is not a scheduler.
            NotFound: A name matches no member, or several that are online.
            Conflict: One of the members is online.
            QuorumLost: The records also need other offline schedulers. Nothing was changed.
            TimedOut: The remaining schedulers are still copying records.
        """
        membership = self.membership
        if not membership.me.is_scheduler:
            raise NotPermitted(
                "cannot forget members: this node is not a scheduler",
                "run the command on a scheduler; 'gossipcache members' lists them",
            )
        nodes = {node: name for name in names for node in self._resolve_name(name)}
        with trio.move_on_after(RECOVERY_TIMEOUT_S):
            while any(
                member.state == "suspect" and member.node_id in nodes
                for member in membership.members()
            ):
                await membership.wait_for_change(membership.version)
        online = [name for node, name in nodes.items() if membership.is_alive(node)]
        if online:
            raise Conflict(
                f"cannot forget {', '.join(online)}: still online",
                f'run "gossipcache node drain" on {online[0]} to remove it safely',
            )
        self._check_no_other_offline_member(nodes)
        named = tuple(NamedNode(node.hex(), self.members.get_name(node)) for node in nodes)
        self.audit.log_event("members forgotten", members=",".join(names))
        await self.forget_and_wait(nodes)
        return ForgetResult(named, self.records.epoch_counter)

    def _resolve_name(self, name: str) -> list[NodeId]:
        """Prefer the offline members with this name, because a reinstalled machine keeps it."""
        states = {member.node_id: member.state for member in self.membership.members()}
        # After a restart, the member list lacks the machines that have been offline since.
        known = {
            *states,
            *self.membership.list_unseen(),
            *self.record_server.list_offline_members(),
        }
        namesakes = [node for node in sorted(known) if self.members.get_name(node) == name]
        namesakes += [member.node_id for member in self.membership.absent if member.name == name]
        offline = [node for node in namesakes if states.get(node) != "alive"]
        return offline or [self.members.resolve_node_id(name)]

    async def forget_and_wait(self, nodes: Collection[NodeId]) -> None:
        """Have every member forget `nodes`, and wait until the records are complete again."""
        server, request = self.record_server, ForgetRequest(nodes=tuple(nodes))
        await self.broadcast(nodes)
        with trio.move_on_after(RECOVERY_TIMEOUT_S):
            # A scheduler that misses the request, or restarts, may be the one that must act on it.
            while server.is_degraded or set(nodes) & set(server.list_offline_members()):
                await trio.sleep(RPC_RETRY_INTERVAL_S)
                schedulers = self.membership.schedulers()
                await self.members.request_all(schedulers, request, ForgetResponse, RPC_TIMEOUT_S)
            await self.broadcast(nodes, replays=True)
            return
        raise TimedOut(
            "forgot the members, but the remaining schedulers are still copying records",
            "run 'gossipcache doctor' to check on them",
        )

    async def broadcast(self, nodes: Collection[NodeId], *, replays: bool = False) -> None:
        # A suspect may only be slow, and gossip does not carry this request.
        members = [member.node_id for member in self.membership.members() if member.is_live]
        request = ForgetRequest(nodes=tuple(nodes), replays=replays)
        timeout_s = REPLAY_TIMEOUT_S if replays else RPC_TIMEOUT_S
        await self.members.request_all(members, request, ForgetResponse, timeout_s)

    async def auto_forget_loop(self) -> None:
        """Forget the offline schedulers that the ring needs, once `forget_after` allows.

        Only a majority of the ring may do so, or both sides of a partition would start an epoch.
        """
        record_server, offline_since = self.record_server, dict[NodeId, float]()
        while True:
            await trio.sleep(AUTO_FORGET_INTERVAL_S)
            now, policy = trio.current_time(), self.trust.policy
            offline = record_server.list_offline_members()
            # A disk fault must not start an epoch, so it does not count toward the delay.
            gone = filterfalse(self.membership.is_alive, offline)
            offline_since = {node: offline_since.get(node, now) for node in gone}
            if not (offline_since and policy and policy.forget_after_s):
                continue
            ring = record_server.ring.members
            has_majority = 2 * sum(node not in offline for node in ring) > len(ring)
            if has_majority and now >= max(offline_since.values()) + policy.forget_after_s:
                names = ",".join(map(self.members.get_name, offline_since))
                self.audit.log_event("members forgotten", members=names)
                await self.broadcast(offline_since)

    def _check_no_other_offline_member(self, nodes: dict[NodeId, str]) -> None:
        offline = self.record_server.list_offline_members()
        others = [
            node for node in offline if node not in nodes and not self.membership.is_forgotten(node)
        ]
        if others and nodes.keys() & offline:
            names, _ = self.members.describe_offline(others)
            _, hint = self.members.describe_offline([*nodes, *others])
            raise QuorumLost(
                f"cannot forget {', '.join(nodes.values())}: the records are also on"
                f" {names}, which must be online",
                hint,
            )

    async def handle_request(self, peer: Peer, request: ForgetRequest) -> ForgetResponse:
        if "scheduler" not in peer.roles and request.nodes != (peer.node_id,):
            raise NotPermitted("only schedulers may forget other members")
        self.membership.forget(request.nodes)
        if request.replays and "scheduler" in peer.roles:
            await self.confirm_references()
        return ForgetResponse()
