"""Where the lister gets its names and directories. A gateway confines them to its token."""

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from typing import Protocol

from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.reads import select_reachable
from gossipcache.errors import TimedOut
from gossipcache.model.ids import MAX_CID_BYTES, derive_task_id, is_listed
from gossipcache.model.results import ClusterEntry
from gossipcache.node.commands.read import ReaderFactory, TaskReader
from gossipcache.node.commands.stat import Inspector
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.requests import TaskQuery

Cursor = tuple[str, str] | None


class NameSource(Protocol):
    """Each method raises rather than leave something out."""

    async def list_page(self, prefix: str, after: Cursor) -> tuple[Sequence[ClusterEntry], Cursor]:
        """Return one page of the tasks under `prefix`, and the name and tag at which it ends."""

    async def find_many(self, cids: Iterable[str], tag: str) -> list[SignedManifest]:
        """Return the manifests of those of `cids` that exist, in the same order."""

    def open_directory(self, query: TaskQuery) -> AbstractAsyncContextManager[TaskReader]:
        """Open a directory without downloading its files."""


@dataclass
class ClusterNames:
    """The `NameSource` of the node's own users, who may see every name."""

    records: RecordClient
    inspector: Inspector
    readers: ReaderFactory

    async def list_page(self, prefix: str, after: Cursor) -> tuple[Sequence[ClusterEntry], Cursor]:
        page = await self.inspector.list_cluster_tasks(prefix, after)
        if page.silent:
            raise _make_silence_error()
        return [task for task in page.entries if is_listed(task.name, task.retention)], page.next

    async def find_many(self, cids: Iterable[str], tag: str) -> list[SignedManifest]:
        heads = await read_heads(self.records, cids, tag)
        if heads is None:
            raise _make_silence_error()
        return heads

    @asynccontextmanager
    async def open_directory(self, query: TaskQuery) -> AsyncIterator[TaskReader]:
        async with (
            self.inspector.guard_read(query, is_needed=True),
            self.readers.open_reader(query, prefetch=False, may_evict=False) as reader,
        ):
            yield reader


async def read_heads(
    records: RecordClient, cids: Iterable[str], tag: str
) -> list[SignedManifest] | None:
    """Return the manifests of some names in one round trip, or None if a record is unreachable."""
    task_ids = [derive_task_id(cid, tag) for cid in cids if 0 < len(cid.encode()) <= MAX_CID_BYTES]
    reads = select_reachable(await records.read_many(task_ids))
    if len(reads) < len(task_ids):
        return None
    heads = (reads[task_id].head for task_id in task_ids)
    return [head for head in heads if head is not None]


def _make_silence_error() -> TimedOut:
    return TimedOut(
        "cannot list all names: too few schedulers responded",
        "run 'gossipcache members' to check their state, then try again",
    )
