"""TLS 1.3 with certificates on both sides, for all connections between nodes.

Both nodes trust the root certificate of their cluster and nothing else. There are no host names:
a certificate names the key of its node, and the dialler compares this key with the node that it
wanted (`gossipcache.net.connection`).
"""

from __future__ import annotations

import hmac
import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Literal

import trio

from gossipcache.auth.credentials import Credentials
from gossipcache.auth.trust import Trust, loopback_credentials, read_certificate
from gossipcache.errors import ClusterMismatch, ProtocolError, UnsupportedVersion
from gossipcache.model.ids import Address
from gossipcache.net.aead_stream import SealedStream
from gossipcache.net.datagram_crypto import Boxes
from gossipcache.net.interface import Secured
from gossipcache.net.websocket import BulkStream
from gossipcache.protocol.messages.rpc import ConnectionPurpose
from gossipcache.protocol.signing import Identity
from gossipcache.system.disk import memory_file
from gossipcache.system.env import ByteStream, Env
from gossipcache.system.sockets import TcpStream

Side = Literal["dialler", "acceptor"]
_SECRET_BYTES = 32
_SALT = b"gossipcache pieces"
_CONTROL, _JOIN = "gossipcache/1", "gossipcache-join/1"
_SEALED, _CLEAR = "gossipcache-pieces/1", "gossipcache-clear-pieces/1"
_SEALED_UPLOAD, _CLEAR_UPLOAD = "gossipcache-upload/1", "gossipcache-clear-upload/1"
"""What a connection is for, how it goes on, and the version of the protocol (ALPN, RFC 7301)."""
_PURPOSES: dict[str | None, ConnectionPurpose] = {
    _CONTROL: "control", _JOIN: "join", _SEALED: "pieces", _CLEAR: "pieces",
    _SEALED_UPLOAD: "upload", _CLEAR_UPLOAD: "upload",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class _Contexts:
    server: ssl.SSLContext
    client: ssl.SSLContext
    pieces: ssl.SSLContext
    upload: ssl.SSLContext


class Tls(Boxes):
    """The encryption of one node: implements `gossipcache.net.interface.Security`."""

    frames: type[BulkStream] = BulkStream

    def __init__(
        self, env: Env, identity: Identity, credentials: Credentials | None, trust: Trust
    ) -> None:
        """Without `credentials` the node belongs to no cluster, and meets nodes of this machine
        only."""
        super().__init__(identity, env.entropy)
        self._workers, self._entropy = env.workers, env.entropy
        self._identity, self.trust = identity, trust
        self._credentials = credentials
        self._lock = trio.Lock()
        self._contexts: _Contexts | None = None

    def renew(self, credentials: Credentials) -> None:
        """Uses other certificates for new connections."""
        self._credentials, self._contexts = credentials, None

    async def connect(self, raw: ByteStream, purpose: ConnectionPurpose) -> Secured:
        """Secures a dialled connection; see `Security.connect`."""
        contexts = await self._ready()
        by_purpose = {"pieces": contexts.pieces, "upload": contexts.upload}
        context = by_purpose.get(purpose, contexts.client)
        secure = trio.SSLStream(raw, context, server_side=False, https_compatible=True)
        try:
            await secure.do_handshake()
        except trio.BrokenResourceError as error:
            raise _why_not(error, raw.remote) from error
        return await self._secured(secure, raw, "dialler")

    async def accept(self, raw: ByteStream) -> Secured:
        """Secures an accepted connection; see `Security.accept`."""
        contexts = await self._ready()
        secure = trio.SSLStream(raw, contexts.server, server_side=True, https_compatible=True)
        await secure.do_handshake()
        return await self._secured(secure, raw, "acceptor")

    async def _secured(
        self, secure: trio.SSLStream[ByteStream], raw: ByteStream, side: Side
    ) -> Secured:
        purpose = _PURPOSES.get(secure.selected_alpn_protocol())
        if purpose is None:
            raise UnsupportedVersion(
                f"{raw.remote} speaks another version of the protocol between nodes",
                "upgrade the older of the two nodes",
            )
        if purpose == "join":
            return Secured(TlsStream(secure, raw), purpose, b"", None)
        key, admitted = read_certificate(secure.getpeercert(binary_form=True))
        stream: ByteStream = TlsStream(secure, raw)
        if purpose in ("pieces", "upload"):
            stream = await self._after_tls(secure, raw, side)
        return Secured(stream, purpose, key, admitted)

    async def _ready(self) -> _Contexts:
        """The contexts; the first connection makes them."""
        async with self._lock:
            while self._contexts is None:
                credentials = self._credentials
                contexts = await self._workers.run(self._make_contexts)
                if credentials is self._credentials:  # not renewed meanwhile
                    self._contexts = contexts
        self._allow_clear(self._contexts)
        return self._contexts

    def _make_contexts(self) -> _Contexts:
        credentials = self._credentials or loopback_credentials(self._identity)
        private = credentials.chain + self._identity.private_pem()
        server = _context(ssl.PROTOCOL_TLS_SERVER, credentials.root)
        client, pieces, upload = (
            _context(ssl.PROTOCOL_TLS_CLIENT, credentials.root) for _ in range(3)
        )
        server.verify_mode = ssl.CERT_OPTIONAL  # a newcomer has no certificate
        server.num_tickets = 0
        with _named_file(private.encode()) as name:
            for context in (server, client, pieces, upload):
                context.load_cert_chain(name)
        client.set_alpn_protocols([_CONTROL])
        return _Contexts(server, client, pieces, upload)

    def _allow_clear(self, contexts: _Contexts) -> None:
        policy = self.trust.policy
        is_clear = not self.trust.cluster.is_closed or (policy and policy.encryption == "off")
        for_pieces = [_CLEAR, _SEALED] if is_clear else [_SEALED]
        for_uploads = [_CLEAR_UPLOAD, _SEALED_UPLOAD] if is_clear else [_SEALED_UPLOAD]
        contexts.server.set_alpn_protocols([*for_pieces, *for_uploads, _CONTROL, _JOIN])
        contexts.pieces.set_alpn_protocols(for_pieces)
        contexts.upload.set_alpn_protocols(for_uploads)

    async def _after_tls(
        self, secure: trio.SSLStream[ByteStream], raw: ByteStream, side: Side
    ) -> ByteStream:
        """Agrees on fresh secrets inside TLS, and ends TLS in order before they are used."""
        own = self._entropy(_SECRET_BYTES)
        await secure.send_all(own)
        theirs = await secure.receive_some(_SECRET_BYTES)  # whole, since it is one record of TLS
        if len(theirs) < _SECRET_BYTES:
            raise trio.BrokenResourceError("the remote ended the connection")
        # The acceptor ends TLS first, since it speaks next. So its words cannot come with that end.
        if side == "dialler" and await secure.receive_some(1):
            raise trio.BrokenResourceError("the remote does not end TLS")
        await secure.unwrap()
        both = own + theirs if side == "dialler" else theirs + own
        if secure.selected_alpn_protocol() in (_CLEAR, _CLEAR_UPLOAD):
            return raw
        secret = hmac.digest(_SALT, both, "sha256")
        by_dialler, by_acceptor = (
            hmac.digest(secret, name, "sha256") for name in (b"dialler", b"acceptor")
        )
        keys = (by_dialler, by_acceptor) if side == "dialler" else (by_acceptor, by_dialler)
        assert isinstance(raw, TcpStream)  # simulated networks have no TLS
        return SealedStream(raw, *keys)


class TlsStream(ByteStream):
    """A `ByteStream` over TLS, for control connections."""

    def __init__(self, secure: trio.SSLStream[ByteStream], raw: ByteStream) -> None:
        self.local: Address = raw.local
        self.remote: Address = raw.remote
        self._secure, self._raw = secure, raw

    def __del__(self) -> None:
        # An `SSLStream` refers to itself, and would keep OpenSSL's memory until the next search for
        # garbage among all objects. A node rarely makes one.
        vars(self._secure).clear()

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._secure.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self._secure.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        return await self._secure.receive_some(max_bytes)

    async def send_eof(self) -> None:
        # Only after the last frame: TLS's own goodbye is left out, as in `aclose`.
        await self._raw.send_eof()

    async def aclose(self) -> None:
        # The websocket's close frame says goodbye; TLS's own could wait for the remote.
        await self._raw.aclose()


@contextmanager
def _named_file(data: bytes) -> Iterator[str]:
    """A path at which `data` can be read: `ssl` takes a key by path only. The file is in memory,
    since the disk may be full and `/tmp` read-only."""
    descriptor = memory_file()
    try:
        os.write(descriptor, data)
        yield f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)


def _context(protocol: int, root: str) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=root)  # the only anchor, not those of the system
    return context


def _why_not(error: trio.BrokenResourceError, remote: Address) -> Exception:
    """Why a handshake with the node at `remote` failed."""
    cause = error.__cause__
    if isinstance(cause, ssl.SSLCertVerificationError):
        return ClusterMismatch(f"the node at {remote} belongs to another cluster")
    if getattr(cause, "reason", None) == "WRONG_VERSION_NUMBER":
        return ProtocolError(f"{remote} speaks without encryption", "check the address")
    return error
