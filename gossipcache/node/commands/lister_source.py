"""Which names a listing has, and where the lister gets its directories.

A gateway confines them to its token.
"""

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from typing import Protocol

from msgspec.structs import replace

from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.reads import select_reachable
from gossipcache.errors import QuorumLost, TimedOut
from gossipcache.model.ids import MAX_CID_BYTES, derive_task_id, is_listed
from gossipcache.model.results import ClusterEntry, ClusterTasks
from gossipcache.model.warnings import OFFLINE_CAUSE
from gossipcache.node.commands.cluster_listing import ClusterLister
from gossipcache.node.commands.read import ReaderFactory, TaskReader
from gossipcache.node.commands.stat import Inspector
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.requests import ListRequest, TaskQuery

Cursor = tuple[str, str] | None

_SILENCE_HINT = "run 'gossipcache members' to check their state, then try again"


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
    cluster_lister: ClusterLister
    inspector: Inspector
    readers: ReaderFactory

    async def list_entries(self, request: ListRequest) -> ClusterTasks:
        """Return one page of the entries that users see.

        Raises `QuorumLost` or `TimedOut` if the page may be incomplete, and `request` forbids that.
        """
        after = None if request.after_name is None else (request.after_name, request.after_tag)
        page = await self.cluster_lister.list_cluster_tasks(request.prefix, after)
        if page.degraded and request.consistent:
            raise QuorumLost(f"cannot list {request.prefix!r}: {OFFLINE_CAUSE}")
        if request.strict:
            _check_complete(page, request.prefix)
        entries = _select_listed(page, request.tag)
        return replace(page, entries=await self.inspector.census.recount_entries(entries))

    async def list_page(self, prefix: str, after: Cursor) -> tuple[Sequence[ClusterEntry], Cursor]:
        page = await self.cluster_lister.list_cluster_tasks(prefix, after)
        _check_complete(page, prefix)
        return _select_listed(page), page.next

    async def find_many(self, cids: Iterable[str], tag: str) -> list[SignedManifest]:
        heads = await read_heads(self.records, cids, tag)
        if heads is None:
            raise TimedOut("cannot list all names: too few schedulers responded", _SILENCE_HINT)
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


def _check_complete(page: ClusterTasks, prefix: str) -> None:
    if page.silent:
        names = ", ".join(node.name for node in page.silent)
        message = f"cannot list {prefix!r}: no response from schedulers {names}"
        raise TimedOut(message, _SILENCE_HINT)


def _select_listed(page: ClusterTasks, tag: str | None = None) -> tuple[ClusterEntry, ...]:
    listed = (task for task in page.entries if is_listed(task.name, task.retention))
    return tuple(task for task in listed if tag is None or task.tag == tag)
