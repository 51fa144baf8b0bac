"""A TLS stream on `ssl.SSLObject` that can send without yielding to the event loop.

`trio.SSLStream` has no such method, and its locks add a task switch to each read and each write. It
needs them because a read may have to write during a renegotiation. TLS 1.3 has none, and the answer
to a key update may wait for our next write (RFC 8446, section 4.6.3).
"""

import ssl
from collections.abc import Callable

import trio

from gossipcache.system.env import ByteStream

_MAX_RECORD_BYTES = 2**14
"""The most plaintext in one record, and so in one read (RFC 8446, section 5.1)."""


class TlsStream(ByteStream):
    """An encrypted stream that wraps and takes ownership of `raw`. Call `do_handshake` first.

    TLS errors are raised as the `__cause__` of a `trio.BrokenResourceError`. Truncation is detected
    one layer up, by the missing WebSocket close frame, so closing sends no close_notify.
    """

    def __init__(self, raw: ByteStream, context: ssl.SSLContext, *, is_server: bool) -> None:
        self.local, self.remote, self.progress = raw.local, raw.remote, raw.progress
        self._raw = raw
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.ssl_object = context.wrap_bio(self._incoming, self._outgoing, server_side=is_server)
        """Has the peer's certificate and the chosen protocol."""
        self._unsent = b""
        """The ciphertext that `send_nowait` could not write."""
        self._encrypted_bytes = 0
        """How much plaintext it has encrypted, but reported as unsent. The next send repeats it."""

    async def do_handshake(self) -> None:
        await self._exchange_until_done(self.ssl_object.do_handshake)

    async def unwrap(self) -> None:
        """Exchange close_notify alerts with the peer, after which `raw` can be used directly."""
        await self._exchange_until_done(self.ssl_object.unwrap)

    async def _exchange_until_done(self, step: Callable[[], object]) -> None:
        while not _try_step(step):
            await self._send_pending_records()
            ciphertext = await self._raw.receive_some()
            if not ciphertext:
                raise trio.BrokenResourceError
            self._incoming.write(ciphertext)
        await self._send_pending_records()

    async def _send_pending_records(self) -> None:
        if self._outgoing.pending:
            await self._raw.send_all(self._outgoing.read())

    def send_nowait(self, data: bytes | bytearray) -> int:
        ciphertext = self._encrypt(data)
        self._unsent = ciphertext[self._raw.send_nowait(ciphertext) :]
        if self._unsent:
            self._encrypted_bytes = len(data)
            return 0
        return len(data)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._raw.send_all(self._encrypt(data))

    def _encrypt(self, data: bytes | bytearray | memoryview) -> bytes:
        """Return the ciphertext that remains to be written for `data`."""
        assert len(data) >= self._encrypted_bytes, "a send must begin with the unsent bytes"
        plaintext, self._encrypted_bytes = data[self._encrypted_bytes :], 0
        unsent, self._unsent = self._unsent, b""
        try:
            if plaintext:
                self.ssl_object.write(plaintext)
        except ssl.SSLError as error:
            raise trio.BrokenResourceError from error
        return unsent + self._outgoing.read()

    async def wait_send_all_might_not_block(self) -> None:
        await self._raw.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        await trio.lowlevel.checkpoint_if_cancelled()
        plaintext = self._decrypt(max_bytes)
        if plaintext is not None:
            await trio.lowlevel.cancel_shielded_checkpoint()
        while plaintext is None:
            ciphertext = await self._raw.receive_some()
            if not ciphertext:
                return b""
            self._incoming.write(ciphertext)
            plaintext = self._decrypt(max_bytes)
        return plaintext

    def _decrypt(self, max_bytes: int | None) -> bytes | None:
        """Return plaintext, b"" after a close_notify, or None until a whole record has arrived."""
        try:
            return self.ssl_object.read(max_bytes or _MAX_RECORD_BYTES)
        except ssl.SSLWantReadError:
            return None
        except ssl.SSLError as error:
            raise trio.BrokenResourceError from error

    async def send_eof(self) -> None:
        await self._raw.send_eof()

    async def aclose(self) -> None:
        await self._raw.aclose()


def _try_step(step: Callable[[], object]) -> bool:
    """Advance a handshake or a shutdown, and return whether it is complete."""
    try:
        step()
    except ssl.SSLWantReadError:
        return False
    except ssl.SSLError as error:
        raise trio.BrokenResourceError from error
    return True
