"""Wait for the next version of a task, for `follow` and for pins."""

from contextlib import suppress
from dataclasses import dataclass

import trio

from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.task_record import TaskRecord
from gossipcache.errors import TimedOut
from gossipcache.model.ids import TaskId
from gossipcache.model.results import WatchResult
from gossipcache.model.timeouts import LONG_POLL_TIMEOUT_S, RPC_RETRY_INTERVAL_S
from gossipcache.node.commands.history import describe_version
from gossipcache.node.members import Members
from gossipcache.requests import TaskQuery


@dataclass
class VersionWatcher:
    """Long-polls the records of tasks."""

    members: Members
    records: RecordClient

    def __post_init__(self) -> None:
        self._version_polls: dict[TaskId, trio.Event] = {}
        """Long polls for a new version that are in flight. The event is set when the poll ends."""

    async def wait_for_version(
        self,
        query: TaskQuery,
        after: int = 0,
        after_digest: str = "",
        timeout_s: float = LONG_POLL_TIMEOUT_S,
    ) -> WatchResult:
        """Wait for a task's content to change after version `after`, and return the new version.

        A deletion alone is not a change, but importing the same content again after one is.
        `after_digest` is the digest of version `after`, which the history may not have.
        Concurrent callers for the same task share a single long poll.
        """
        task_id = query.task_id
        with trio.move_on_after(timeout_s):
            record = self.records.get_cached(task_id)
            if record is None or record.version != after:
                record = await try_read_record(self.records, task_id)
            while record is None or not _has_new_content(record, after, after_digest):
                known = 0 if record is None else record.version
                if (poll_done := self._version_polls.get(task_id)) is not None:
                    await poll_done.wait()
                else:
                    self._version_polls[task_id] = poll_done = trio.Event()
                    try:
                        await self.records.wait_for_update(task_id, known)
                        later = await try_read_record(self.records, task_id)
                        if later is None or later.version <= known:
                            await trio.sleep(RPC_RETRY_INTERVAL_S)
                    finally:
                        del self._version_polls[task_id]
                        poll_done.set()
                record = self.records.get_cached(task_id)
            return WatchResult(
                query.cid, query.tag, describe_version(self.members, record.history[-1])
            )
        return WatchResult(query.cid, query.tag, None)


async def try_read_record(records: RecordClient, task_id: TaskId) -> TaskRecord | None:
    """Read a task's record. Return None if it is missing or the schedulers time out."""
    with suppress(TimedOut):
        return (await records.read(task_id, timeout_s=records.short_timeout_s)).record
    return None


def _has_new_content(record: TaskRecord, after: int, after_digest: str) -> bool:
    if record.manifest is None or record.version <= after:
        return False
    digests = {revision.version: revision.digest for revision in record.history}
    seen = digests.get(after, after_digest)
    if after_digest and record.history[-1].digest != after_digest:
        return True  # A provisional write may have lost to a repeat of an older version.
    return any(revision.digest != seen for revision in record.history if revision.version > after)
