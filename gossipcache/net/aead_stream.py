"""An AES-256-GCM record layer over TCP, used for piece channels.

The `ssl` module returns at most 16 KiB per call and reacquires the GIL each time, which is too slow
for bulk data. Here a worker thread encrypts or decrypts records of up to 512 KiB and wakes the
event loop once per piece. The keys are exchanged inside TLS 1.3 (see `gossipcache.net.tls`).

A record is `length (4 bytes) ‖ ciphertext ‖ tag (16 bytes)`, with the length as associated data.
The nonce is derived from an implicit sequence number, as in RFC 8446, section 5.3, so a modified,
replayed, dropped or reordered record fails authentication. Truncation is detected one layer up, by
the missing WebSocket close frame.
"""

from __future__ import annotations

import hmac
import os
import select
import time
from collections.abc import Callable
from functools import partial

import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from gossipcache.system.env import EMPTY_BUFFER, ByteStream
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.sockets import TcpStream

MAX_RECORD_BYTES = 512 * 1024
"""Maximum plaintext size of a record."""
RECORDS_PER_KEY = 2**17
"""Rekey after this many records, which is at most 64 GiB per direction."""
_LENGTH_PREFIX_BYTES, _TAG_BYTES, _NONCE_BYTES = 4, 16, 12
_SMALL_IO_THRESHOLD_BYTES = 64 * 1024
"""Below this size, reads skip the worker thread and writes are merged with the next record."""
_READ_AHEAD_BYTES = 4 * 1024
"""Extra bytes to read after a record, enough for the next length field and piece header."""
_POLL_TIMEOUT_MS = 20
"""How long a worker thread polls the socket before handing the wait back to the event loop."""
_THREAD_TIME_SLICE_S = 0.1
"""How long a worker thread may keep waiting for data before we check for cancellation."""
_PROGRESS_INTERVAL_S = 1.0
"""How often to report progress within a record, so that a slow link does not look stalled."""


_MAX_POOLED_BUFFERS = 4
_buffer_pool: list[tuple[memoryview, memoryview]] = []
"""Reusable (plaintext, ciphertext) buffers. Allocating a record costs as much as encrypting it."""


class _RecordCipher:
    """The key, IV and sequence number for one direction of a stream."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._sequence_number = 0
        self._rekey()

    def _rekey(self) -> None:
        self._cipher = AESGCM(_hkdf_expand(self._secret, b"key"))
        self._iv = int.from_bytes(_hkdf_expand(self._secret, b"iv")[:_NONCE_BYTES])
        self._secret = _hkdf_expand(self._secret, b"next")

    def _next_nonce(self) -> bytes:
        if self._sequence_number and self._sequence_number % RECORDS_PER_KEY == 0:
            self._rekey()
        nonce = (self._iv ^ self._sequence_number).to_bytes(_NONCE_BYTES)
        self._sequence_number += 1
        return nonce

    def encrypt(self, plaintext: memoryview, record: memoryview) -> None:
        """Encrypt `plaintext` into `record`, which must have exactly the record's size."""
        length = record[:_LENGTH_PREFIX_BYTES]
        length[:] = len(plaintext).to_bytes(_LENGTH_PREFIX_BYTES)
        self._cipher.encrypt_into(
            self._next_nonce(), plaintext, length, record[_LENGTH_PREFIX_BYTES:]
        )

    def decrypt(self, record: memoryview, plaintext: memoryview) -> None:
        """Decrypt `record` into `plaintext`, or raise `BrokenResourceError` if the tag is wrong."""
        length, ciphertext = record[:_LENGTH_PREFIX_BYTES], record[_LENGTH_PREFIX_BYTES:]
        try:
            self._cipher.decrypt_into(self._next_nonce(), ciphertext, length, plaintext)
        except InvalidTag as error:
            raise trio.BrokenResourceError("record authentication failed") from error


class AeadStream(ByteStream):
    """An encrypted stream that wraps and takes ownership of a TCP stream."""

    def __init__(self, raw: TcpStream, send_secret: bytes, receive_secret: bytes) -> None:
        self.local, self.remote = raw.local, raw.remote
        self._raw = raw
        self._send_cipher, self._receive_cipher = (
            _RecordCipher(send_secret),
            _RecordCipher(receive_secret),
        )
        self._ciphertext = bytearray(_SMALL_IO_THRESHOLD_BYTES)
        self._start = self._end = 0
        """The range of `_ciphertext` that has not been decrypted yet."""
        self._plaintext = EMPTY_BUFFER
        """Decrypted bytes that the caller has not read yet."""

    # Sending. No lock is needed, because the WebSocket layer sends one frame at a time.

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        view = memoryview(data)
        for start in range(0, len(view), MAX_RECORD_BYTES):
            await self._raw.send_all(self._encrypt_record(view[start : start + MAX_RECORD_BYTES]))

    async def wait_send_all_might_not_block(self) -> None:
        await self._raw.wait_send_all_might_not_block()

    async def send_file(self, file: DiskFile, offset: int, count: int, head: bytes = b"") -> None:
        self._raw.set_unsent_limit(2 * MAX_RECORD_BYTES)  # a longer queue would delay urgent pieces
        end = offset + count
        unsent = memoryview(self._encrypt_record(memoryview(head)) if head else b"")
        buffers = _buffer_pool.pop() if _buffer_pool else _allocate_send_buffers()
        while unsent or offset < end:
            work = partial(self._send_until_blocked, file, offset, end, unsent, *buffers)
            offset, unsent = await self._raw.run_with_fd(work)
            if unsent:
                await self._raw.wait_send_all_might_not_block()
        if len(_buffer_pool) < _MAX_POOLED_BUFFERS:
            _buffer_pool.append(buffers)

    def _send_until_blocked(
        self,
        file: DiskFile,
        offset: int,
        end: int,
        unsent: memoryview,
        plaintext: memoryview,
        records: memoryview,
        fd: int,
    ) -> tuple[int, memoryview]:
        """Encrypt and write until the socket would block. Runs in a worker thread.

        Returns the new file offset and the unsent tail of the current record.
        """
        while unsent or offset < end:
            if offset < end and len(unsent) < _SMALL_IO_THRESHOLD_BYTES:
                # Coalesce the piece header, or the tail of the last record, with the next record.
                part = plaintext[: end - offset]
                if file.read_into(offset, part) != len(part):
                    raise OSError("unexpected end of file while sending a piece")
                start = len(unsent)
                records[:start] = unsent
                unsent = records[: start + _compute_record_size(len(part))]
                self._send_cipher.encrypt(part, unsent[start:])
                offset += len(part)
            count = _try_nonblocking_io(lambda: os.write(fd, unsent))  # noqa: B023
            if count is None and not _poll_socket(fd, select.POLLOUT):
                break
            unsent = unsent[count or 0 :]
        return offset, unsent

    def _encrypt_record(self, plaintext: memoryview) -> bytearray:
        record = bytearray(_compute_record_size(len(plaintext)))
        self._send_cipher.encrypt(plaintext, memoryview(record))
        return record

    async def send_eof(self) -> None:
        await self._raw.send_eof()

    # Receiving

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        while not self._plaintext:
            if missing := self._count_missing_bytes():
                into = self._reserve_receive_buffer(missing + _READ_AHEAD_BYTES)
                count = await self._raw.receive_into(into[:missing], into[missing:])
                if not count:
                    return self._check_clean_eof()
                self._end += count
            else:
                self._plaintext = self._decrypt_record()
        count = len(self._plaintext) if max_bytes is None else max_bytes
        data, self._plaintext = self._plaintext[:count], self._plaintext[count:]
        return bytes(data)

    async def receive_into(self, buffer: memoryview, spare: memoryview = EMPTY_BUFFER) -> int:
        if self._plaintext or len(buffer) < _SMALL_IO_THRESHOLD_BYTES:
            data = await self.receive_some(len(buffer))
            buffer[: len(data)] = data
            return len(data)
        while True:
            count = await self._raw.run_with_fd(partial(self._read_and_decrypt_into, buffer))
            if count is not None:
                self.undecrypted_bytes = 0
                return count
            self.undecrypted_bytes = max(0, self._end - self._start - _compute_record_size(0))
            with trio.move_on_after(_PROGRESS_INTERVAL_S):
                await self._raw.wait_readable()

    def _read_and_decrypt_into(self, buffer: memoryview, fd: int) -> int | None:
        """Read and decrypt records into `buffer`. Runs in a worker thread.

        Returns the number of bytes written, 0 at EOF, or None if no complete record has arrived.
        """
        filled, deadline = 0, time.monotonic() + _THREAD_TIME_SLICE_S
        while filled < len(buffer):
            if missing := self._count_missing_bytes():
                into = self._reserve_receive_buffer(missing + _READ_AHEAD_BYTES)
                count = _try_nonblocking_io(lambda: os.readv(fd, [into]))  # noqa: B023
                if count is None:
                    self._raw.set_receive_low_watermark(missing)
                    if time.monotonic() < deadline and _poll_socket(fd, select.POLLIN):
                        continue
                    return filled or None
                if not count:
                    return filled or len(self._check_clean_eof())
                self._end += count
                continue
            size = self._peek_plaintext_size()
            if size <= len(buffer) - filled:
                self._decrypt_record(buffer[filled : filled + size])
                filled += size
            else:
                self._plaintext = self._decrypt_record()
                part = self._plaintext[: len(buffer) - filled]
                buffer[filled:] = part
                self._plaintext = self._plaintext[len(part) :]
                filled += len(part)
        return filled

    def _count_missing_bytes(self) -> int:
        """Return how many more bytes are needed to complete the next record.

        Raises `BrokenResourceError` if the record's length field is out of range.
        """
        buffered = self._end - self._start
        if buffered < _LENGTH_PREFIX_BYTES:
            return _LENGTH_PREFIX_BYTES - buffered
        if not 0 < self._peek_plaintext_size() <= MAX_RECORD_BYTES:
            raise trio.BrokenResourceError(f"invalid record length: {self._peek_plaintext_size()}")
        return max(0, _compute_record_size(self._peek_plaintext_size()) - buffered)

    def _peek_plaintext_size(self) -> int:
        return int.from_bytes(self._ciphertext[self._start : self._start + _LENGTH_PREFIX_BYTES])

    def _reserve_receive_buffer(self, count: int) -> memoryview:
        """Return a writable view for the next `count` bytes, compacting or growing the buffer."""
        if self._end + count > len(self._ciphertext):
            buffered = self._ciphertext[self._start : self._end]
            if len(buffered) + count > len(self._ciphertext):
                # Allocate instead of resizing, because a view of the old buffer may still exist.
                self._ciphertext = bytearray(len(buffered) + count)
            self._ciphertext[: len(buffered)] = buffered
            self._start, self._end = 0, len(buffered)
        return memoryview(self._ciphertext)[self._end : self._end + count]

    def _decrypt_record(self, plaintext: memoryview | None = None) -> memoryview:
        size = self._peek_plaintext_size()
        if plaintext is None:
            plaintext = memoryview(bytearray(size))
        start, self._start = self._start, self._start + _compute_record_size(size)
        self._receive_cipher.decrypt(memoryview(self._ciphertext)[start : self._start], plaintext)
        return plaintext

    def _check_clean_eof(self) -> bytes:
        if self._start != self._end:
            raise trio.BrokenResourceError("connection closed in the middle of a record")
        return b""

    async def aclose(self) -> None:
        await self._raw.aclose()


def _allocate_send_buffers() -> tuple[memoryview, memoryview]:
    capacity = _SMALL_IO_THRESHOLD_BYTES + _compute_record_size(MAX_RECORD_BYTES)
    return memoryview(bytearray(MAX_RECORD_BYTES)), memoryview(bytearray(capacity))


def _compute_record_size(plaintext_size: int) -> int:
    return _LENGTH_PREFIX_BYTES + plaintext_size + _TAG_BYTES


def _try_nonblocking_io(syscall: Callable[[], int]) -> int | None:
    """Run a non-blocking read or write and return its byte count, or None if it would block."""
    try:
        return syscall()
    except BlockingIOError:
        return None
    except OSError as error:
        raise trio.BrokenResourceError(f"socket error: {error}") from error


def _poll_socket(fd: int, event: int) -> bool:
    poll = select.poll()
    poll.register(fd, event)
    return bool(poll.poll(_POLL_TIMEOUT_MS))


def _hkdf_expand(secret: bytes, label: bytes) -> bytes:
    """Derive 32 bytes from `secret` with a single block of HKDF-Expand (RFC 5869)."""
    return hmac.digest(secret, b"gossipcache " + label + b"\x01", "sha256")
