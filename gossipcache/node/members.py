"""The cluster's members as commands see them: names, permissions and requests."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio

from gossipcache.auth.invites import MAX_TOKEN_ADDRESSES
from gossipcache.auth.trust import TrustStore
from gossipcache.dht.membership.service import MembershipService
from gossipcache.errors import GossipcacheError, NodeUnreachable, NotFound, NotPermitted
from gossipcache.model.hints import UPGRADE_HINT, format_command, mark_as_remote
from gossipcache.model.ids import Address, NodeId, TaskId, parse_node_id
from gossipcache.model.results import DownloadSource, NamedNode
from gossipcache.model.timeouts import BULK_RPC_TIMEOUT_S, RPC_TIMEOUT_S
from gossipcache.model.units import format_time
from gossipcache.net.interface import RpcTransport
from gossipcache.protocol.codec import Message
from gossipcache.protocol.manifest import Manifest
from gossipcache.requests import TaskQuery
from gossipcache.system.concurrency import for_each_concurrent, run_with_background
from gossipcache.system.env import Env
from gossipcache.transfer.download.progress import DownloadTraffic

REJOIN_PERIOD_S = 120.0
"""For this long after a start, members that we have not heard from may simply be booting too."""


@dataclass
class Members:
    """Answers questions about members, including this node, and sends requests to them."""

    env: Env
    node_id: NodeId
    membership: MembershipService
    trust: TrustStore
    transport: RpcTransport

    def __post_init__(self) -> None:
        self._started_at = trio.current_time()

    def is_trusted(self, node: NodeId) -> bool:
        """Return whether `node` is this node or a trusted member."""
        return node == self.node_id or self.trust.is_trusted(node)

    def check_write_permission(
        self, task: Manifest | TaskQuery, publisher: NodeId | None, action: str
    ) -> None:
        """Raise `NotPermitted` unless this node may write a task.

        `publisher` is None for a new task.
        """
        trust, me = self.trust, self.node_id
        if trust.may_write(me, task.cid, publisher):
            return
        claims = trust.cached_claims(me)
        assert claims is not None
        trust.authorize(claims)  # A revoked node gets that as the reason.
        prefixes = " or ".join(map(repr, trust.list_prefixes(me)))
        invite = mark_as_remote(format_command("cluster invite", options=("--write", task.cid)))
        hint = f"run the command on a trusted member, or run {invite} there and join again"
        if publisher is not None and trust.may_write(me, task.cid, None):
            cause = f"{self.get_name(publisher)} published it, and this node is not trusted"
            hint = "run the command on that machine, or on a trusted member"
        elif prefixes:
            cause = f"this node may only write names that start with {prefixes}"
        else:
            cause = "this node is read-only"
        raise NotPermitted(f"cannot {action} {task.display_name}: {cause}", hint)

    def list_other_alive(self) -> list[NodeId]:
        """Return the other members whose state is alive, sorted by id."""
        return [
            member.node_id
            for member in self.membership.members()
            if member.state == "alive" and member.node_id != self.node_id
        ]

    def resolve_node_id(self, name: str) -> NodeId:
        """Return the ID of the node with the given name or ID.

        Members are reaped after a day offline, and can then only be referred to by ID.

        Raises:
            NotFound: No member has this name, or several do.
        """
        node_id = parse_node_id(name)
        if node_id is not None:
            return node_id
        members, revoked = self.membership.members(), self.membership.revoked.values()
        nodes = [member.node_id for member in members if member.name == name]
        nodes = nodes or [member.node_id for member in revoked if member.name == name]
        if len(nodes) != 1:
            reason = "more than one member is named" if nodes else "no member or invite matches"
            raise NotFound(
                f"{reason} {name!r}",
                "pass a node ID instead; 'gossipcache members' lists nodes seen in the last day",
            )
        return nodes[0]

    def list_seed_addresses(self) -> list[Address]:
        """Return the addresses that new nodes can use to join the cluster.

        This node's address comes first, followed by those of the other live schedulers, and then by
        this node's alternate addresses. A peer omits its own.
        """
        membership = self.membership
        schedulers = [
            member.node_id
            for member in map(membership.get_member, self.list_other_alive())
            if member and member.is_scheduler
        ]
        addresses = list(filter(None, map(membership.resolve, schedulers)))
        if not self.trust.is_trusted(self.node_id):
            return addresses[:MAX_TOKEN_ADDRESSES]
        primary, *alternates = membership.me.addresses
        return [primary, *addresses[: MAX_TOKEN_ADDRESSES - 1], *alternates]

    def get_record_replicas(self, task_id: TaskId) -> tuple[NodeId, ...]:
        """Return the schedulers that hold the task's record, owner first."""
        return self.membership.ring().replicas(task_id)

    def get_name(self, node: NodeId) -> str:
        """Return a member's last known name, or its hexadecimal id if we have never seen it."""
        member = self.membership.get_member(node)
        if member is not None:
            return member.name
        return self.membership.last_names.get(node, node.hex())

    def describe_node(self, node: NodeId) -> NamedNode:
        return NamedNode(node.hex(), self.get_name(node))

    def format_address(self, node: NodeId) -> str:
        """Return a member's primary address, or an empty string if it is unknown."""
        member = self.membership.get_member(node)
        return "" if member is None else str(member.address)

    def has_name(self, node: NodeId) -> bool:
        """Return whether we know `node` by more than its id."""
        return self.get_name(node) != node.hex()

    def describe_offline(self, nodes: Sequence[NodeId]) -> tuple[str, str]:
        """Return the names of schedulers that count as offline, and how to get them back."""
        names = list(map(self.get_name, nodes))
        hint = f"start them, or run {format_command('cluster forget', *names)}"
        is_rejoining = trio.current_time() < self._started_at + REJOIN_PERIOD_S
        if is_rejoining and set(nodes) & set(self.membership.list_unseen()):
            hint = "this node has just started; wait for the other machines, or start them"
        for position, node in enumerate(nodes):
            fault = self.membership.get_disk_fault(node)
            if fault:
                remedy = "free up space" if fault == "full" else "check the disk"
                hint = f"{remedy} on {names[position]}"
                names[position] += f" (its disk is {fault})"
            elif self.membership.is_incompatible(node):
                hint = UPGRADE_HINT
                names[position] += " (its protocol is incompatible)"
        return ", ".join(names), hint

    def format_offline_since(self, timestamp: float) -> str:
        return f"offline since {format_time(timestamp, self.env.wall_time())}"

    def describe_download_sources(self, download: DownloadTraffic) -> tuple[DownloadSource, ...]:
        """Convert per-node byte counts to `DownloadSource` objects, adding the node names."""
        return tuple(
            DownloadSource(
                node.hex(),
                self.get_name(node),
                count,
                self.transport.find_interface_name(node),
                download.saved_by_source.get(node, 0),
            )
            for node, count in download.bytes_by_source.items()
        )

    async def request_while_alive[M: Message](
        self, node: NodeId, request: Message, response_type: type[M]
    ) -> M:
        """Send a request for bulk work, and wait for as long as `node` can work, within a limit.

        A short timeout would have a busy node discard its work, only to be asked again.
        """

        async def cancel_when_down() -> None:
            while self.membership.is_alive(node) and self.membership.get_disk_fault(node) != "hung":
                await self.membership.wait_for_change(self.membership.version)
            scope.deadline = started_at + RPC_TIMEOUT_S

        started_at = trio.current_time()
        send = partial(self.transport.request, node, request, response_type, BULK_RPC_TIMEOUT_S)
        with trio.CancelScope() as scope:
            return await run_with_background(cancel_when_down, send)
        raise NodeUnreachable(
            "its disk is hung" if self.membership.is_alive(node) else "it went offline"
        )

    async def request_all[M: Message](
        self, nodes: Iterable[NodeId], request: Message, response_type: type[M], timeout_s: float
    ) -> dict[NodeId, M]:
        """Send `request` to all `nodes` concurrently, omitting failures from the result."""
        responses: dict[NodeId, M] = {}

        async def send_request(node: NodeId) -> None:
            with suppress(GossipcacheError):
                responses[node] = await self.transport.request(
                    node, request, response_type, timeout_s
                )

        await for_each_concurrent(nodes, send_request)
        return responses
