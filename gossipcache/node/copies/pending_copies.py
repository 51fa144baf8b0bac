"""Learn which pending copies have survived until the record of their name was written.

A node gives up a pending copy once its publisher has been silent for `PENDING_TTL_S`, and the
record may be written any time later. So a holder counts only if it confirms its copy after that
write. From then on the copy is current, and only `confirmations` lets it go.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import NodeId
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.net.interface import RpcTransport
from gossipcache.node.copies.replicator import CopyGoal, Replicator
from gossipcache.protocol.messages.records import split_into_messages
from gossipcache.protocol.messages.replication import ReconcileRequest, ReconcileResponse
from gossipcache.system.concurrency import for_each_concurrent


@dataclass
class PendingCopies:
    """Settles the copies that other nodes have kept for this node's writes."""

    node_id: NodeId
    transport: RpcTransport
    replicator: Replicator

    async def settle(self, goals: Sequence[CopyGoal]) -> None:
        """Have the holders of `goals` apply the records, and keep only those that confirm.

        The others become the first `preferred` nodes, because they probably have the content.
        """
        by_node = _group_by_node(goals, lambda goal: goal.holders)
        by_node.pop(self.node_id, None)  # Our own copies are held for as long as the write runs.

        async def settle_on(node: NodeId) -> None:
            kept = await self._end_publish(node, by_node[node])
            for goal in by_node[node]:
                if goal.signed.hash not in kept:
                    goal.holders.remove(node)
                    goal.uncounted.pop(node, None)
                    goal.preferred = [node, *goal.preferred]

        await for_each_concurrent(by_node, settle_on)

    async def _end_publish(self, node: NodeId, goals: Sequence[CopyGoal]) -> set[bytes]:
        kept: set[bytes] = set()
        with suppress(GossipcacheError):
            for batch in split_into_messages(goal.signed.task_id for goal in goals):
                request = ReconcileRequest(task_ids=tuple(batch), ends_publish=True)
                reply = await self.transport.request(
                    node, request, ReconcileResponse, RPC_TIMEOUT_S
                )
                kept.update(reply.kept)
        return kept

    async def link_again(self, goals: Sequence[CopyGoal]) -> None:
        """Have the `preferred` nodes keep what they store under its new name, which is written.

        Each becomes one of the `holders`, or of the `failures`. `EntryNotFound` there means that
        it lacks the content. This also confirms a node that is too old to tell `settle`.
        """
        by_node = _group_by_node(goals, lambda goal: goal.preferred)

        async def request(node: NodeId, batch: list[CopyGoal], *, is_check: bool) -> list[CopyGoal]:
            manifests = [goal.signed for goal in batch]
            failures = await self.replicator.request_copies(
                node, manifests, "cache", wait=False, is_check=is_check
            )
            for position, error in failures.items():
                batch[position].failures[node] = error
            return [goal for position, goal in enumerate(batch) if position not in failures]

        async def link_on(node: NodeId) -> None:
            # A node also accepts the request if it would have to download the content.
            accepted = await request(node, by_node[node], is_check=False)
            for goal in await request(node, accepted, is_check=True):
                goal.failures.pop(node, None)
                self.replicator.add_holder(goal, node)

        await for_each_concurrent(by_node, link_on)


def _group_by_node(
    goals: Iterable[CopyGoal], list_nodes: Callable[[CopyGoal], Sequence[NodeId]]
) -> dict[NodeId, list[CopyGoal]]:
    by_node: defaultdict[NodeId, list[CopyGoal]] = defaultdict(list)
    for goal in goals:
        for node in dict.fromkeys(list_nodes(goal)):
            by_node[node].append(goal)
    return by_node
