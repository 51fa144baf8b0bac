"""The `verify` command."""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from operator import attrgetter

from msgspec.structs import replace

from gossipcache.dht.records.client import RecordClient
from gossipcache.errors import GossipcacheError, IntegrityError, NodeUnreachable
from gossipcache.model.ids import BlobId, TaskId
from gossipcache.model.results import CorruptTask, UncheckedTask, VerifyResult
from gossipcache.node.fetch.fetcher import Fetcher
from gossipcache.node.names.resolver import Resolver
from gossipcache.node.space.manager import Priority
from gossipcache.node.spread.census import ShardCensus
from gossipcache.protocol.messages.records import TaskName
from gossipcache.requests import TaskQuery
from gossipcache.system.concurrency import for_each_concurrent, result_or_error
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference

_log = logging.getLogger(__name__)

MAX_CONCURRENT_REPAIRS = 16


@dataclass
class TaskVerifier:
    """Hashes stored content on request, and repairs it."""

    records: RecordClient
    catalog: Catalog
    fetcher: Fetcher
    resolver: Resolver
    census: ShardCensus

    async def verify(self, query: TaskQuery | None) -> VerifyResult:
        """Hash one task or all of them, and download corrupt pieces again."""
        shards = await self.census.list_stored_shards()
        if query is None:
            references = self.catalog.list_unexpired(self.records.clock.confirmed_time())
            names = {task_id: item.name for task_id, item in shards.items()}
        else:
            name = TaskName(query.cid, query.tag)
            parts = [
                item.reference for item in shards.values() if name in item.list_current_names()
            ]
            has_entry = not parts or self.catalog.find_current(query.task_id)
            references = [self.resolver.get_local(query), *parts] if has_entry else parts
            names = {item.task_id: name for item in parts}
        outcomes: dict[BlobId, tuple[int, ...] | GossipcacheError] = {}
        damaged: list[tuple[Reference, tuple[int, ...]]] = []
        unchecked: list[UncheckedTask] = []
        for item in references:
            if item.blob_id not in outcomes:
                find_lost = partial(self._find_lost_pieces, item.blob_id)
                outcomes[item.blob_id] = await result_or_error(find_lost)
            outcome = outcomes[item.blob_id]
            if isinstance(outcome, GossipcacheError):
                unchecked.append(
                    UncheckedTask(*_get_names(item, names), outcome.code, outcome.message)
                )
            elif outcome:
                damaged.append((item, outcome))
        corrupt: list[CorruptTask] = []

        async def repair(found: tuple[Reference, tuple[int, ...]]) -> None:
            reference, pieces = found
            error = await repair_blob(self.fetcher, reference)
            is_lost = isinstance(error, NodeUnreachable | IntegrityError)
            cause = "" if error is None else error.message
            corrupt.append(
                CorruptTask(*_get_names(reference, names), pieces, error is None, is_lost, cause)
            )

        await for_each_concurrent(damaged, repair, limit=MAX_CONCURRENT_REPAIRS)
        corrupt.sort(key=attrgetter("name", "tag"))
        unchecked.sort(key=attrgetter("name", "tag"))
        checked = {_get_names(item, names) for item in references}
        checked -= {(item.name, item.tag, item.entry_id) for item in unchecked}
        return VerifyResult(len(checked), _merge_corrupt_parts(corrupt), tuple(unchecked))

    async def _find_lost_pieces(self, blob_id: BlobId) -> tuple[int, ...]:
        """Verify a blob, and return its corrupt pieces, including those found earlier."""
        corrupt = await self.fetcher.drop_corrupt_pieces(blob_id)
        blob = self.catalog.find_blob(blob_id)
        if blob is not None and blob.state == "partial" and blob.has_lost_pieces:
            return tuple(sorted({*corrupt, *blob.have.missing()}))
        return corrupt


async def repair_blob(fetcher: Fetcher, reference: Reference) -> GossipcacheError | None:
    """Download the missing pieces of a blob, and return the error if that fails."""
    outcome = await result_or_error(partial(fetcher.fetch_blob, reference, Priority.CACHE))
    if not isinstance(outcome, GossipcacheError):
        return None
    fields = {"entry_id": reference.task_id, "cause": outcome.message}
    _log.warning("cannot repair corrupt file", extra={"fields": fields})
    return outcome


def _get_names(
    reference: Reference, shard_names: Mapping[TaskId, TaskName]
) -> tuple[str, str, str]:
    """Return the name, the tag and the id of a task, or of a shard's directory."""
    if (name := shard_names.get(reference.task_id)) is not None:
        return name.cid, name.tag, name.task_id.hex()
    manifest = reference.signed.manifest
    return manifest.cid, manifest.tag, reference.task_id.hex()


def _merge_corrupt_parts(corrupt: Sequence[CorruptTask]) -> tuple[CorruptTask, ...]:
    """Report a spread directory once, with the worst outcome among its shards."""
    merged: dict[str, CorruptTask] = {}
    for item in corrupt:
        known = merged.get(item.entry_id, replace(item, bad=()))
        worst = max(known, item, key=lambda part: (part.lost, not part.repaired))
        merged[item.entry_id] = replace(worst, bad=known.bad + item.bad)
    return tuple(merged.values())
