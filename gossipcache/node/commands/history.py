"""The `history` command."""

from dataclasses import dataclass

from gossipcache.dht.records.client import RecordClient
from gossipcache.errors import NodeUnreachable, TimedOut
from gossipcache.model.results import EntryVersion, HistoryResult
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.node.commands.stat import STAT_TIMEOUT_S
from gossipcache.node.members import Members
from gossipcache.node.names.not_found import NotFoundExplainer
from gossipcache.node.names.resolver import Resolver
from gossipcache.node.spread.census import ShardCensus
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.records import RecordRevision
from gossipcache.requests import TaskQuery
from gossipcache.schedule.client import SchedulerClient
from gossipcache.transfer.store.catalog import Catalog


@dataclass
class HistoryReader:
    """Lists the versions of a task, and checks whether the previous one can be restored."""

    members: Members
    records: RecordClient
    scheduler_client: SchedulerClient
    catalog: Catalog
    not_found: NotFoundExplainer
    resolver: Resolver
    census: ShardCensus

    async def history(self, query: TaskQuery, timeout_s: float = STAT_TIMEOUT_S) -> HistoryResult:
        """Return the recent versions of a task. Raises `EntryNotFound` if it has no record."""
        read = await self.resolver.resolve_record(query, timeout_s)
        record, now_s = read.record, self.records.clock.now()
        if record is None:
            raise await self.not_found.explain_not_found(query, read)
        current, previous = record.get_live_manifest(now_s), record.get_live_previous(now_s)
        return HistoryResult(
            query.cid,
            query.tag,
            versions=tuple(describe_version(self.members, revision) for revision in record.history),
            current=None if current is None else record.get_version(current),
            previous=None if previous is None else record.get_version(previous),
            is_restorable=previous is not None and await self._is_restorable(previous),
            record_version=record.version,
        )

    async def _is_restorable(self, signed: SignedManifest) -> bool:
        if not await self._has_online_copy(signed):
            return False
        return not signed.manifest.is_spread or await self.census.is_whole(signed)

    async def _has_online_copy(self, signed: SignedManifest) -> bool:
        if self.catalog.has_complete_blob(signed.blob_id):
            return True
        try:
            found = await self.scheduler_client.find_holders(
                signed.task_id, RPC_TIMEOUT_S, signed.blob_id
            )
        except NodeUnreachable, TimedOut:
            return False
        # The schedulers may not have heard yet that we have removed our own copy.
        return any(node != self.members.node_id for node in found.complete)


def describe_version(members: Members, revision: RecordRevision) -> EntryVersion:
    return EntryVersion(
        version=revision.version,
        at=revision.at_s,
        publisher=revision.publisher.hex(),
        publisher_name=members.get_name(revision.publisher),
        digest=revision.digest,
    )
