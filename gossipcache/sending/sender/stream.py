"""Send files to one host inside its SSH connection, which needs no node on either side.

Each file is read once, and leaves while it is being hashed. Large files travel in blocks, and the
others in batches. If the host may have one of those, we `Probe` for it a little ahead of sending.
"""

import math
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import trio
from blake3 import blake3
from msgspec.structs import replace

from gossipcache.errors import ProtocolError
from gossipcache.protocol.layout import is_run_boundary
from gossipcache.sending.sender.link import HostLink
from gossipcache.sending.sender.source import Source
from gossipcache.ssh.messages.send import (
    BLOCK_BYTES,
    MAX_BATCH_FILES,
    NO_DATA,
    Batch,
    Block,
    EndOfStream,
    FeedOptions,
    Found,
    Prepare,
    Probe,
    Receiving,
    Reusable,
    hash_batch,
)
from gossipcache.system.compression import AdaptiveCompressor

MAX_PROBES_AHEAD = 16
"""Hides the round trip of a probe, and bounds the content that waits for the answers."""
MIN_COPIED_BYTES = 1024
"""A smaller file is cheaper to send again than to copy on the host."""
MIN_BATCH_BYTES = BLOCK_BYTES // 2
"""On average a batch is twice as long."""
RATE_SAMPLE_BYTES = 2 * 2**20
"""ssh takes data in bursts of about this size, which is that of its window."""
_ZEROS = bytes(BLOCK_BYTES)


@dataclass(slots=True)
class _Chunk:
    message: Batch | Block
    probe: Probe | None = None


class StreamSender:
    """The stream of one login.

    Args:
        kept: The position of a file that the host keeps, for each distinct digest.
    """

    def __init__(
        self,
        source: Source,
        link: HostLink,
        host_index: int,
        plan: Prepare,
        kept: Mapping[bytes, int],
        options: FeedOptions,
    ) -> None:
        self._source = source
        self._link = link
        self._host_index = host_index
        self._plan = plan
        self._unsent: list[int] = []
        self._present = dict(kept)
        self._upload_rate = options.upload_rate
        self._compressor = AdaptiveCompressor() if options.compression else None
        self._meter = _LinkMeter()
        self._reusable = Reusable()
        self._has_reusable = trio.Event()
        self._add_answer, self._answers = trio.open_memory_channel[Found](MAX_PROBES_AHEAD + 1)

    async def run(self) -> None:
        """Send the files. Another task must pass the host's messages to the `on_` methods."""
        if self._plan.is_resumable:
            await self._has_reusable.wait()
        await trio.to_thread.run_sync(self._send_chunks)
        shortfall = await trio.to_thread.run_sync(self._source.record_shortfall, self._unsent)
        await self._link.send(EndOfStream(shortfall))

    def on_reusable(self, reusable: Reusable) -> None:
        self._reusable = reusable
        self._has_reusable.set()

    def on_found(self, answer: Found) -> None:
        try:
            self._add_answer.send_nowait(answer)
        except trio.WouldBlock:
            raise ProtocolError("invalid message: it answers no probe") from None

    def on_receiving(self, report: Receiving) -> None:
        self._meter.is_host_busy = report.has_backlog

    # These methods run in a thread.

    def _send_chunks(self) -> None:
        waiting: deque[_Chunk] = deque()
        for chunk in self._read_chunks():
            if chunk.probe is not None:
                trio.from_thread.run(self._link.send, chunk.probe)
            waiting.append(chunk)
            while waiting and (waiting[0].probe is None or len(waiting) > MAX_PROBES_AHEAD):
                self._send_chunk(waiting.popleft())
        while waiting:
            self._send_chunk(waiting.popleft())

    def _send_chunk(self, chunk: _Chunk) -> None:
        message = chunk.message
        if chunk.probe is not None:
            origin = trio.from_thread.run(self._answers.receive).origin
            if origin is not None:
                message = replace(message, encoding=origin, data=NO_DATA)
        if message.data and self._compressor is not None:
            rate = self._upload_rate or self._meter.take_sample()
            body = self._compressor.compress(message.data, rate)
            if body is not None:
                message = replace(message, encoding="compressed", data=memoryview(body))
        started_at = time.monotonic()
        trio.from_thread.run(self._link.send, message)
        self._meter.record(len(message.data), time.monotonic() - started_at)

    def _read_chunks(self) -> Iterator[_Chunk]:
        # Large files go first, so that the disk writes them while the host creates the others.
        source = self._source
        large = [at for at in self._plan.streamed if source.get_size(at) >= BLOCK_BYTES]
        present_sizes = set(map(source.get_size, self._present.values())) if large else set()
        for position in large:
            size = source.get_size(position)
            source.open_files.hold(self._host_index, [source.get_version(position)], force=True)
            # Only a file that may be a copy is worth reading twice.
            digest = source.find_digest(position) if size in present_sizes else None
            present_sizes.add(size)
            if digest is not None and digest in self._present:
                yield self._build_batch({}, [], {position: digest})
            else:
                yield from self._read_blocks(position, size)
            self._release([position])
        for group in self._group_small_files():
            yield self._read_batch(group)
            self._release(group)

    def _release(self, positions: Sequence[int]) -> None:
        # A host that loses a part logs in again, and then needs its stream once more.
        if len(self._plan.streamed) == len(self._plan.needed):
            versions = map(self._source.get_version, positions)
            self._source.open_files.release(self._host_index, versions)

    def _read_blocks(self, position: int, size: int) -> Iterator[_Chunk]:
        hasher, version = blake3(), self._source.get_version(position)
        for offset in range(0, size, BLOCK_BYTES):
            data = version.read(offset, min(BLOCK_BYTES, size - offset))
            if data is None:
                self._unsent.append(position)
                return
            hasher.update(data)
            digest = b""
            if offset + len(data) == size:
                digest = hasher.digest()
                if not self._source.confirm_digest(position, digest):
                    self._unsent.append(position)
                    return
                self._present[digest] = position
            if _ZEROS.startswith(data):
                yield _Chunk(Block(position, offset, digest, "zeros"))
                continue
            chunk = _Chunk(Block(position, offset, digest, "plain", memoryview(data)))
            if offset < self._reusable.sizes.get(position, 0):
                chunk.probe = Probe(blake3(data).digest(), position, offset)
            yield chunk

    def _group_small_files(self) -> Iterator[list[int]]:
        """End each group where its paths say so. An edit between two runs then costs one batch."""
        group: list[int] = []
        size_bytes = 0
        for position in self._plan.streamed:
            entry = self._source.get_entry(position)
            if entry.size >= BLOCK_BYTES:
                continue
            group.append(position)
            size_bytes += entry.size
            is_full = len(group) == MAX_BATCH_FILES or size_bytes >= 2 * BLOCK_BYTES
            if is_full or (entry.size and is_run_boundary(entry, size_bytes, MIN_BATCH_BYTES)):
                yield group
                group, size_bytes = [], 0
        if group:
            yield group

    def _read_batch(self, group: Sequence[int]) -> _Chunk:
        source = self._source
        digests: dict[int, bytes] = {}
        copies: dict[int, bytes] = {}
        contents = []
        for position in group:
            content = source.get_version(position).read(0, source.get_size(position))
            if content is None:
                self._unsent.append(position)
                continue
            digest = blake3(content).digest()
            if not source.confirm_digest(position, digest):
                self._unsent.append(position)
                continue
            if digest in self._present and len(content) >= MIN_COPIED_BYTES:
                copies[position] = digest
            else:
                self._present[digest] = position
                digests[position] = digest
                contents.append(content)
        return self._build_batch(digests, contents, copies)

    def _build_batch(
        self, digests: Mapping[int, bytes], contents: Sequence[bytes], copies: dict[int, bytes]
    ) -> _Chunk:
        digest = hash_batch(digests.values())
        batch = Batch(tuple(digests), copies, digest, "plain", memoryview(b"".join(contents)))
        return _Chunk(batch, Probe(digest) if self._reusable.has_batches and contents else None)


class _LinkMeter:
    """Estimates the rate of the link from the time for which writes to ssh block."""

    def __init__(self) -> None:
        self.is_host_busy = False
        self._size_bytes = 0
        self._blocked_s = 0.0

    def record(self, size_bytes: int, blocked_s: float) -> None:
        self._size_bytes += size_bytes
        self._blocked_s += blocked_s

    def take_sample(self) -> float | None:
        """Return a sample for `AdaptiveCompressor`."""
        if self._size_bytes < RATE_SAMPLE_BYTES:
            return None
        is_link_limit = self._blocked_s > 0 and not self.is_host_busy
        rate = self._size_bytes / self._blocked_s if is_link_limit else math.inf
        self._size_bytes, self._blocked_s = 0, 0.0
        return rate
