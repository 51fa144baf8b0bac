"""List the tasks of the whole cluster, for `ls`. `lister_source` selects those that users see."""

from dataclasses import dataclass

from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.proposer import make_quorum_lost_error
from gossipcache.model.results import ClusterEntry, ClusterTasks
from gossipcache.model.warnings import NO_QUORUM_WARNING
from gossipcache.node.members import Members
from gossipcache.node.references.replay import Replayer
from gossipcache.node.warnings import warn
from gossipcache.protocol.messages.records import ListedTask, TaskName


@dataclass
class ClusterLister:
    """Reads pages of tasks from the schedulers."""

    members: Members
    records: RecordClient
    replayer: Replayer

    def __post_init__(self) -> None:
        self._has_offered_writes = False

    async def list_cluster_tasks(
        self, prefix: str = "", after: tuple[str, str] | None = None
    ) -> ClusterTasks:
        """Return one page of the tasks whose cid starts with `prefix`, after a cid and tag.

        Raises `QuorumLost` if the page may be incomplete, but has no silent scheduler to say so.
        """
        cursor = None if after is None else TaskName(*after)
        had_offered_writes = self._has_offered_writes
        page = await self.records.list_tasks(prefix, cursor)
        if page.is_degraded and not page.unresponsive and not had_offered_writes:
            await self._offer_provisional_writes()
            page = await self.records.list_tasks(prefix, cursor)
        if page.is_degraded:
            if not (page.unresponsive or self.records.local_replica.has_every_write):
                raise make_quorum_lost_error()
            warn(NO_QUORUM_WARNING)
        return ClusterTasks(
            entries=tuple(self._describe_task(task) for task in page.tasks),
            silent=tuple(self.members.describe_node(node) for node in page.unresponsive),
            next=None if page.until is None else (page.until.cid, page.until.tag),
            degraded=page.is_degraded,
        )

    async def _offer_provisional_writes(self) -> None:
        """Offer our writes from before a restart now, rather than in the background.

        A scheduler lists them only once they are offered. Later ones are offered as they are made.
        """
        replayer, epoch = self.replayer, self.records.local_replica.ring.epoch
        await replayer.offer(await replayer.find_outside_epoch(epoch))
        self._has_offered_writes = True

    def _describe_task(self, task: ListedTask) -> ClusterEntry:
        return ClusterEntry(
            name=task.name.cid,
            tag=task.name.tag,
            entry_id=task.name.task_id.hex(),
            size=task.size,
            copies=task.copies,
            holders=tuple(self.members.describe_node(node) for node in task.holders),
            created_at=task.created_at,
            publisher=self.members.describe_node(task.publisher),
            version=task.version,
            kind=task.kind,
            digest=task.digest,
            etag=task.etag,
            retention=task.retention,
            upstream=task.upstream,
            last_change=task.last_change,
            mask=task.mask,
            is_spread=task.is_spread,
        )
