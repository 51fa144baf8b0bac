"""A deterministic replacement for TLS and the cluster's certificate authority.

OpenSSL's random number generator cannot be seeded and certificates are slow to verify, so simulated
nodes exchange their admissions in plaintext. Authorization still uses production code.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import lru_cache
from random import Random
from unittest import mock

import trio

from gossipcache.auth.credentials import Credentials
from gossipcache.auth.trust import ClusterIdentity, TrustStore
from gossipcache.errors import ClusterMismatch, IntegrityError, NotPermitted
from gossipcache.model.config import ALL_ROLES, Role
from gossipcache.model.ids import INVITE_ID_BYTES, NodeId, derive_node_id
from gossipcache.net.interface import SecureSession
from gossipcache.net.websocket import WebSocketStream
from gossipcache.protocol import signing
from gossipcache.protocol.codec import MapRecord, decode, encode
from gossipcache.protocol.messages.rpc import ConnectionPurpose
from gossipcache.protocol.policy import (
    Admission,
    SigningKeys,
    WriteGrant,
    amend_policy,
    create_initial_policy,
    sign_admission,
    sign_policy,
    sign_signing_keys,
)
from gossipcache.protocol.signing import SEED_BYTES, Identity, PublicKey
from gossipcache.system.env import ByteStream, Env

_SIGNATURE_CACHE_SIZE = 1 << 16
DATAGRAM_OVERHEAD_BYTES = 72
"""Matches the overhead of `gossipcache.net.datagram_crypto`."""


@contextmanager
def cache_signature_checks() -> Iterator[None]:
    """Memoize signature verification across all simulated nodes."""
    check = lru_cache(maxsize=_SIGNATURE_CACHE_SIZE)(signing._verify_signature)
    with mock.patch.object(signing, "_verify_signature", check):
        yield


class SimAuthority:
    """The issuer of credentials for a simulated cluster."""

    def __init__(self, rng: Random) -> None:
        self.root_key, self._signing_key = (Identity(rng.randbytes(SEED_BYTES)) for _ in range(2))
        self.cluster = ClusterIdentity(rng.randbytes(8), self.root_key.public_key)
        cluster_id, keys = self.cluster.cluster_id, (self._signing_key.public_key,)
        self._keys = sign_signing_keys(
            SigningKeys(cluster_id=cluster_id, number=1, keys=keys), self.root_key
        )
        self._policy = create_initial_policy(cluster_id)

    def grant(self, invite: bytes, *prefixes: str) -> None:
        """Add write grants to the policy of the credentials that are issued from now on."""
        grants = [WriteGrant(invite, prefix) for prefix in prefixes]
        self._policy = amend_policy(self._policy, grants=grants)

    def issue_credentials(
        self,
        node: Identity,
        roles: Iterable[Role] | None = ALL_ROLES,
        invite: bytes = bytes(INVITE_ID_BYTES),
    ) -> Credentials:
        """Issue credentials that grant `roles`, or that lack an admission if `roles` is None."""
        sorted_roles, admission = tuple(sorted(roles or ALL_ROLES)), b""
        if roles is not None:
            admitted = Admission(self.cluster.cluster_id, node.node_id, sorted_roles, invite)
            admission = sign_admission(admitted, self._signing_key)
        is_scheduler = roles is not None and "scheduler" in sorted_roles
        policy = sign_policy(self._policy, self._signing_key)
        return Credentials(
            self.cluster.cluster_id, self.cluster.root_key, "", "", admission, encode(self._keys),
            encode(policy), sorted_roles, self._signing_key.seed if is_scheduler else b"",
        )  # fmt: skip


class _Hello(MapRecord, frozen=True, kw_only=True):
    key: PublicKey
    admission: bytes
    purpose: ConnectionPurpose


class PlainSecurity:
    """An unencrypted implementation of `gossipcache.net.interface.TransportSecurity`."""

    stream_class: type[WebSocketStream] = WebSocketStream

    def __init__(
        self,
        _env: Env | None,
        identity: Identity,
        credentials: Credentials | None,
        trust: TrustStore,
    ) -> None:
        assert credentials is not None
        self._key, self._admission, self._trust = identity.public_key, credentials.admission, trust

    async def connect(self, raw: ByteStream, purpose: ConnectionPurpose) -> SecureSession:
        """Perform the client side of the handshake."""
        await self._send_hello(raw, purpose)
        return self._authenticate(raw, await _receive_hello(raw))

    async def accept(self, raw: ByteStream) -> SecureSession:
        """Perform the server side of the handshake."""
        hello = await _receive_hello(raw)
        await self._send_hello(raw, hello.purpose)
        return self._authenticate(raw, hello)

    async def _send_hello(self, raw: ByteStream, purpose: ConnectionPurpose) -> None:
        data = encode(_Hello(key=self._key, admission=self._admission, purpose=purpose))
        await raw.send_all(len(data).to_bytes(2) + data)

    def _authenticate(self, raw: ByteStream, hello: _Hello) -> SecureSession:
        try:
            admitted = self._trust.verify_claims(derive_node_id(hello.key), hello.admission)
        except NotPermitted as error:
            raise ClusterMismatch(
                f"{raw.remote} has no valid certificate for this cluster"
            ) from error
        return SecureSession(raw, hello.purpose, hello.key, admitted)

    def is_incompatible(self, _node: NodeId) -> bool:
        """Return False, because all simulated nodes run the same code."""
        return False

    def update_credentials(self, credentials: Credentials) -> None:
        """Use the admission from `credentials` in future handshakes."""
        self._admission = credentials.admission

    def encrypt_datagram(self, data: bytes, receiver: PublicKey) -> bytes:
        """Prefix `data` with the sender's and receiver's public keys."""
        return (self._key + receiver).ljust(DATAGRAM_OVERHEAD_BYTES, b".") + data

    def decrypt_datagram(self, datagram: bytes) -> tuple[PublicKey, bytes]:
        """Return the sender's key and the payload. Raises `IntegrityError` if misaddressed."""
        if datagram[32:64] != self._key:
            raise IntegrityError("datagram is addressed to another node")
        return datagram[:32], datagram[DATAGRAM_OVERHEAD_BYTES:]


async def _receive_hello(raw: ByteStream) -> _Hello:
    data, expected_bytes = b"", 2
    while len(data) < expected_bytes:
        chunk = await raw.receive_some(expected_bytes - len(data))
        if not chunk:
            raise trio.BrokenResourceError("connection closed by peer")
        data += chunk
        if len(data) == 2:
            expected_bytes += int.from_bytes(data)
    return decode(data[2:], _Hello)
