"""Signed statements that control cluster membership and write access.

An *admission* grants one node its roles and records the invite that it used. The *policy* holds the
cluster's settings and revocations. Both are signed with the cluster's *signing key*, which every
scheduler holds. The *root key* signs the list of valid signing keys, and is stored only in the
recovery file.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Literal

from msgspec import Meta
from msgspec.structs import replace

from gossipcache.errors import IntegrityError, ProtocolError, UsageError
from gossipcache.model.config import Role, WritePolicy
from gossipcache.model.ids import INVITE_ID_BYTES, NodeId
from gossipcache.protocol.codec import CompactRecord, MapRecord, decode, encode
from gossipcache.protocol.manifest import ClusterIdBytes, NodeIdBytes
from gossipcache.protocol.signing import Identity, PublicKey, Signature, Signed, verify

ADMISSION_DOMAIN = b"gossipcache/admission/1"
POLICY_DOMAIN = b"gossipcache/policy/1"
SIGNING_KEYS_DOMAIN = b"gossipcache/signing-keys/1"
MAX_ADMISSION_BYTES = 176
"""The size limit of an admission, chosen so that two member records fit in a datagram."""
MAX_POLICY_BYTES = 48 * 1024
MAX_REVOCATIONS = 1024
MAX_POLICY_NUMBER = 2**32 - 1

InviteId = Annotated[bytes, Meta(min_length=INVITE_ID_BYTES, max_length=INVITE_ID_BYTES)]
EncodedAdmission = Annotated[bytes, Meta(max_length=MAX_ADMISSION_BYTES)]
"""An encoded `SignedAdmission`. Empty for standalone nodes, which have no cluster keys."""


class Admission(CompactRecord, frozen=True):
    """A grant of `roles` to the node `node_id`, which joined using `invite`."""

    cluster_id: ClusterIdBytes
    node_id: NodeIdBytes
    roles: Annotated[tuple[Role, ...], Meta(min_length=1, max_length=2)]
    invite: InviteId


class SignedAdmission(CompactRecord, frozen=True):
    """An encoded `Admission` and its signature by the cluster's signing key."""

    payload: Annotated[bytes, Meta(max_length=MAX_ADMISSION_BYTES - 68)]
    signature: Signature


class SigningKeys(MapRecord, frozen=True, kw_only=True):
    """The valid signing keys, current key first, as signed by the root key.

    During a rotation the previous key stays valid until all nodes have new certificates. The
    statement with the highest `number` wins.
    """

    version: Literal[1] = 1
    cluster_id: ClusterIdBytes
    number: Annotated[int, Meta(ge=1, le=2**24)]
    keys: Annotated[tuple[PublicKey, ...], Meta(min_length=1, max_length=2)]


class Policy(MapRecord, frozen=True, kw_only=True):
    """Cluster-wide settings and revocations. The revocation lists are append-only."""

    version: Literal[1] = 1
    cluster_id: ClusterIdBytes
    number: Annotated[int, Meta(ge=1, le=MAX_POLICY_NUMBER)]
    write: WritePolicy
    """Who may delete or replace a task."""
    encryption: Literal["on", "off"] = "on"
    """With "off", file content is sent unencrypted. All other traffic remains encrypted."""
    admission: Literal["open", "closed"] = "open"
    """With "closed", no new node can join, even with a valid invite."""
    revoked_nodes: Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_REVOCATIONS)] = ()
    closed_invites: Annotated[tuple[InviteId, ...], Meta(max_length=MAX_REVOCATIONS)] = ()
    """Invite tokens that can no longer be used to join."""
    revoked_invites: Annotated[tuple[InviteId, ...], Meta(max_length=MAX_REVOCATIONS)] = ()
    """Revoked invite tokens. Every node that joined with one is revoked too."""


def create_initial_policy(cluster_id: bytes, write: WritePolicy = "publisher") -> Policy:
    """Return the policy that a new cluster starts with."""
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
    """Return the next version of `policy`, raising `UsageError` if a revocation list is full."""
    lists = {
        "revoked_nodes": {*policy.revoked_nodes, *revoked_nodes},
        "closed_invites": {*policy.closed_invites, *closed_invites, *revoked_invites},
        "revoked_invites": {*policy.revoked_invites, *revoked_invites},
    }
    if max(map(len, lists.values())) > MAX_REVOCATIONS:
        raise UsageError(
            f"cannot update the policy: revocation list is full ({MAX_REVOCATIONS} entries)",
            "revoke an invite, which covers all of its nodes, instead of individual nodes",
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
    """Cap the policy number, so that it can still be incremented after a key rotation.

    An attacker who stole the old key may have signed the maximum number to block all updates.
    """
    return replace(policy, number=min(policy.number, MAX_POLICY_NUMBER // 2))


def merge_revocations(newer: Policy, other: Policy) -> Policy:
    """Return `newer` with any revocations from a concurrent update added to it."""
    missing = {
        name: set(getattr(other, name)) - set(getattr(newer, name))
        for name in ("revoked_nodes", "closed_invites", "revoked_invites")
    }
    return amend_policy(newer, **missing) if any(missing.values()) else newer  # type: ignore[arg-type]


def sign_admission(admission: Admission, signing_key: Identity) -> bytes:
    """Sign `admission` and return the encoded `SignedAdmission`."""
    signed = signing_key.sign(ADMISSION_DOMAIN, encode(admission))
    return encode(SignedAdmission(signed.payload, signed.signature))


def verify_admission(
    encoded: bytes, keys: Iterable[PublicKey], cluster_id: bytes, node: NodeId
) -> tuple[Admission, PublicKey]:
    """Verify the admission of `node`, and return the admission and its signing key.

    Raises `IntegrityError` or `ProtocolError` if the admission is invalid.
    """
    signed = decode(encoded, SignedAdmission, MAX_ADMISSION_BYTES)
    for key in keys:
        try:
            verify(Signed(signed.payload, key, signed.signature), ADMISSION_DOMAIN)
        except IntegrityError:
            continue
        admission = decode(signed.payload, Admission)
        if (admission.cluster_id, admission.node_id) != (cluster_id, node):
            raise IntegrityError("admission belongs to another node")
        return admission, key
    raise IntegrityError("admission is not signed by a valid signing key")


def decode_unverified_admission(encoded: bytes) -> Admission | None:
    """Decode an admission without verifying its signature. Return None if it is malformed."""
    try:
        signed = decode(encoded, SignedAdmission, MAX_ADMISSION_BYTES)
        return decode(signed.payload, Admission)
    except ProtocolError:
        return None


def sign_policy(policy: Policy, signing_key: Identity) -> Signed:
    return signing_key.sign(POLICY_DOMAIN, encode(policy))


def verify_policy(signed: Signed, keys: Iterable[PublicKey], cluster_id: bytes) -> Policy:
    """Verify and decode a policy. Raises `IntegrityError` or `ProtocolError` if invalid."""
    if signed.key not in keys:
        raise IntegrityError("policy is not signed by a valid signing key")
    policy = decode(verify(signed, POLICY_DOMAIN), Policy, MAX_POLICY_BYTES)
    if policy.cluster_id != cluster_id:
        raise IntegrityError("policy belongs to another cluster")
    return policy


def sign_signing_keys(keys: SigningKeys, root: Identity) -> Signed:
    """Sign the list of valid signing keys with the root key."""
    return root.sign(SIGNING_KEYS_DOMAIN, encode(keys))


def verify_signing_keys(signed: Signed, root_key: PublicKey, cluster_id: bytes) -> SigningKeys:
    """Verify and decode a key list. Raises `IntegrityError` or `ProtocolError` if invalid."""
    if signed.key != root_key:
        raise IntegrityError("signing keys are not signed by the cluster's root key")
    keys = decode(verify(signed, SIGNING_KEYS_DOMAIN), SigningKeys, 1024)
    if keys.cluster_id != cluster_id:
        raise IntegrityError("signing keys belong to another cluster")
    return keys
