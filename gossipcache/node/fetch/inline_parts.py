"""Transfer a blob of up to 256 KiB over the control connection, in parts of 64 KiB.

Such a blob is a single piece, so a session with the scheduler would cost more than the transfer.
But other messages wait behind the parts, and every reader takes a whole copy. A reader therefore
keeps few parts in flight, and a holder leaves a blob that is in demand to the swarm.

A slow link is no reason for a download, whose many connections would starve each other there.

One long message would stall all others on a slow link, and raise the memory of each connection.
"""

import math
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Literal, NamedTuple

import trio
from cachetools import LRUCache, TTLCache

from gossipcache.errors import (
    Busy,
    EntryNotFound,
    GossipcacheError,
    NodeUnreachable,
    ProtocolError,
    TimedOut,
)
from gossipcache.model.ids import BlobId, NodeId
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.node.batcher import Batcher
from gossipcache.protocol.messages.transfer import (
    MAX_INLINE_BLOB_BYTES,
    MAX_INLINE_CONTENT_BYTES,
    InlinePartRequest,
    InlinePartResponse,
    InlineRangesRequest,
)
from gossipcache.system.concurrency import Notifier, map_concurrent
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.limits import TransferLimits
from gossipcache.transfer.store.reader import BlobReader
from gossipcache.transfer.store.rows import Reference

MIN_WINDOW_PARTS, MAX_WINDOW_PARTS = 2, 16
TARGET_DELAY_S = 0.25
"""A part that takes longer shrinks the window, and any other grows it, as in LEDBAT (RFC 6817)."""
PART_TIMEOUT_S = 10.0
"""A part may share a slow uplink with those of many readers."""
MAX_SILENCE_S = 1.0
"""After this long without any part, a reader looks for another holder, but goes on waiting."""
GROUP_COMMIT_DELAY_S = 0.05
"""How long a complete blob waits for others that are in flight."""
OFFER_TTL_S = 1.0
"""For how long a blob that was offered to one node is not offered to another."""
MAX_THROTTLE_S = 1.0
"""Behind a longer wait for `upload_rate`, a download is better, because it reports its wait."""
MAX_TABLE_ENTRIES = 4096


class PartSource(NamedTuple):
    """A node that has offered a blob in parts, and some other holders of that blob."""

    holder: NodeId
    others: tuple[NodeId, ...]


@dataclass
class InlinePartClient:
    """Requests parts, within a window for each holder."""

    transport: RpcTransport
    limits: TransferLimits

    def __post_init__(self) -> None:
        self._windows = LRUCache[NodeId, trio.CapacityLimiter](MAX_TABLE_ENTRIES)
        self._window_drained = Notifier()
        self._sent_at: dict[NodeId, list[float]] = {}
        """When each request that is in flight to a holder was sent, oldest first."""
        self._answered_at = LRUCache[NodeId, float](MAX_TABLE_ENTRIES)

    def is_silent(self, holder: NodeId) -> bool:
        """Return whether `holder` owes us parts, and has sent none for unusually long."""
        if holder not in self._sent_at:
            return False
        since = max(self._sent_at[holder][0], self._answered_at.get(holder, -math.inf))
        patience_s = self.transport.round_trips.extend(MAX_SILENCE_S, holder)
        return trio.current_time() - since >= patience_s

    async def fetch(self, source: PartSource, blob_id: BlobId, size: int) -> bytes:
        """Return the unverified content of a blob.

        Raises `Busy` if a download could be faster, or else the error of the first failed part.
        """
        holder, has_started = source.holder, False
        window = self._windows.setdefault(holder, trio.CapacityLimiter(MIN_WINDOW_PARTS))

        async def fetch_part(offset: int) -> bytes:
            nonlocal has_started
            async with window:
                self._check_window(holder, window)
                # A transfer that has started goes on, or its first parts would be sent twice.
                if not has_started and self._has_faster_holder(source):
                    raise Busy("another holder may be faster")
                has_started = True
                part_bytes = min(size - offset, MAX_INLINE_CONTENT_BYTES)
                await self.limits.throttle(self.limits.download, part_bytes)
                request = InlinePartRequest(blob_id=blob_id, offset=offset)
                return await self._send_request(holder, request, window)

        offsets = range(0, size, MAX_INLINE_CONTENT_BYTES)
        parts = await map_concurrent(offsets, fetch_part)
        # Blobs that are returned together are stored together, which shares their syncs.
        if window.borrowed_tokens:
            with trio.move_on_after(GROUP_COMMIT_DELAY_S):
                await self._window_drained.wait()
        else:
            self._window_drained.notify_all()
        return b"".join(parts)

    async def fetch_ranges(
        self, holder: NodeId, blob_id: BlobId, ranges: Sequence[tuple[int, int]]
    ) -> bytes:
        """Return the unverified content of ranges that fit in one part."""
        window = self._windows.setdefault(holder, trio.CapacityLimiter(MIN_WINDOW_PARTS))
        async with window:
            self._check_window(holder, window)
            await self.limits.throttle(self.limits.download, sum(size for _, size in ranges))
            request = InlineRangesRequest(blob_id=blob_id, ranges=tuple(ranges))
            return await self._send_request(holder, request, window)

    def _check_window(self, holder: NodeId, window: trio.CapacityLimiter) -> None:
        if self._windows.get(holder) is not window:
            raise NodeUnreachable("an earlier request for a part has failed")

    def _has_faster_holder(self, source: PartSource) -> bool:
        is_slow = self.transport.round_trips.is_slow
        return is_slow(source.holder) and not all(map(is_slow, source.others))

    async def _send_request(
        self,
        holder: NodeId,
        request: InlinePartRequest | InlineRangesRequest,
        window: trio.CapacityLimiter,
    ) -> bytes:
        sent_at = trio.current_time()
        self._sent_at.setdefault(holder, []).append(sent_at)
        try:
            response = await self.transport.request(
                holder, request, InlinePartResponse, PART_TIMEOUT_S
            )
        except NodeUnreachable, TimedOut:
            # The reads that wait for this holder give up together, instead of each in turn.
            self._windows.pop(holder, None)
            raise
        finally:
            self._sent_at[holder].remove(sent_at)
            if not self._sent_at[holder]:
                del self._sent_at[holder]
        self._answered_at[holder] = trio.current_time()
        if trio.current_time() - sent_at > TARGET_DELAY_S:
            window.total_tokens = max(window.total_tokens - 1, MIN_WINDOW_PARTS)
        else:
            window.total_tokens = min(window.total_tokens + 1, MAX_WINDOW_PARTS)
        return response.data


@dataclass(slots=True)
class _Offer:
    requester: NodeId
    state: Literal["open", "accepted", "withdrawn"] = "open"


@dataclass
class InlinePartServer:
    """Offers blobs and serves their parts, within the upload limits."""

    env: Env
    metrics: Metrics
    reader: BlobReader
    limits: TransferLimits
    batcher: Batcher

    def __post_init__(self) -> None:
        self._offers = TTLCache[BlobId, _Offer](MAX_TABLE_ENTRIES, OFFER_TTL_S, trio.current_time)

    def try_offer(self, reference: Reference, requester: NodeId) -> bool:
        """Offer a blob to `requester` and return True, unless it should be downloaded."""
        upload = self.limits.upload
        if upload.rate is not None:
            backlog_s = upload.consume(0, trio.current_time())
            if backlog_s + reference.size / upload.rate > MAX_THROTTLE_S:
                return False
        offer = self._offers.setdefault(reference.blob_id, _Offer(requester))
        if offer.requester != requester and offer.state == "open":
            # The swarm would take as many copies from us without this reader as with it.
            offer.state = "withdrawn"
        return offer.requester == requester and offer.state != "withdrawn"

    async def handle_request(self, peer: Peer, request: InlinePartRequest) -> InlinePartResponse:
        data = await self.batcher.submit("read parts", self._read_parts, request)
        offer = self._offers.get(request.blob_id)
        if offer is not None and offer.requester == peer.node_id:
            if offer.state == "withdrawn":
                raise Busy("other nodes want the content too")
            offer.state = "accepted"
        return await self._respond(peer, data)

    async def handle_ranges(self, peer: Peer, request: InlineRangesRequest) -> InlinePartResponse:
        if sum(size for _, size in request.ranges) > MAX_INLINE_CONTENT_BYTES:
            raise ProtocolError("the ranges do not fit in one response")
        data = await self.batcher.submit("read ranges", self._read_all_ranges, request)
        return await self._respond(peer, data)

    async def _respond(self, peer: Peer, data: bytes) -> InlinePartResponse:
        if not data:
            raise EntryNotFound("the content cannot be read on this node")
        async with self.limits.upload_slot(peer.node_id):
            await self.limits.throttle(self.limits.upload, len(data))
        self.metrics.inline_sent_bytes.inc(len(data))
        self.metrics.sent.add(len(data))
        return InlinePartResponse(data=data)

    async def _read_all_ranges(self, requests: list[InlineRangesRequest]) -> list[bytes]:
        return await self.env.workers.run(lambda: list(map(self._read_ranges, requests)))

    def _read_ranges(self, request: InlineRangesRequest) -> bytes:
        """Read ranges, or nothing, like `_read_part`."""
        reader, blob_id = self.reader, request.blob_id
        if not reader.catalog.is_referenced(blob_id):
            return b""
        try:
            with reader.catalog.protect(blob_id), closing(reader.open_complete(blob_id)) as file:
                blob_bytes = reader.catalog.get_blob(blob_id).size
                if any(offset + size > blob_bytes for offset, size in request.ranges):
                    return b""
                return b"".join(file.read_at(offset, size) for offset, size in request.ranges)
        except GossipcacheError, OSError:
            self.metrics.piece_read_errors.inc()
            return b""

    async def _read_parts(self, requests: list[InlinePartRequest]) -> list[bytes]:
        return await self.env.workers.run(lambda: list(map(self._read_part, requests)))

    def _read_part(self, request: InlinePartRequest) -> bytes:
        """Read a part, or nothing. If it is corrupt, the download that follows reports that."""
        reader, blob_id = self.reader, request.blob_id
        try:
            with reader.catalog.protect(blob_id), closing(reader.open_complete(blob_id)) as file:
                if file.size() > MAX_INLINE_BLOB_BYTES:
                    return b""
                return file.read_at(request.offset, MAX_INLINE_CONTENT_BYTES)
        except GossipcacheError, OSError:
            self.metrics.piece_read_errors.inc()
            return b""
