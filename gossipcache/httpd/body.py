"""A fast path for large request bodies, which reads from the socket and bypasses h11."""

import os
import re
import select
import time
from contextlib import suppress

import h11
import trio

BODY_BUFFER_BYTES = 4 * 2**20
"""A request body is yielded in buffers of this size, unless `BODY_FILL_TIMEOUT_S` expires first."""
BODY_FILL_TIMEOUT_S = 0.05
MAX_CHUNK_HEADER_BYTES = 64
_CHUNK_HEADER = re.compile(rb"\r\n([0-9A-Fa-f]{1,16})[ \t]*(;[^\r\n]*)?\r\n")
"""Matches the previous chunk's CRLF and a size line. Kept strict to prevent request smuggling."""


class RawBodyReader:
    """A blocking reader for a request body, to be run in a worker thread.

    Each socket read returns little data, so reading on the event loop would cause many wakeups.

    Args:
        fd: A non-blocking socket.
        size: The Content-Length, or None for chunked encoding (RFC 9112, 7.1).
        buffered: Bytes of a fixed-length body that have already been read from the socket.
    """

    def __init__(self, fd: int, size: int | None, buffered: bytes) -> None:
        self._fd = fd
        self._poller = select.poll()
        self._poller.register(fd, select.POLLIN)
        self._is_chunked = size is None
        self.unparsed = bytearray(b"\r\n" if size is None else buffered)
        """Bytes read but not yet consumed. A leading CRLF lets all chunk headers parse alike."""
        self._remaining_bytes = size or 0
        """Bytes left in the body, or in the current chunk."""
        self._deadline = 0.0
        self.at_eof = False

    def read_into(self, buffer: memoryview) -> int:
        """Fill `buffer` and return the number of bytes read.

        The count is short at the end of the body, or after `BODY_FILL_TIMEOUT_S`. Raises
        `trio.BrokenResourceError` or `h11.RemoteProtocolError`.
        """
        filled, self._deadline = 0, time.monotonic() + BODY_FILL_TIMEOUT_S
        with suppress(BlockingIOError):
            while filled < len(buffer) and self._advance_to_data():
                free = buffer[filled : filled + self._remaining_bytes]
                count = min(len(free), len(self.unparsed))
                if count:
                    free[:count] = self.unparsed[:count]
                    del self.unparsed[:count]
                else:
                    count = self._receive_into(free)
                self._remaining_bytes -= count
                filled += count
        return filled

    def _advance_to_data(self) -> bool:
        """Return whether the body has more data, reading the next chunk header if necessary."""
        while not self._remaining_bytes and not self.at_eof:
            if not self._is_chunked:
                self.at_eof = True
                break
            end = self.unparsed.find(b"\n", 2) + 1
            if end:
                self._remaining_bytes = _parse_chunk_size(bytes(self.unparsed[:end]))
                self.at_eof = not self._remaining_bytes
                del self.unparsed[:end]
            elif len(self.unparsed) > MAX_CHUNK_HEADER_BYTES:
                raise h11.RemoteProtocolError("chunk header too long")
            else:
                head = memoryview(bytearray(MAX_CHUNK_HEADER_BYTES))
                self.unparsed += head[: self._receive_into(head)]
        return not self.at_eof

    def _receive_into(self, buffer: memoryview) -> int:
        """Read into `buffer`. Raises `BlockingIOError` if nothing arrives before the deadline."""
        while True:
            try:
                count = os.readv(self._fd, [buffer])
            except BlockingIOError:
                left_s = self._deadline - time.monotonic()
                if left_s <= 0 or not self._poller.poll(1000 * left_s):
                    raise
            except OSError as error:
                raise trio.BrokenResourceError("connection lost") from error
            else:
                if not count:
                    raise trio.BrokenResourceError("client disconnected")
                return count


def _parse_chunk_size(header: bytes) -> int:
    match = _CHUNK_HEADER.fullmatch(header)
    if match is None:
        raise h11.RemoteProtocolError("invalid chunk header")
    return int(match[1], 16)
