"""AES-256-GCM records over a TCP socket, for the connections that carry pieces.

`ssl` hands out 16 KiB at a time, and each hand-over takes the interpreter. Here a thread of its own
seals or opens up to 512 KiB at once, and the event loop hears of a whole piece. The keys come from
inside a TLS 1.3 connection (`gossipcache.net.tls`), so they are as secret as what TLS carries.

A record is `length (4 bytes) ‖ ciphertext ‖ tag (16 bytes)`, with the length as associated data.
The nonce is the record's number, which is never sent (as in RFC 8446, section 5.3). So a record
that was changed, repeated, left out or moved does not open, and the connection ends. A cut at the
end shows by the missing close frame of the websocket inside.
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
"""The longest plaintext of a record."""
RECORDS_PER_KEY = 2**17
"""After 64 GiB in one direction its key is replaced."""
_LENGTH_BYTES, _TAG_BYTES, _NONCE_BYTES, _KEY_BYTES = 4, 16, 12, 32
_SMALL_IO_BYTES = 64 * 1024
"""A shorter read is not worth a thread, and a shorter write not a call of its own."""
_READ_AHEAD_BYTES = 4 * 1024
"""What is read with the end of a record: the next length, and the head of the next piece."""
_POLL_TIMEOUT_MS = 20
"""How long a thread waits for the socket before the event loop waits instead."""
_THREAD_TIME_SLICE_S = 0.1
"""How long a thread may work before a cancellation is looked at."""
_PROGRESS_INTERVAL_S = 1.0
"""How often it is told what has come of a record, which takes long on a slow line."""


_MAX_POOLED_BUFFERS = 4
_buffer_pool: list[tuple[memoryview, memoryview]] = []
"""For a part of a file and its record. New memory costs as much as sealing what it holds."""


class _RecordCipher:
    """The key of one direction, and the number of its next record."""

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
        """Makes `record`, which is as long as it must be, of `plain`."""
        length = record[:_LENGTH_BYTES]
        length[:] = len(plaintext).to_bytes(_LENGTH_BYTES)
        self._cipher.encrypt_into(self._next_nonce(), plaintext, length, record[_LENGTH_BYTES:])

    def decrypt(self, record: memoryview, plaintext: memoryview) -> None:
        """Opens `record` into `plain`. Raises `BrokenResourceError` if it is not the next one."""
        length, ciphertext = record[:_LENGTH_BYTES], record[_LENGTH_BYTES:]
        try:
            self._cipher.decrypt_into(self._next_nonce(), ciphertext, length, plaintext)
        except InvalidTag as error:
            raise trio.BrokenResourceError("what came in was changed on the way") from error


class AeadStream(ByteStream):
    """Records over `raw`, which the stream owns."""

    def __init__(self, raw: TcpStream, send_secret: bytes, receive_secret: bytes) -> None:
        """`sending`, `receiving`: the secrets of both directions."""
        self.local, self.remote = raw.local, raw.remote
        self._raw = raw
        self._send_cipher, self._receive_cipher = (
            _RecordCipher(send_secret),
            _RecordCipher(receive_secret),
        )
        self._ciphertext = bytearray(_SMALL_IO_BYTES)
        self._start = self._end = 0
        """Where the bytes stand in `_incoming` that have not been opened yet."""
        self._plaintext = EMPTY_BUFFER
        """What was opened and not taken yet."""

    # Sending. The websocket above sends one frame at a time.

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        view = memoryview(data)
        for start in range(0, len(view), MAX_RECORD_BYTES):
            await self._raw.send_all(self._encrypt_record(view[start : start + MAX_RECORD_BYTES]))

    async def wait_send_all_might_not_block(self) -> None:
        await self._raw.wait_send_all_might_not_block()

    async def send_file(self, file: DiskFile, offset: int, count: int, head: bytes = b"") -> None:
        self._raw.set_unsent_limit(
            2 * MAX_RECORD_BYTES
        )  # more would delay a piece that a reader needs
        end = offset + count
        unsent = memoryview(self._encrypt_record(memoryview(head)) if head else b"")
        buffers = _buffer_pool.pop() if _buffer_pool else _allocate_buffers()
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
        """Sends until the socket takes no more; what is left of the file, and of a record."""
        while unsent or offset < end:
            if offset < end and len(unsent) < _SMALL_IO_BYTES:
                # What is left, or the head of the piece, goes out with the next record.
                part = plaintext[: end - offset]
                if file.read_into(offset, part) != len(part):
                    raise OSError("the file ended before the piece did")
                start = len(unsent)
                records[:start] = unsent
                unsent = records[: start + _record_size(len(part))]
                self._send_cipher.encrypt(part, unsent[start:])
                offset += len(part)
            count = _try_io(lambda: os.write(fd, unsent))  # noqa: B023
            if count is None and not _poll_socket(fd, select.POLLOUT):
                break
            unsent = unsent[count or 0 :]
        return offset, unsent

    def _encrypt_record(self, plaintext: memoryview) -> bytearray:
        record = bytearray(_record_size(len(plaintext)))
        self._send_cipher.encrypt(plaintext, memoryview(record))
        return record

    async def send_eof(self) -> None:
        await self._raw.send_eof()

    # Receiving

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        while not self._plaintext:
            if missing := self._count_missing_bytes():
                into = self._reserve_buffer(missing + _READ_AHEAD_BYTES)
                count = await self._raw.receive_into(into[:missing], into[missing:])
                if not count:
                    return self._handle_eof()
                self._end += count
            else:
                self._plaintext = self._decrypt_record()
        count = len(self._plaintext) if max_bytes is None else max_bytes
        data, self._plaintext = self._plaintext[:count], self._plaintext[count:]
        return bytes(data)

    async def receive_into(self, buffer: memoryview, spare: memoryview = EMPTY_BUFFER) -> int:
        if self._plaintext or len(buffer) < _SMALL_IO_BYTES:
            data = await self.receive_some(len(buffer))
            buffer[: len(data)] = data
            return len(data)
        while True:
            count = await self._raw.run_with_fd(partial(self._decrypt_into, buffer))
            if count is not None:
                self.undecrypted_bytes = 0
                return count
            self.undecrypted_bytes = max(0, self._end - self._start - _record_size(0))
            with trio.move_on_after(_PROGRESS_INTERVAL_S):
                await self._raw.wait_readable()

    def _decrypt_into(self, buffer: memoryview, fd: int) -> int | None:
        """Opens records into `buffer`: how many bytes, 0 at the end of the stream, None if there is
        no whole record yet."""
        filled, deadline = 0, time.monotonic() + _THREAD_TIME_SLICE_S
        while filled < len(buffer):
            if missing := self._count_missing_bytes():
                into = self._reserve_buffer(missing + _READ_AHEAD_BYTES)
                count = _try_io(lambda: os.readv(fd, [into]))  # noqa: B023
                if count is None:
                    self._raw.set_receive_low_watermark(missing)
                    if time.monotonic() < deadline and _poll_socket(fd, select.POLLIN):
                        continue
                    return filled or None
                if not count:
                    return filled or len(self._handle_eof())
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
        """How much of the next record is still to come; 0 if it is whole.

        Raises `BrokenResourceError` if it says a length that no record has."""
        buffered = self._end - self._start
        if buffered < _LENGTH_BYTES:
            return _LENGTH_BYTES - buffered
        if not 0 < self._peek_plaintext_size() <= MAX_RECORD_BYTES:
            raise trio.BrokenResourceError("a record of a length that none has")
        return max(0, _record_size(self._peek_plaintext_size()) - buffered)

    def _peek_plaintext_size(self) -> int:
        return int.from_bytes(self._ciphertext[self._start : self._start + _LENGTH_BYTES])

    def _reserve_buffer(self, count: int) -> memoryview:
        """Where the next `count` bytes are received."""
        if self._end + count > len(self._ciphertext):
            buffered = self._ciphertext[self._start : self._end]
            if len(buffered) + count > len(self._ciphertext):
                # A new one, since a view of the old one may still be in use.
                self._ciphertext = bytearray(len(buffered) + count)
            self._ciphertext[: len(buffered)] = buffered
            self._start, self._end = 0, len(buffered)
        return memoryview(self._ciphertext)[self._end : self._end + count]

    def _decrypt_record(self, plaintext: memoryview | None = None) -> memoryview:
        size = self._peek_plaintext_size()
        if plaintext is None:
            plaintext = memoryview(bytearray(size))
        start, self._start = self._start, self._start + _record_size(size)
        self._receive_cipher.decrypt(memoryview(self._ciphertext)[start : self._start], plaintext)
        return plaintext

    def _handle_eof(self) -> bytes:
        if self._start != self._end:
            raise trio.BrokenResourceError("the connection ended in the middle of a record")
        return b""

    async def aclose(self) -> None:
        await self._raw.aclose()


def _allocate_buffers() -> tuple[memoryview, memoryview]:
    capacity = _SMALL_IO_BYTES + _record_size(MAX_RECORD_BYTES)
    return memoryview(bytearray(MAX_RECORD_BYTES)), memoryview(bytearray(capacity))


def _record_size(plaintext_size: int) -> int:
    return _LENGTH_BYTES + plaintext_size + _TAG_BYTES


def _try_io(syscall: Callable[[], int]) -> int | None:
    """How many bytes went through the socket; None if it would block."""
    try:
        return syscall()
    except BlockingIOError:
        return None
    except OSError as error:
        raise trio.BrokenResourceError(f"the connection failed ({error})") from error


def _poll_socket(fd: int, event: int) -> bool:
    poll = select.poll()
    poll.register(fd, event)
    return bool(poll.poll(_POLL_TIMEOUT_MS))


def _hkdf_expand(secret: bytes, label: bytes) -> bytes:
    """HKDF-Expand (RFC 5869) to one block of 32 bytes."""
    return hmac.digest(secret, b"gossipcache " + label + b"\x01", "sha256")
