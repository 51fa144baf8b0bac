"""Mutual TLS 1.3 for connections between nodes.

The cluster's root certificate is the only trust anchor. Hostnames are not checked. Instead, a
certificate identifies a node by its public key, and `gossipcache.net.connection` verifies that the
dialler reached the node it expected.
"""

import hmac
import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import trio
from cachetools import LRUCache

from gossipcache.auth.credentials import Credentials
from gossipcache.auth.trust import TrustStore, loopback_credentials, parse_node_certificate
from gossipcache.errors import ClusterMismatch, ProtocolError, UnsupportedVersion
from gossipcache.model.ids import Address, NodeId
from gossipcache.net.aead_stream import AeadStream
from gossipcache.net.datagram_crypto import DatagramCipher
from gossipcache.net.interface import SecureSession, Side
from gossipcache.net.tls_stream import TlsStream
from gossipcache.net.websocket import WebSocketStream
from gossipcache.protocol.messages.rpc import ConnectionPurpose
from gossipcache.protocol.signing import Identity
from gossipcache.system.compression import has_zstandard
from gossipcache.system.disk import create_memory_file
from gossipcache.system.env import ByteStream, Env
from gossipcache.system.tcp_stream import TcpStream

_MAX_INCOMPATIBLE_NODES = 4096
_INCOMPATIBLE_TTL_S = 600.0
"""A node that still runs tries to rejoin well within this time."""
_KEY_MATERIAL_BYTES = 32
_HKDF_SALT = b"gossipcache pieces"
_ALPN_CONTROL, _ALPN_JOIN = "gossipcache/1", "gossipcache-join/1"
_ALPN_PIECES, _ALPN_CLEAR_PIECES = "gossipcache-pieces/1", "gossipcache-clear-pieces/1"
_ALPN_UPLOAD, _ALPN_CLEAR_UPLOAD = "gossipcache-upload/1", "gossipcache-clear-upload/1"
"""ALPN IDs (RFC 7301), which select the purpose, the encryption and the protocol version."""
_ALPN_UNCOMPRESSED_PIECES = "gossipcache-uncompressed-pieces/1"
_ALPN_UNCOMPRESSED_UPLOAD = "gossipcache-uncompressed-upload/1"
"""The sender of pieces always offers these, and their receiver only if it lacks Zstandard."""
_PURPOSE_BY_ALPN: dict[str | None, ConnectionPurpose] = {
    _ALPN_CONTROL: "control",
    _ALPN_JOIN: "join",
    _ALPN_PIECES: "pieces",
    _ALPN_CLEAR_PIECES: "pieces",
    _ALPN_UPLOAD: "upload",
    _ALPN_CLEAR_UPLOAD: "upload",
    _ALPN_UNCOMPRESSED_PIECES: "pieces",
    _ALPN_UNCOMPRESSED_UPLOAD: "upload",
}


@dataclass(frozen=True, slots=True)
class _SslContexts:
    server: ssl.SSLContext
    client: ssl.SSLContext
    pieces: ssl.SSLContext
    upload: ssl.SSLContext


class TlsSecurity(DatagramCipher):
    """The `TransportSecurity` implementation: TLS for streams and NaCl Box for datagrams.

    Without `credentials`, the node is not in a cluster and can only talk to nodes on this machine.
    """

    stream_class = WebSocketStream

    def __init__(
        self, env: Env, identity: Identity, credentials: Credentials | None, trust: TrustStore
    ) -> None:
        super().__init__(identity, env.entropy)
        self._workers, self._entropy = env.workers, env.entropy
        self._identity, self.trust = identity, trust
        self._credentials = credentials
        self._lock = trio.Lock()
        self._contexts: _SslContexts | None = None
        self._incompatible_at = LRUCache[NodeId, float](_MAX_INCOMPATIBLE_NODES)
        """When each node's last handshake failed for lack of a common protocol version."""

    def is_incompatible(self, node: NodeId) -> bool:
        failed_at = self._incompatible_at.get(node)
        return failed_at is not None and trio.current_time() < failed_at + _INCOMPATIBLE_TTL_S

    def update_credentials(self, credentials: Credentials) -> None:
        self._credentials, self._contexts = credentials, None

    async def connect(self, raw: ByteStream, purpose: ConnectionPurpose) -> SecureSession:
        contexts = await self._ensure_ssl_contexts()
        by_purpose = {"pieces": contexts.pieces, "upload": contexts.upload}
        context = by_purpose.get(purpose, contexts.client)
        tls = TlsStream(raw, context, is_server=False)
        try:
            await tls.do_handshake()
        except trio.BrokenResourceError as error:
            raise _translate_handshake_error(error, raw.remote) from error
        return await self._finish_handshake(tls, raw, "dialler")

    async def accept(self, raw: ByteStream) -> SecureSession:
        contexts = await self._ensure_ssl_contexts()
        tls = TlsStream(raw, contexts.server, is_server=True)
        await tls.do_handshake()
        return await self._finish_handshake(tls, raw, "acceptor")

    async def _finish_handshake(self, tls: TlsStream, raw: ByteStream, side: Side) -> SecureSession:
        protocol = tls.ssl_object.selected_alpn_protocol()
        purpose = _PURPOSE_BY_ALPN.get(protocol)
        certificate = tls.ssl_object.getpeercert(binary_form=True)
        if purpose is None:
            if certificate is not None:
                _, claims = parse_node_certificate(certificate)
                self._incompatible_at[claims.node_id] = trio.current_time()
            raise UnsupportedVersion(
                f"cannot connect to {raw.remote}: incompatible protocol version",
                "upgrade the older of the two nodes",
            )
        if purpose == "join":
            return SecureSession(tls, purpose, b"", None)
        key, admitted = parse_node_certificate(certificate)
        self._incompatible_at.pop(admitted.node_id, None)
        stream: ByteStream = tls
        if purpose in ("pieces", "upload"):
            stream = await self._switch_to_aead(tls, raw, side)
        is_uncompressed = protocol in (_ALPN_UNCOMPRESSED_PIECES, _ALPN_UNCOMPRESSED_UPLOAD)
        return SecureSession(stream, purpose, key, admitted, allows_compression=not is_uncompressed)

    async def _ensure_ssl_contexts(self) -> _SslContexts:
        """Return the SSL contexts, creating them on first use."""
        async with self._lock:
            while self._contexts is None:
                credentials = self._credentials
                contexts = await self._workers.run(self._create_ssl_contexts)
                if credentials is self._credentials:  # they may have been renewed while we waited
                    self._contexts = contexts
        self._configure_alpn(self._contexts)
        return self._contexts

    def _create_ssl_contexts(self) -> _SslContexts:
        credentials = self._credentials or loopback_credentials(self._identity)
        pem = credentials.chain + self._identity.export_private_key_pem()
        server = _create_ssl_context(ssl.PROTOCOL_TLS_SERVER, credentials.root)
        client, pieces, upload = (
            _create_ssl_context(ssl.PROTOCOL_TLS_CLIENT, credentials.root) for _ in range(3)
        )
        server.verify_mode = ssl.CERT_OPTIONAL  # joining nodes have no certificate yet
        server.num_tickets = 0
        with _memory_file_path(pem.encode()) as name:
            for context in (server, client, pieces, upload):
                context.load_cert_chain(name)
        client.set_alpn_protocols([_ALPN_CONTROL])
        return _SslContexts(server, client, pieces, upload)

    def _configure_alpn(self, contexts: _SslContexts) -> None:
        policy = self.trust.policy
        allow_cleartext = not self.trust.cluster.requires_admission or (
            policy and policy.encryption == "off"
        )
        # The server picks the first of its own list that the client has too.
        pieces = [_ALPN_CLEAR_PIECES, _ALPN_UNCOMPRESSED_PIECES, _ALPN_PIECES]
        upload = [_ALPN_CLEAR_UPLOAD, _ALPN_UNCOMPRESSED_UPLOAD, _ALPN_UPLOAD]
        if not allow_cleartext:
            pieces.remove(_ALPN_CLEAR_PIECES)
            upload.remove(_ALPN_CLEAR_UPLOAD)
        accepted = [*pieces, *upload, _ALPN_CONTROL, _ALPN_JOIN]
        # We receive on the uploads that we accept, and the pieces that we dial.
        if has_zstandard():
            accepted.remove(_ALPN_UNCOMPRESSED_UPLOAD)
            pieces.remove(_ALPN_UNCOMPRESSED_PIECES)
        contexts.server.set_alpn_protocols(accepted)
        contexts.pieces.set_alpn_protocols(pieces)
        contexts.upload.set_alpn_protocols(upload)

    async def _switch_to_aead(self, tls: TlsStream, raw: ByteStream, side: Side) -> ByteStream:
        """Exchange key material inside TLS, shut TLS down, and return the stream for pieces.

        The result is an `AeadStream`, or the raw stream if ALPN negotiated cleartext.
        """
        local_random = self._entropy(_KEY_MATERIAL_BYTES)
        await tls.send_all(local_random)
        # One read is enough, because the value arrives in a single TLS record.
        remote_random = await tls.receive_some(_KEY_MATERIAL_BYTES)
        if len(remote_random) < _KEY_MATERIAL_BYTES:
            raise trio.BrokenResourceError("connection closed during key exchange")
        # The acceptor sends close_notify first because it also sends the next message. It then
        # waits for ours, so that message cannot end up in our TLS read buffer.
        if side == "dialler" and await tls.receive_some(1):
            raise trio.BrokenResourceError("peer sent data instead of shutting down TLS")
        await tls.unwrap()
        key_material = (
            local_random + remote_random if side == "dialler" else remote_random + local_random
        )
        if tls.ssl_object.selected_alpn_protocol() in (_ALPN_CLEAR_PIECES, _ALPN_CLEAR_UPLOAD):
            return raw
        secret = hmac.digest(_HKDF_SALT, key_material, "sha256")
        dialler_secret, acceptor_secret = (
            hmac.digest(secret, name, "sha256") for name in (b"dialler", b"acceptor")
        )
        keys = (
            (dialler_secret, acceptor_secret)
            if side == "dialler"
            else (acceptor_secret, dialler_secret)
        )
        assert isinstance(raw, TcpStream)  # simulated networks have no TLS
        return AeadStream(raw, *keys)


@contextmanager
def _memory_file_path(data: bytes) -> Iterator[str]:
    """Yield the path of an in-memory file that contains `data`.

    The `ssl` module can only load a key from a path. We avoid a temporary file because the disk may
    be full or `/tmp` may be read-only.
    """
    descriptor = create_memory_file()
    try:
        os.write(descriptor, data)
        yield f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)


def _create_ssl_context(protocol: int, root: str) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=root)  # the system CAs are deliberately not loaded
    return context


def _translate_handshake_error(error: trio.BrokenResourceError, remote: Address) -> Exception:
    """Return a more specific error for a failed TLS handshake, if the cause is recognized."""
    cause = error.__cause__
    if isinstance(cause, ssl.SSLCertVerificationError):
        return ClusterMismatch(f"cannot connect to {remote}: the node belongs to another cluster")
    if getattr(cause, "reason", None) == "WRONG_VERSION_NUMBER":
        return ProtocolError(
            f"cannot connect to {remote}: the server does not use TLS", "check the address"
        )
    return error
