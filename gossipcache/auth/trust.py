"""Node authorization and the cluster's certificate authority.

`TrustStore` holds a node's view of the cluster policy and signing keys. Certificates, member
records and open connections are all checked by `TrustStore.authorize`.

The X.509 certificate chain uses Ed25519 keys and has three levels:

    root key (recovery file)  ->  signing key (on each trusted member)  ->  node key

A node's certificate contains its public key (`CN`), its roles (`OU`) and its invite (`O`).
Certificates do not expire, because a machine may be off for a year or have a wrong clock; they are
revoked instead. `cryptography.x509` takes 70 ms to import, so it is imported on first use.
"""

import base64
import datetime
import hashlib
import ssl
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

lazy from cryptography import x509
lazy from cryptography.exceptions import UnsupportedAlgorithm
lazy from cryptography.hazmat.primitives import serialization
lazy from cryptography.hazmat.primitives.asymmetric import ed25519
lazy from cryptography.x509.oid import NameOID

from gossipcache.auth.credentials import Credentials
from gossipcache.auth.permissions import may_peer_write
from gossipcache.errors import IntegrityError, NotPermitted, ProtocolError
from gossipcache.model.config import ALL_ROLES, Role
from gossipcache.model.ids import INVITE_ID_BYTES, NodeId, derive_node_id
from gossipcache.protocol.codec import decode, encode
from gossipcache.protocol.messages.enrollment import IssuedCredentials
from gossipcache.protocol.policy import (
    MAX_SIGNING_KEYS,
    Admission,
    Policy,
    SigningKeys,
    create_initial_policy,
    sign_admission,
    sign_policy,
    sign_signing_keys,
    verify_admission,
    verify_policy,
    verify_signing_keys,
)
from gossipcache.protocol.signing import Identity, PublicKey, Signed

MAX_CACHED_ADMISSIONS = 50_000
"""More than the member table holds, because the admissions of members are never evicted."""
REJOIN_HINT = (
    "run \"gossipcache cluster invite\" on a scheduler, then 'gossipcache join TOKEN' here"
)
CLUSTER_ID_BYTES = 8
FOUNDER_INVITE_ID = bytes(INVITE_ID_BYTES)
"""The invite ID of the node that created the cluster."""
_NOT_VALID_BEFORE = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_NOT_VALID_AFTER = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)
_SERIAL_BYTES = 16
_ED25519_SPKI_PREFIX = bytes.fromhex("302a300506032b6570032100")
"""The DER bytes that precede an Ed25519 public key in a certificate (RFC 8410)."""


@dataclass(frozen=True, slots=True)
class ClusterIdentity:
    """A cluster's 8-byte ID and public root key.

    If there is no root key, any node of the same user on this machine may join.
    """

    cluster_id: bytes
    root_key: PublicKey = b""

    @property
    def requires_admission(self) -> bool:
        """Whether nodes must be admitted by a scheduler."""
        return bool(self.root_key)


LOOPBACK_CLUSTER = ClusterIdentity(b"loopback")
"""The implicit cluster of standalone nodes, which listen only on loopback."""


@dataclass(frozen=True, slots=True)
class NodeClaims:
    """The identity and roles asserted by a verified admission or certificate."""

    node_id: NodeId
    roles: frozenset[str]
    invite: bytes = b""
    signing_key: PublicKey = b""


class TrustStore:
    """The latest cluster policy and signing keys known to this node."""

    def __init__(self, cluster: ClusterIdentity) -> None:
        self.cluster = cluster
        self.signed_keys: Signed | None = None
        self.signed_policy: Signed | None = None
        self.keys: SigningKeys | None = None
        self.policy: Policy | None = None
        self.is_member: Callable[[NodeId], bool] = lambda _node: False
        """Returns whether a node is in the member table. `MembershipService` sets it."""
        self._rank: tuple[int, bytes, int, bytes] | None = None
        self._admissions: dict[NodeId, tuple[bytes, NodeClaims]] = {}

    @property
    def digest(self) -> int:
        """A 56-bit hash of the signing keys and the policy, or 0 if there are none."""
        if self.signed_keys is None or self.signed_policy is None:
            return 0
        signatures = self.signed_keys.signature + self.signed_policy.signature
        return int.from_bytes(hashlib.blake2b(signatures, digest_size=7).digest())

    @property
    def recovery_count(self) -> int:
        """How often the signing key has been replaced. Each time takes two `SigningKeys`."""
        return 0 if self.keys is None else self.keys.number // 2

    @property
    def signing_keys(self) -> tuple[PublicKey, ...]:
        """The valid signing keys, current key first."""
        return () if self.keys is None else self.keys.keys

    def apply_update(self, signed_keys: Signed, signed_policy: Signed) -> bool:
        """Apply the signing keys and the policy if they are newer, and return whether they were.

        Any policy under newer keys supersedes any policy under older ones.

        Raises:
            IntegrityError: A signature is invalid, or the policy's is not that of the current key.
            ProtocolError: A statement is malformed.
        """
        is_known = (signed_keys, signed_policy) == (self.signed_keys, self.signed_policy)
        if is_known or not self.cluster.requires_admission:
            return False
        keys = verify_signing_keys(signed_keys, self.cluster.root_key, self.cluster.cluster_id)
        policy = verify_policy(signed_policy, keys.keys[0], self.cluster.cluster_id)
        # Break ties by payload, so that all nodes converge after concurrent updates.
        rank = keys.number, signed_keys.payload, policy.number, signed_policy.payload
        if self._rank is not None and rank <= self._rank:
            return False
        self.keys, self.signed_keys, self._rank = keys, signed_keys, rank
        self.policy, self.signed_policy = policy, signed_policy
        return True

    def authorize(self, claims: NodeClaims) -> frozenset[str]:
        """Return the node's current roles, or raise `NotPermitted` if it is not authorized."""
        if not self.cluster.requires_admission:
            return claims.roles
        if claims.signing_key not in self.signing_keys:
            # The node may have renewed its certificate since the connection was opened.
            claims = self.cached_claims(claims.node_id) or claims
        if claims.signing_key not in self.signing_keys:
            raise NotPermitted("node certificate was issued by a retired signing key", REJOIN_HINT)
        if self._is_revoked(claims.node_id, claims.invite):
            raise NotPermitted("node was revoked", REJOIN_HINT)
        return claims.roles

    def _is_revoked(self, node: NodeId, invite: bytes) -> bool:
        policy = self.policy
        return policy is not None and (
            node in policy.revoked_nodes or invite in policy.revoked_invites
        )

    def is_node_revoked(self, node: NodeId) -> bool:
        """Return whether `node` has been revoked, individually or through its invite."""
        claims = self.cached_claims(node)
        return self._is_revoked(node, b"" if claims is None else claims.invite)

    def is_admitted(self, node: NodeId) -> bool:
        """Return whether `node` is known to hold a valid admission, even if it is offline."""
        return bool(self._get_roles(node))

    def is_trusted(self, node: NodeId) -> bool:
        """Return whether `node` is known to hold a valid admission as a scheduler."""
        return "scheduler" in self._get_roles(node)

    def is_distrusted(self, node: NodeId) -> bool:
        """Return whether `node` is known not to be trusted, as opposed to being unknown."""
        is_known = self.cached_claims(node) is not None or self.is_node_revoked(node)
        return is_known and not self.is_trusted(node)

    def _get_roles(self, node: NodeId) -> frozenset[str]:
        if not self.cluster.requires_admission:
            return ALL_ROLES  # Any node can grant itself any role.
        claims = self.cached_claims(node)
        try:
            return frozenset() if claims is None else self.authorize(claims)
        except NotPermitted:
            return frozenset()

    def may_write(self, node: NodeId, cid: str, publisher: NodeId | None) -> bool:
        """Return whether `node` may write `cid`, whose current content is from `publisher`.

        `publisher` is None if the task does not exist.
        """
        if self.is_trusted(node):
            return True
        is_foreign = publisher not in (None, node)
        return may_peer_write(cid, self.list_prefixes(node), is_foreign=is_foreign)

    def list_prefixes(self, node: NodeId) -> tuple[str, ...]:
        """Return the prefixes that the policy grants to the invite of an admitted node."""
        claims = self.cached_claims(node)
        if claims is None or self.policy is None or not self.is_admitted(node):
            return ()
        return tuple(grant.prefix for grant in self.policy.grants if grant.invite == claims.invite)

    def authorize_member(
        self, node: NodeId, claimed: frozenset[str], admission: bytes
    ) -> frozenset[str]:
        """Return the subset of the `claimed` roles that `admission` grants.

        Raises `NotPermitted` if the node is not authorized.
        """
        if not self.cluster.requires_admission:
            return claimed
        return claimed & self.authorize(self.verify_claims(node, admission))

    def cached_claims(self, node: NodeId) -> NodeClaims | None:
        """Return the claims of the node's most recently verified admission, if any."""
        cached = self._admissions.get(node)
        return None if cached is None else cached[1]

    def has_current_admission(self, node: NodeId) -> bool:
        """Return whether the node's admission was signed with the current signing key."""
        claims = self.cached_claims(node)
        return claims is not None and claims.signing_key == self.signing_keys[0]

    def verify_claims(self, node: NodeId, admission: bytes) -> NodeClaims:
        """Verify `admission` for `node` and return its claims, or raise `NotPermitted`."""
        cached = self._admissions.get(node)
        if (
            cached is not None
            and cached[0] == admission
            and cached[1].signing_key in self.signing_keys
        ):
            return cached[1]
        try:
            verified, key = verify_admission(
                admission, self.signing_keys, self.cluster.cluster_id, node
            )
        except (IntegrityError, ProtocolError) as error:
            raise NotPermitted(f"node has no valid admission: {error.message}") from error
        claims = NodeClaims(node, frozenset(verified.roles), verified.invite, key)
        self._admissions[node] = admission, claims
        # One invite token can enroll any number of keys, so the cache must be bounded.
        if len(self._admissions) > MAX_CACHED_ADMISSIONS:
            while self.is_member(oldest := next(iter(self._admissions))):
                self._admissions[oldest] = self._admissions.pop(oldest)
            del self._admissions[oldest]
        return claims


# Certificates


@dataclass(frozen=True, slots=True)
class CertificateAuthority:
    """The key and certificates that a trusted member uses to admit nodes."""

    cluster: ClusterIdentity
    root: str
    """The root certificate (PEM)."""
    signing_key: Identity
    signing_certificate: str

    def admit(self, key: PublicKey, roles: Iterable[Role], invite: bytes) -> tuple[str, bytes]:
        """Issue a certificate chain (PEM) and an admission for the public key `key`."""
        sorted_roles, node = tuple(sorted(roles)), derive_node_id(key)
        admission = Admission(self.cluster.cluster_id, node, sorted_roles, invite)
        leaf = _issue_certificate(key, self.signing_key, roles=sorted_roles, invite=invite)
        return leaf + self.signing_certificate, sign_admission(admission, self.signing_key)

    def issue_credentials(
        self, key: PublicKey, claims: NodeClaims, signing_keys: Signed, policy: Signed
    ) -> IssuedCredentials:
        """Admit the public key `key` with `claims`. A trusted member also gets the signing key."""
        roles = tuple(sorted(role for role in ALL_ROLES if role in claims.roles))
        chain, admission = self.admit(key, roles, claims.invite)
        is_trusted = "scheduler" in roles
        return IssuedCredentials(
            chain=chain,
            admission=admission,
            roles=roles,
            signing_keys=signing_keys,
            policy=policy,
            signing_seed=self.signing_key.seed if is_trusted else b"",
            signing_certificate=self.signing_certificate if is_trusted else "",
        )


def build_credentials(
    cluster: ClusterIdentity, root: str, issued: IssuedCredentials
) -> Credentials:
    """Convert `issued` to the form in which a node stores it. `root` is the root certificate."""
    return Credentials(
        cluster_id=cluster.cluster_id,
        root_key=cluster.root_key,
        root=root,
        chain=issued.chain,
        admission=issued.admission,
        signing_keys=encode(issued.signing_keys),
        policy=encode(issued.policy),
        roles=issued.roles,
        signing_seed=issued.signing_seed,
        signing_certificate=issued.signing_certificate,
    )


def load_trust_store(credentials: Credentials | None) -> TrustStore:
    """Return a trust store with the keys and the policy in `credentials`."""
    if credentials is None:
        return TrustStore(LOOPBACK_CLUSTER)
    trust = TrustStore(ClusterIdentity(credentials.cluster_id, credentials.root_key))
    trust.apply_update(decode(credentials.signing_keys, Signed), decode(credentials.policy, Signed))
    return trust


def load_authority(credentials: Credentials) -> CertificateAuthority | None:
    """Build the CA from `credentials`, or return None if they lack the signing key."""
    if not credentials.signing_seed:
        return None
    return CertificateAuthority(
        ClusterIdentity(credentials.cluster_id, credentials.root_key),
        credentials.root,
        Identity(credentials.signing_seed),
        credentials.signing_certificate,
    )


def create_cluster(root_seed: bytes, signing_seed: bytes, founder: Identity) -> Credentials:
    """Create a cluster and return the credentials of its founding node.

    Each seed is 32 secret random bytes. The caller must save `root_seed` in the recovery file.
    """
    root, signing_key = Identity(root_seed), Identity(signing_seed)
    root_pem = _issue_certificate(root.public_key, root, ca_depth=1)
    cluster = ClusterIdentity(hash_root_certificate(root_pem)[:CLUSTER_ID_BYTES], root.public_key)
    keys = SigningKeys(cluster_id=cluster.cluster_id, number=1, keys=(signing_key.public_key,))
    certificate = issue_signing_certificate(root, signing_key)
    issued = CertificateAuthority(cluster, root_pem, signing_key, certificate).issue_credentials(
        founder.public_key,
        NodeClaims(founder.node_id, ALL_ROLES, FOUNDER_INVITE_ID),
        sign_signing_keys(keys, root),
        sign_policy(create_initial_policy(cluster.cluster_id), signing_key),
    )
    return build_credentials(cluster, root_pem, issued)


@dataclass(frozen=True, slots=True)
class SigningKeyRotation:
    """A new signing key, its certificate, and the root-signed key lists that phase it in."""

    seed: bytes
    certificate: str
    transitional_keys: Signed
    """Lists the new key and the old ones, for use until the members have new certificates."""
    final_keys: Signed
    """Lists only the new key."""


def rotate_signing_key(root_seed: bytes, seed: bytes, current: SigningKeys) -> SigningKeyRotation:
    """Derive a new signing key from `seed` and certify it with the root key."""
    root, key = Identity(root_seed), Identity(seed)

    def sign_keys(number: int, *valid_keys: PublicKey) -> Signed:
        statement = SigningKeys(cluster_id=current.cluster_id, number=number, keys=valid_keys)
        return sign_signing_keys(statement, root)

    # There are several if an earlier recovery was interrupted.
    old_keys = current.keys[: MAX_SIGNING_KEYS - 1]
    return SigningKeyRotation(
        seed,
        issue_signing_certificate(root, key),
        transitional_keys=sign_keys(current.number + 1, key.public_key, *old_keys),
        final_keys=sign_keys(current.number + 2, key.public_key),
    )


def issue_signing_certificate(root: Identity, signing_key: Identity) -> str:
    """Issue the intermediate CA certificate (PEM) for a signing key."""
    return _issue_certificate(signing_key.public_key, root, ca_depth=0)


def loopback_credentials(node: Identity) -> Credentials:
    """Issue credentials for a standalone node.

    The root and signing keys are well known, so it is `OwnUserNetwork` that keeps other users out.
    Using certificates anyway lets standalone nodes share the connection code of real clusters.
    """
    root, signing_key = (Identity(name.ljust(32, b".")) for name in (b"loopback root", b"loopback"))
    root_pem = _issue_certificate(root.public_key, root, ca_depth=1)
    authority = CertificateAuthority(
        LOOPBACK_CLUSTER, root_pem, signing_key, issue_signing_certificate(root, signing_key)
    )
    chain, _ = authority.admit(node.public_key, ALL_ROLES, FOUNDER_INVITE_ID)
    return Credentials(LOOPBACK_CLUSTER.cluster_id, b"", root_pem, chain, b"", b"", b"", ())


def hash_root_certificate(root_pem: str) -> bytes:
    """Return the SHA-256 fingerprint of a root certificate, which identifies the cluster."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(root_pem)).digest()


def extract_root_key(root_pem: str) -> PublicKey:
    """Return the public key in a root certificate."""
    return ssl.PEM_cert_to_DER_cert(root_pem).partition(_ED25519_SPKI_PREFIX)[2][:32]


@lru_cache(maxsize=1024)  # Each download opens several connections to the same few nodes.
def parse_node_certificate(der: bytes | None) -> tuple[PublicKey, NodeClaims]:
    """Return the key and the claims of the certificate that a TLS handshake has verified.

    TLS proves possession of the certified key, not of the key in the subject's name, so the two
    must match. Otherwise the holder of a retired signing key could impersonate any member.

    Raises `NotPermitted` if the certificate is missing or is not a node certificate.
    """

    def values(name: x509.Name, oid: x509.ObjectIdentifier) -> list[str]:
        return [str(attribute.value) for attribute in name.get_attributes_for_oid(oid)]

    try:
        certificate = x509.load_der_x509_certificate(der or b"")
        (subject,) = values(certificate.subject, NameOID.COMMON_NAME)
        (invite,) = values(certificate.subject, NameOID.ORGANIZATION_NAME)
        (issuer,) = values(certificate.issuer, NameOID.COMMON_NAME)
        roles = frozenset(values(certificate.subject, NameOID.ORGANIZATIONAL_UNIT_NAME))
        key = _common_name_to_key(subject)
        claims = NodeClaims(
            derive_node_id(key), roles, bytes.fromhex(invite), _common_name_to_key(issuer)
        )
        key_matches = certificate.public_key() == ed25519.Ed25519PublicKey.from_public_bytes(key)
    except (ValueError, x509.InvalidVersion, UnsupportedAlgorithm) as error:
        raise NotPermitted("peer did not present a valid node certificate") from error
    if not key_matches:
        raise NotPermitted("peer certificate's key does not match its subject")
    return key, claims


def _key_to_common_name(key: PublicKey) -> str:
    """Encode `key` in base32, which takes 52 of the 64 characters allowed in a `CN`."""
    return base64.b32encode(key).decode().rstrip("=").lower()


def _common_name_to_key(name: str) -> PublicKey:
    return base64.b32decode(name.upper() + "====")


def _issue_certificate(
    key: PublicKey,
    issuer: Identity,
    *,
    ca_depth: int | None = None,
    roles: Iterable[str] = (),
    invite: bytes = b"",
) -> str:
    """Issue a PEM certificate for `key`. `ca_depth` is the CA path length, or None for a leaf."""
    fields = [
        (NameOID.COMMON_NAME, _key_to_common_name(key)),
        (NameOID.ORGANIZATION_NAME, invite.hex()),
    ]
    fields += [(NameOID.ORGANIZATIONAL_UNIT_NAME, role) for role in roles]
    subject = _build_x509_name(x509, fields)
    issuer_key = issuer.public_key
    is_ca = ca_depth is not None
    public_key = ed25519.Ed25519PublicKey.from_public_bytes(key)
    issuer_public_key = ed25519.Ed25519PublicKey.from_public_bytes(issuer_key)
    usage = x509.KeyUsage(not is_ca, False, False, False, False, is_ca, is_ca, False, False)
    serial = hashlib.sha256(issuer_key + repr((key, fields)).encode()).digest()[:_SERIAL_BYTES]
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(
            _build_x509_name(x509, [(NameOID.COMMON_NAME, _key_to_common_name(issuer_key))])
        )
        .public_key(public_key)
        .serial_number(int.from_bytes(serial) | 1)
        .not_valid_before(_NOT_VALID_BEFORE)
        .not_valid_after(_NOT_VALID_AFTER)
        .add_extension(x509.BasicConstraints(is_ca, ca_depth), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_public_key), critical=False
        )
    )
    signer = ed25519.Ed25519PrivateKey.from_private_bytes(issuer.seed)
    return builder.sign(signer, None).public_bytes(serialization.Encoding.PEM).decode()


def _build_x509_name(x509_module: Any, fields: Iterable[tuple[Any, str]]) -> x509.Name:
    return x509_module.Name(  # type: ignore[no-any-return]
        [x509_module.NameAttribute(field, text) for field, text in fields if text]
    )
