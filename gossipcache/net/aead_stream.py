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

RECORD_BYTES = 512 * 1024
"""The longest plaintext of a record."""
RECORDS_PER_KEY = 2**17
"""After 64 GiB in one direction its key is replaced."""
_LENGTH_BYTES, _TAG_BYTES, _NONCE_BYTES, _KEY_BYTES = 4, 16, 12, 32
_SMALL_BYTES = 64 * 1024
"""A shorter read is not worth a thread, and a shorter write not a call of its own."""
_AHEAD_BYTES = 4 * 1024
"""What is read with the end of a record: the next length, and the head of the next piece."""
_POLL_MS = 20
"""How long a thread waits for the socket before the event loop waits instead."""
_TURN_S = 0.1
"""How long a thread may work before a cancellation is looked at."""
_LOOK_S = 1.0
"""How often it is told what has come of a record, which takes long on a slow line."""


_KEPT_BUFFERS = 4
_free_buffers: list[tuple[memoryview, memoryview]] = []
"""For a part of a file and its record. New memory costs as much as sealing what it holds."""


class _Key:
    """The key of one direction, and the number of its next record."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._number = 0
        self._replace()

    def _replace(self) -> None:
        self._cipher = AESGCM(_expanded(self._secret, b"key"))
        self._start = int.from_bytes(_expanded(self._secret, b"iv")[:_NONCE_BYTES])
        self._secret = _expanded(self._secret, b"next")

    def _next_nonce(self) -> bytes:
        if self._number and self._number % RECORDS_PER_KEY == 0:
            self._replace()
        nonce = (self._start ^ self._number).to_bytes(_NONCE_BYTES)
        self._number += 1
        return nonce

    def seal(self, plain: memoryview, record: memoryview) -> None:
        """Makes `record`, which is as long as it must be, of `plain`."""
        length = record[:_LENGTH_BYTES]
        length[:] = len(plain).to_bytes(_LENGTH_BYTES)
        self._cipher.encrypt_into(self._next_nonce(), plain, length, record[_LENGTH_BYTES:])

    def open(self, record: memoryview, plain: memoryview) -> None:
        """Opens `record` into `plain`. Raises `BrokenResourceError` if it is not the next one."""
        length, sealed = record[:_LENGTH_BYTES], record[_LENGTH_BYTES:]
        try:
            self._cipher.decrypt_into(self._next_nonce(), sealed, length, plain)
        except InvalidTag as error:
            raise trio.BrokenResourceError("what came in was changed on the way") from error


class SealedStream(ByteStream):
    """Records over `raw`, which the stream owns."""

    def __init__(self, raw: TcpStream, sending: bytes, receiving: bytes) -> None:
        """`sending`, `receiving`: the secrets of both directions."""
        self.local, self.remote = raw.local, raw.remote
        self._raw = raw
        self._sending, self._receiving = _Key(sending), _Key(receiving)
        self._incoming = bytearray(_SMALL_BYTES)
        self._start = self._end = 0
        """Where the bytes stand in `_incoming` that have not been opened yet."""
        self._opened = EMPTY_BUFFER
        """What was opened and not taken yet."""

    # Sending. The websocket above sends one frame at a time.

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        view = memoryview(data)
        for start in range(0, len(view), RECORD_BYTES):
            await self._raw.send_all(self._sealed(view[start : start + RECORD_BYTES]))

    async def wait_send_all_might_not_block(self) -> None:
        await self._raw.wait_send_all_might_not_block()

    async def send_file(self, file: DiskFile, offset: int, count: int, head: bytes = b"") -> None:
        self._raw.leave_unsent(2 * RECORD_BYTES)  # more would delay a piece that a reader needs
        end = offset + count
        unsent = memoryview(self._sealed(memoryview(head)) if head else b"")
        buffers = _free_buffers.pop() if _free_buffers else _new_buffers()
        while unsent or offset < end:
            work = partial(self._send_some, file, offset, end, unsent, *buffers)
            offset, unsent = await self._raw.in_thread(work)
            if unsent:
                await self._raw.wait_send_all_might_not_block()
        if len(_free_buffers) < _KEPT_BUFFERS:
            _free_buffers.append(buffers)

    def _send_some(
        self,
        file: DiskFile,
        offset: int,
        end: int,
        unsent: memoryview,
        plain: memoryview,
        records: memoryview,
        socket: int,
    ) -> tuple[int, memoryview]:
        """Sends until the socket takes no more; what is left of the file, and of a record."""
        while unsent or offset < end:
            if offset < end and len(unsent) < _SMALL_BYTES:
                # What is left, or the head of the piece, goes out with the next record.
                part = plain[: end - offset]
                if file.read_into(offset, part) != len(part):
                    raise OSError("the file ended before the piece did")
                start = len(unsent)
                records[:start] = unsent
                unsent = records[: start + _record_size(len(part))]
                self._sending.seal(part, unsent[start:])
                offset += len(part)
            count = _moved(lambda: os.write(socket, unsent))  # noqa: B023
            if count is None and not _is_ready(socket, select.POLLOUT):
                break
            unsent = unsent[count or 0 :]
        return offset, unsent

    def _sealed(self, plain: memoryview) -> bytearray:
        record = bytearray(_record_size(len(plain)))
        self._sending.seal(plain, memoryview(record))
        return record

    async def send_eof(self) -> None:
        await self._raw.send_eof()

    # Receiving

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        while not self._opened:
            if missing := self._missing_bytes():
                into = self._room(missing + _AHEAD_BYTES)
                count = await self._raw.receive_into(into[:missing], into[missing:])
                if not count:
                    return self._ended()
                self._end += count
            else:
                self._opened = self._open_record()
        count = len(self._opened) if max_bytes is None else max_bytes
        taken, self._opened = self._opened[:count], self._opened[count:]
        return bytes(taken)

    async def receive_into(self, buffer: memoryview, spare: memoryview = EMPTY_BUFFER) -> int:
        if self._opened or len(buffer) < _SMALL_BYTES:
            data = await self.receive_some(len(buffer))
            buffer[: len(data)] = data
            return len(data)
        while True:
            count = await self._raw.in_thread(partial(self._fill, buffer))
            if count is not None:
                self.undecrypted_bytes = 0
                return count
            self.undecrypted_bytes = max(0, self._end - self._start - _record_size(0))
            with trio.move_on_after(_LOOK_S):
                await self._raw.wait_readable()

    def _fill(self, buffer: memoryview, socket: int) -> int | None:
        """Opens records into `buffer`: how many bytes, 0 at the end of the stream, None if there is
        no whole record yet."""
        done, until_s = 0, time.monotonic() + _TURN_S
        while done < len(buffer):
            if missing := self._missing_bytes():
                into = self._room(missing + _AHEAD_BYTES)
                count = _moved(lambda: os.readv(socket, [into]))  # noqa: B023
                if count is None:
                    self._raw.wake_at(missing)
                    if time.monotonic() < until_s and _is_ready(socket, select.POLLIN):
                        continue
                    return done or None
                if not count:
                    return done or len(self._ended())
                self._end += count
                continue
            size = self._plain_size()
            if size <= len(buffer) - done:
                self._open_record(buffer[done : done + size])
                done += size
            else:
                self._opened = self._open_record()
                part = self._opened[: len(buffer) - done]
                buffer[done:] = part
                self._opened = self._opened[len(part) :]
                done += len(part)
        return done

    def _missing_bytes(self) -> int:
        """How much of the next record is still to come; 0 if it is whole.

        Raises `BrokenResourceError` if it says a length that no record has."""
        there = self._end - self._start
        if there < _LENGTH_BYTES:
            return _LENGTH_BYTES - there
        if not 0 < self._plain_size() <= RECORD_BYTES:
            raise trio.BrokenResourceError("a record of a length that none has")
        return max(0, _record_size(self._plain_size()) - there)

    def _plain_size(self) -> int:
        return int.from_bytes(self._incoming[self._start : self._start + _LENGTH_BYTES])

    def _room(self, count: int) -> memoryview:
        """Where the next `count` bytes are received."""
        if self._end + count > len(self._incoming):
            rest = self._incoming[self._start : self._end]
            if len(rest) + count > len(self._incoming):
                # A new one, since a view of the old one may still be in use.
                self._incoming = bytearray(len(rest) + count)
            self._incoming[: len(rest)] = rest
            self._start, self._end = 0, len(rest)
        return memoryview(self._incoming)[self._end : self._end + count]

    def _open_record(self, plain: memoryview | None = None) -> memoryview:
        size = self._plain_size()
        if plain is None:
            plain = memoryview(bytearray(size))
        start, self._start = self._start, self._start + _record_size(size)
        self._receiving.open(memoryview(self._incoming)[start : self._start], plain)
        return plain

    def _ended(self) -> bytes:
        if self._start != self._end:
            raise trio.BrokenResourceError("the connection ended in the middle of a record")
        return b""

    async def aclose(self) -> None:
        await self._raw.aclose()


def _new_buffers() -> tuple[memoryview, memoryview]:
    room = _SMALL_BYTES + _record_size(RECORD_BYTES)
    return memoryview(bytearray(RECORD_BYTES)), memoryview(bytearray(room))


def _record_size(plain_size: int) -> int:
    return _LENGTH_BYTES + plain_size + _TAG_BYTES


def _moved(move: Callable[[], int]) -> int | None:
    """How many bytes went through the socket; None if it would block."""
    try:
        return move()
    except BlockingIOError:
        return None
    except OSError as error:
        raise trio.BrokenResourceError(f"the connection failed ({error})") from error


def _is_ready(socket: int, event: int) -> bool:
    poll = select.poll()
    poll.register(socket, event)
    return bool(poll.poll(_POLL_MS))


def _expanded(secret: bytes, label: bytes) -> bytes:
    """HKDF-Expand (RFC 5869) to one block of 32 bytes."""
    return hmac.digest(secret, b"gossipcache " + label + b"\x01", "sha256")
