"""Fetch just the bytes of small files of a directory, for reads that bypass the store.

A download takes whole pieces, which can be hundreds of times the size of a file. It needs them for
the Merkle tree. Here, each file is checked against its digest in the verified listing instead.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio
from cachetools import TTLCache

from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import BlobId, NodeId
from gossipcache.node.fetch.inline_fetch import InlineFetcher
from gossipcache.node.progress import ProgressTracker
from gossipcache.protocol.blob import USUAL_PIECE_BYTES
from gossipcache.protocol.manifest import Manifest
from gossipcache.protocol.messages.records import MAX_TASKS_PER_MESSAGE
from gossipcache.protocol.messages.transfer import MAX_INLINE_CONTENT_BYTES
from gossipcache.protocol.tar import TaskByteRange
from gossipcache.system.concurrency import map_concurrent
from gossipcache.transfer.merkle import hash_leaf
from gossipcache.transfer.store.rows import Reference

HOLDERS_TTL_S = 10.0
"""How long we keep a blob's holders, and so how long one that has failed is left alone."""
MAX_CACHED_BLOBS = 256
MAX_ATTEMPTS = 2


def is_small_member(file: TaskByteRange, manifest: Manifest) -> bool:
    """Return whether `file` is a file of a directory whose pieces would cost twice its size."""
    return file.digest is not None and file.size <= min(manifest.piece_size, USUAL_PIECE_BYTES)


@dataclass
class MemberFetcher:
    """Requests files of a directory from one of its holders, over the control connection."""

    inline: InlineFetcher

    def __post_init__(self) -> None:
        self._holders = TTLCache[BlobId, list[NodeId]](
            MAX_CACHED_BLOBS, HOLDERS_TTL_S, trio.current_time
        )

    async def fetch(
        self, reference: Reference, members: Sequence[TaskByteRange], tracker: ProgressTracker
    ) -> list[bytes] | None:
        """Return the verified content of each file, or None if they have to be downloaded."""
        holders = self._holders.get(reference.blob_id)
        if holders is None:
            holders = list(await self.inline.find_holders(reference.task_id))
            self._holders[reference.blob_id] = holders
        for _ in range(MAX_ATTEMPTS):
            holder = self._choose_holder(holders)
            if holder is None:
                break
            with suppress(GossipcacheError):  # An older node does not know the request.
                contents = await self._fetch_from(holder, reference.blob_id, members)
                if contents is not None:
                    tracker.add_direct(holder, sum(map(len, contents)))
                    return contents
            if holder in holders:  # A concurrent read may have removed it.
                holders.remove(holder)
        return None

    def _choose_holder(self, holders: Sequence[NodeId]) -> NodeId | None:
        membership, is_slow = self.inline.membership, self.inline.transport.round_trips.is_slow

        def rank(node: NodeId) -> tuple[bool, bool]:
            """Put our own zone first, and within a zone the nodes that are not slow."""
            return membership.zone_of(node) != membership.me.zone, is_slow(node)

        alive = list(filter(membership.is_alive, holders))
        if not alive:
            return None
        best_rank = min(map(rank, alive))
        return self.inline.env.rng.choice([node for node in alive if rank(node) == best_rank])

    async def _fetch_from(
        self, holder: NodeId, blob_id: BlobId, members: Sequence[TaskByteRange]
    ) -> list[bytes] | None:
        fetch = partial(self.inline.part_client.fetch_ranges, holder, blob_id)
        parts = await map_concurrent(list(_split_into_requests(members)), fetch)
        data, metrics = b"".join(parts), self.inline.metrics
        contents, offset = [], 0
        for member in members:
            contents.append(data[offset : offset + member.size])
            offset += member.size
            if hash_leaf(contents[-1]) != member.digest:
                metrics.inline_files_rejected.inc()
                return None
        metrics.inline_received_bytes.inc(offset)
        metrics.received.add(offset)
        return contents


def _split_into_requests(members: Sequence[TaskByteRange]) -> Iterator[list[tuple[int, int]]]:
    """Yield the offsets and sizes for each request. A file may continue in the next one."""
    ranges: list[tuple[int, int]] = []
    free_bytes = MAX_INLINE_CONTENT_BYTES
    for member in members:
        offset = member.offset
        while offset < member.end:
            size = min(member.end - offset, free_bytes)
            ranges.append((offset, size))
            offset += size
            free_bytes -= size
            if not free_bytes or len(ranges) == MAX_TASKS_PER_MESSAGE:
                yield ranges
                ranges, free_bytes = [], MAX_INLINE_CONTENT_BYTES
    if ranges:
        yield ranges
