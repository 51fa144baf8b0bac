"""Read a stream of unknown length, keeping its latest bytes so that a transfer can resume."""

from __future__ import annotations

import fcntl
import mmap
import os
import select
import time
from contextlib import suppress

from gossipcache.errors import SourceChanged
from gossipcache.protocol.messages.direct import PART_SIZE_BYTES
from gossipcache.transfer.merkle import hash_leaf

REPLAY_WINDOW_BYTES = 16 * PART_SIZE_BYTES
"""This must exceed what a lost connection discards, which is mostly the two socket buffers."""
FLUSH_INTERVAL_S = 0.1
"""How long to wait for more data before sending an incomplete part."""
_PIPE_CAPACITY_BYTES = 2**20
"""The most that an unprivileged process may request by default; see pipe(7)."""


class ReplayBuffer:
    """A ring buffer that holds the bytes from `start` to `size` of a stream.

    Of each earlier part, only the digest is kept. The methods block, and must not run concurrently.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._ring = memoryview(mmap.mmap(-1, REPLAY_WINDOW_BYTES, mmap.MAP_PRIVATE))
        self._evicted_digests: list[bytes] = []
        self.size = 0
        """The number of bytes read so far."""
        self.is_at_eof = False
        with suppress(OSError):  # A larger pipe lets the producer run while we send.
            fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, _PIPE_CAPACITY_BYTES)

    @property
    def start(self) -> int:
        """The offset of the oldest byte that can still be sent."""
        return len(self._evicted_digests) * PART_SIZE_BYTES

    def get_part(self, offset: int) -> memoryview:
        """Return the bytes from `offset` to the end of its part, as far as they have been read."""
        end = min(self.size, offset - offset % PART_SIZE_BYTES + PART_SIZE_BYTES)
        return self._ring[offset % len(self._ring) :][: max(0, end - offset)]

    def part_matches_digest(self, offset: int, size: int, digest: bytes) -> bool:
        """Return whether the first `size` bytes of the part at `offset` hash to `digest`."""
        if offset < self.start:
            return self._evicted_digests[offset // PART_SIZE_BYTES] == digest
        return hash_leaf(self.get_part(offset)[:size]) == digest

    def fill(self) -> None:
        """Read until the current part is complete, for at most `FLUSH_INTERVAL_S`.

        Raises `SourceChanged` if the stream cannot be read.
        """
        if self.size - self.start == len(self._ring):
            self._evicted_digests.append(hash_leaf(self.get_part(self.start)))
        free = self._ring[self.size % len(self._ring) :]
        free = free[: PART_SIZE_BYTES - self.size % PART_SIZE_BYTES]
        poll = select.poll()
        poll.register(self._descriptor, select.POLLIN)
        deadline = time.monotonic() + FLUSH_INTERVAL_S
        while free:
            left_s = deadline - time.monotonic()
            if left_s <= 0 or not poll.poll(1000 * left_s):
                break
            try:
                count = os.readv(self._descriptor, [free])
            except OSError as error:
                raise SourceChanged(
                    f"cannot read stdin: {error.strerror}", "pipe or redirect data to the command"
                ) from error
            if not count:
                self.is_at_eof = True
                return
            self.size += count
            free = free[count:]
