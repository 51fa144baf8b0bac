"""The part of `stat` that finds and probes the holders of a spread directory's shards."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass

import trio
from msgspec.structs import replace

from gossipcache.errors import EntryNotFound, GossipcacheError, NodeUnreachable, TimedOut
from gossipcache.model.ids import NodeId
from gossipcache.model.results import HolderStatus, StatResult
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S
from gossipcache.net.interface import RpcTransport
from gossipcache.node.commands.holder_probe import (
    PROBE_TIMEOUT_S,
    SHORT_PROBE_DELAY_S,
    probe_holders,
    probe_nodes,
)
from gossipcache.node.commands.read import ReaderFactory, TaskReader
from gossipcache.node.copies.locator import CopyLocator
from gossipcache.node.members import Members
from gossipcache.node.names.not_found import not_found_error
from gossipcache.node.spread.census import ShardCensus, ShardCopies, sum_sizes
from gossipcache.node.spread.reader import SpreadReader
from gossipcache.node.spread.shards import make_gone_error, rename_error
from gossipcache.protocol.manifest import Manifest, SignedManifest
from gossipcache.protocol.spread import Shard
from gossipcache.protocol.tar import TaskByteRange
from gossipcache.requests import TaskQuery


@dataclass
class SpreadInspector:
    """Completes the description of a head with its shards, or raises if one is unavailable."""

    transport: RpcTransport
    members: Members
    locator: CopyLocator
    readers: ReaderFactory
    census: ShardCensus
    stat: Callable[..., Awaitable[StatResult]]
    """`Inspector.stat`, for a shard that seems lost."""

    def guard_file(
        self,
        reader: TaskReader,
        file: TaskByteRange | None = None,
        *,
        is_needed: bool,
        delay_s: float = SHORT_PROBE_DELAY_S,
    ) -> AbstractAsyncContextManager[object]:
        """Like `Inspector.guard_read`, for a file in an open directory, if that is spread.

        `file` defaults to the one that is selected.
        """
        blob = reader.blob
        if not (is_needed and isinstance(blob, SpreadReader)):
            return nullcontext()
        if file is None and reader.kind != "file":  # A whole directory is selected.
            return nullcontext()
        part = file or blob.selection

        async def check() -> None:
            if not blob.has_range(part):
                shards = blob.table.select_shards([part])
                await self._check_shards(reader.signed.manifest, shards, LOOKUP_TIMEOUT_S)

        return probe_holders(check, delay_s)

    async def add_all_shards(
        self, result: StatResult, signed: SignedManifest, timeout_s: float
    ) -> StatResult:
        """Describe the shards of the whole version `signed`."""
        with trio.move_on_after(timeout_s) as scope:
            shards = await self.census.list_shards(signed)
        if scope.cancelled_caught:
            name = signed.manifest.display_name
            raise TimedOut(f"cannot list {name}: timed out after {timeout_s:g} s")
        return await self._add_shards(result, signed.manifest, shards, timeout_s)

    async def add_selected_shards(
        self, result: StatResult, reader: TaskReader, *, local: bool, timeout_s: float
    ) -> StatResult:
        """Describe the shards of a path inside a directory, if that is spread."""
        blob = reader.blob
        if not isinstance(blob, SpreadReader):
            return result
        files = await self.readers.env.workers.run(reader.list_file_ranges)
        is_cached = all(map(blob.has_range, files))
        result = replace(result, local=replace(result.local, complete=is_cached))
        if local:
            if not is_cached:
                raise make_not_cached_error(TaskQuery(result.name, result.tag))
            return result
        try:
            shards = blob.table.select_shards(files)
            return await self._add_shards(result, reader.signed.manifest, shards, timeout_s)
        except NodeUnreachable:
            if not is_cached:  # Otherwise we have these files, although not all of their shards.
                raise
        return replace(result, fewest_copies=1)

    async def _add_shards(
        self, result: StatResult, directory: Manifest, shards: Sequence[Shard], timeout_s: float
    ) -> StatResult:
        """Count `shards` as the pieces of a spread directory, and list the holders of any."""
        if not shards:  # Empty files are all in the listing.
            return result
        copies, unreachable = await self._check_shards(directory, shards, timeout_s)
        fewest_copies = min(result.fewest_copies or 1, max(1, copies.count_fewest(unreachable)))
        holders = [
            HolderStatus(
                node=node.hex(),
                name=self.members.get_name(node),
                address=self.members.format_address(node),
                pieces=len(share),
                complete=len(share) == len(shards),
                reachable=node not in unreachable,
                size=sum_sizes(share),
            )
            for node, share in copies.group_by_node().items()
        ]
        warnings = ("a part of it has only one copy",) if fewest_copies == 1 else ()
        return replace(
            result,
            piece_size=max(shard.size for shard in shards),
            pieces=len(shards),
            holders=tuple(holders),
            fewest_copies=fewest_copies,
            warnings=result.warnings or warnings,
        )

    async def _check_shards(
        self, directory: Manifest, shards: Sequence[Shard], timeout_s: float
    ) -> tuple[ShardCopies, frozenset[NodeId]]:
        """Return the holders, and those that are unreachable. Raises unless each shard has one."""
        copies, me = await self.census.find_copies(shards), self.members.node_id
        others = [node for node in copies.group_by_node() if node != me]
        probed = [node for node in others if not self.transport.is_reachable(node)]
        # Any of them may have the only copy of a shard, so none is cut short.
        faults = await probe_nodes(self.locator, self.transport, probed, PROBE_TIMEOUT_S)
        unreachable = {fault.parent for fault in faults}
        for shard in copies.list_lost(unreachable):
            try:  # This waits for an announcement that is due, or explains the loss.
                found = await self.stat(replace(shard.query, blob_id=None), timeout_s=timeout_s)
            except EntryNotFound as error:
                raise make_gone_error(directory) from error
            except GossipcacheError as error:
                rename_error(error, shard, directory)
                raise
            complete = (item.node for item in found.holders if item.complete)
            copies.holders[shard] = [NodeId(bytes.fromhex(node)) for node in complete]
        return copies, frozenset(unreachable)


def make_not_cached_error(query: TaskQuery) -> GossipcacheError:
    hint = "omit `local` to use the other nodes too"
    return not_found_error(query, "it is not fully cached on this node", hint)
