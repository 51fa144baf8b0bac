"""What the schedulers of a cluster decide: who takes part, and who may write.

An *admission* says that one node may take part, with which roles, and by which invite. The *policy*
holds the settings and the revocations of the whole cluster. Both are signed by the cluster's
*signing key*, which every scheduler has. The *root key* says which signing keys count. It lies in
the recovery file only.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Literal

from msgspec import Meta
from msgspec.structs import replace

from gossipcache.errors import IntegrityError, ProtocolError, UsageError
from gossipcache.model.config import Role, WritePolicy
from gossipcache.model.ids import NodeId
from gossipcache.protocol.codec import CompactRecord, MapRecord, decode, encode
from gossipcache.protocol.manifest import ClusterIdBytes, NodeIdBytes
from gossipcache.protocol.signing import Identity, PublicKey, Signature, Signed, verify

ADMISSION_DOMAIN = b"gossipcache/admission/1"
POLICY_DOMAIN = b"gossipcache/policy/1"
SIGNING_KEYS_DOMAIN = b"gossipcache/signing-keys/1"
INVITE_ID_BYTES = 5
MAX_ADMISSION_BYTES = 176
"""Most bytes of an admission with its signature. Two member records with admissions fit into a
datagram."""
MAX_POLICY_BYTES = 48 * 1024
MAX_REVOCATIONS = 1024
MAX_POLICY_NUMBER = 2**32 - 1

InviteId = Annotated[bytes, Meta(min_length=INVITE_ID_BYTES, max_length=INVITE_ID_BYTES)]
EncodedAdmission = Annotated[bytes, Meta(max_length=MAX_ADMISSION_BYTES)]
"""An encoded `SignedAdmission`. Empty in a cluster on loopback that has no keys."""


class Admission(CompactRecord, frozen=True):
    """The node `node_id` may take `roles`. It was admitted by `invite`."""

    cluster_id: ClusterIdBytes
    node_id: NodeIdBytes
    roles: Annotated[tuple[Role, ...], Meta(min_length=1, max_length=2)]
    invite: InviteId


class SignedAdmission(CompactRecord, frozen=True):
    """An admission's exact bytes and the signature of the cluster's signing key."""

    payload: Annotated[bytes, Meta(max_length=MAX_ADMISSION_BYTES - 68)]
    signature: Signature


class SigningKeys(MapRecord, frozen=True, kw_only=True):
    """The root key says which signing keys count: the last one, and older ones until all nodes have
    new certificates. The highest `number` counts."""

    version: Literal[1] = 1
    cluster_id: ClusterIdBytes
    number: Annotated[int, Meta(ge=1, le=2**24)]
    keys: Annotated[tuple[PublicKey, ...], Meta(min_length=1, max_length=2)]


class Policy(MapRecord, frozen=True, kw_only=True):
    """What holds for the whole cluster. Revocations are only ever added."""

    version: Literal[1] = 1
    cluster_id: ClusterIdBytes
    number: Annotated[int, Meta(ge=1, le=MAX_POLICY_NUMBER)]
    write: WritePolicy
    """Who may delete and replace a task."""
    encryption: Literal["on", "off"] = "on"
    """"off": content travels in clear. All else stays encrypted."""
    admission: Literal["open", "closed"] = "open"
    """"closed": no invite admits a new node."""
    revoked_nodes: Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_REVOCATIONS)] = ()
    closed_invites: Annotated[tuple[InviteId, ...], Meta(max_length=MAX_REVOCATIONS)] = ()
    """These admit nobody any more."""
    revoked_invites: Annotated[tuple[InviteId, ...], Meta(max_length=MAX_REVOCATIONS)] = ()
    """The nodes that came by these invites are revoked too."""


def initial_policy(cluster_id: bytes, write: WritePolicy = "publisher") -> Policy:
    """The policy of a new cluster."""
    return Policy(cluster_id=cluster_id, number=1, write=write)


def amend_policy(
    policy: Policy,
    *,
    write: WritePolicy | None = None,
    encryption: Literal["on", "off"] | None = None,
    admission: Literal["open", "closed"] | None = None,
    revoked_nodes: Iterable[bytes] = (),
    closed_invites: Iterable[bytes] = (),
    revoked_invites: Iterable[bytes] = (),
) -> Policy:
    """The next policy: `policy` with these changes. Raises `UsageError` if it is full."""
    lists = {
        "revoked_nodes": {*policy.revoked_nodes, *revoked_nodes},
        "closed_invites": {*policy.closed_invites, *closed_invites, *revoked_invites},
        "revoked_invites": {*policy.revoked_invites, *revoked_invites},
    }
    if max(map(len, lists.values())) > MAX_REVOCATIONS:
        raise UsageError(
            f"a cluster holds at most {MAX_REVOCATIONS} revocations of a kind",
            "revoke an invite with all its nodes instead of single nodes",
        )
    return replace(
        policy,
        number=policy.number + 1,
        write=write or policy.write,
        encryption=encryption or policy.encryption,
        admission=admission or policy.admission,
        **{name: tuple(sorted(items)) for name, items in lists.items()},
    )


def cap_policy_number(policy: Policy) -> Policy:
    """`policy` with room for higher numbers, for the first decision of a new signing key. A thief
    of the old key may have signed the highest number, so that nobody could decide any more."""
    return replace(policy, number=min(policy.number, MAX_POLICY_NUMBER // 2))


def merge_revocations(newer: Policy, other: Policy) -> Policy:
    """`newer` with the revocations of both, if two schedulers changed the policy at once. `newer`
    itself if it has them all."""
    missing = {
        name: set(getattr(other, name)) - set(getattr(newer, name))
        for name in ("revoked_nodes", "closed_invites", "revoked_invites")
    }
    return amend_policy(newer, **missing) if any(missing.values()) else newer  # type: ignore[arg-type]


def sign_admission(admission: Admission, signing_key: Identity) -> bytes:
    """`admission` with the signature of the signing key."""
    signed = signing_key.sign(ADMISSION_DOMAIN, encode(admission))
    return encode(SignedAdmission(signed.payload, signed.signature))


def verify_admission(
    encoded: bytes, keys: Iterable[PublicKey], cluster_id: bytes, node: NodeId
) -> tuple[Admission, PublicKey]:
    """The admission of `node` in `stamped`, and which of the signing `keys` has signed it. Raises
    `IntegrityError` or `ProtocolError`."""
    signed = decode(encoded, SignedAdmission, MAX_ADMISSION_BYTES)
    for key in keys:
        try:
            verify(Signed(signed.payload, key, signed.signature), ADMISSION_DOMAIN)
        except IntegrityError:
            continue
        admission = decode(signed.payload, Admission)
        if (admission.cluster_id, admission.node_id) != (cluster_id, node):
            raise IntegrityError("an admission of another node")
        return admission, key
    raise IntegrityError("an admission that no signing key of the cluster has signed")


def decode_unverified_admission(encoded: bytes) -> Admission | None:
    """What `stamped` says. Its signature is checked elsewhere. None if it is no admission."""
    try:
        signed = decode(encoded, SignedAdmission, MAX_ADMISSION_BYTES)
        return decode(signed.payload, Admission)
    except ProtocolError:
        return None


def sign_policy(policy: Policy, signing_key: Identity) -> Signed:
    """`policy` with the signature of the signing key."""
    return signing_key.sign(POLICY_DOMAIN, encode(policy))


def verify_policy(signed: Signed, keys: Iterable[PublicKey], cluster_id: bytes) -> Policy:
    """The policy in `signed`. Raises `IntegrityError` or `ProtocolError`."""
    if signed.key not in keys:
        raise IntegrityError("a policy that no signing key of the cluster has signed")
    policy = decode(verify(signed, POLICY_DOMAIN), Policy, MAX_POLICY_BYTES)
    if policy.cluster_id != cluster_id:
        raise IntegrityError("a policy of another cluster")
    return policy


def sign_signing_keys(keys: SigningKeys, root: Identity) -> Signed:
    """`keys` with the signature of the root key."""
    return root.sign(SIGNING_KEYS_DOMAIN, encode(keys))


def verify_signing_keys(signed: Signed, root_key: PublicKey, cluster_id: bytes) -> SigningKeys:
    """The signing keys in `signed`. Raises `IntegrityError` or `ProtocolError`."""
    if signed.key != root_key:
        raise IntegrityError("signing keys that the cluster's root key has not signed")
    keys = decode(verify(signed, SIGNING_KEYS_DOMAIN), SigningKeys, 1024)
    if keys.cluster_id != cluster_id:
        raise IntegrityError("signing keys of another cluster")
    return keys
