"""List the cluster's downloads in progress and its recent changes."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from gossipcache.dht.membership.service import MembershipService
from gossipcache.errors import TimedOut
from gossipcache.model.ids import SHARD_CLAIM_PREFIX, SHARD_PREFIX, get_shard_owner, is_shard
from gossipcache.model.results import (
    ChangeEvent,
    ClusterChanges,
    ClusterTransfers,
    NamedNode,
    TransferInfo,
)
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.node.members import Members
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.diagnostics import (
    MAX_CHANGED_TASKS,
    ChangedTask,
    ListChangesRequest,
    ListChangesResponse,
    ListTransfersRequest,
    ListTransfersResponse,
)
from gossipcache.protocol.messages.records import MAX_HISTORY_ENTRIES, TaskName

MAX_LISTED_CHANGES = 200


@dataclass
class ActivityReporter:
    """Queries all schedulers, because each knows only part of the activity."""

    membership: MembershipService
    members: Members

    async def list_transfers(self) -> ClusterTransfers:
        """List the downloads in progress. Raises `TimedOut` if no scheduler responds."""
        responses, silent = await self._query_schedulers(
            ListTransfersRequest(), ListTransfersResponse
        )
        found = {
            (transfer.name, transfer.node): transfer
            for response in responses
            for transfer in response.transfers
        }
        rows = [
            TransferInfo(
                name=get_shard_owner(transfer.name.cid),
                tag="" if is_shard(transfer.name.cid) else transfer.name.tag,
                size=transfer.size,
                node=self.members.describe_node(transfer.node),
                sources=tuple(self.members.describe_node(parent) for parent in transfer.parents),
                pieces_present=transfer.pieces,
                pieces=transfer.piece_count,
            )
            for _, transfer in sorted(found.items())
        ]
        return ClusterTransfers(tuple(rows), silent)

    async def list_changes(self) -> ClusterChanges:
        """List recent imports, replacements and deletions, newest first."""
        responses, silent = await self._query_schedulers(ListChangesRequest(), ListChangesResponse)
        latest: dict[TaskName, ChangedTask] = {}
        for response in responses:
            for task in response.tasks:
                if not task.history or task.name.cid.startswith((SHARD_PREFIX, SHARD_CLAIM_PREFIX)):
                    continue
                known = latest.setdefault(task.name, task)
                if task.history[-1].version > known.history[-1].version:
                    latest[task.name] = task
        found = [change for task in latest.values() for change in self._iter_changes(task)]
        found.sort(key=lambda change: change.version, reverse=True)
        is_truncated = (
            len(found) > MAX_LISTED_CHANGES
            or any(len(response.tasks) == MAX_CHANGED_TASKS for response in responses)
            or any(len(task.history) == MAX_HISTORY_ENTRIES for task in latest.values())
        )
        return ClusterChanges(tuple(found[:MAX_LISTED_CHANGES]), silent, is_truncated)

    def _iter_changes(self, task: ChangedTask) -> Iterator[ChangeEvent]:
        digest = ""
        for revision in task.history:
            before, digest = digest, revision.digest
            if before == digest:
                continue  # Only the TTL or the number of copies changed.
            write_action: Literal["replaced", "published"] = "replaced" if before else "published"
            yield ChangeEvent(
                name=task.name.cid,
                tag=task.name.tag,
                version=revision.version,
                at=revision.at_s,
                node=self.members.describe_node(revision.publisher),
                action=write_action if digest else "deleted",
                digest=digest,
            )

    async def _query_schedulers[R: Message](
        self, request: Message, response_type: type[R]
    ) -> tuple[list[R], tuple[NamedNode, ...]]:
        """Send `request` to every scheduler, and return the responses and the silent schedulers."""
        schedulers = self.membership.schedulers() or self.membership.ring().members
        responses = await self.members.request_all(
            schedulers, request, response_type, RPC_TIMEOUT_S
        )
        if not responses:
            raise TimedOut(
                "no scheduler responded",
                "run 'gossipcache members' to check the schedulers, then try again",
            )
        silent = tuple(
            self.members.describe_node(node) for node in schedulers if node not in responses
        )
        return list(responses.values()), silent
