"""Signed statements that control cluster membership and write access.

An *admission* grants one node its roles and records the invite that it used. The *policy* holds the
cluster's settings, write grants and revocations. Both are signed with the cluster's *signing key*,
which every trusted member holds. The *root key* signs the list of valid signing keys, and is stored
only in the recovery file.
"""

from collections.abc import Iterable
from typing import Annotated, Literal

from msgspec import Meta
from msgspec.structs import replace

from gossipcache.errors import IntegrityError, ProtocolError, UsageError
from gossipcache.model.config import Role
from gossipcache.model.ids import INVITE_ID_BYTES, NodeId
from gossipcache.protocol.codec import CompactRecord, MapRecord, NodeIdBytes, decode, encode
from gossipcache.protocol.manifest import ClusterIdBytes
from gossipcache.protocol.signing import Identity, PublicKey, Signature, Signed, verify

ADMISSION_DOMAIN = b"gossipcache/admission/1"
POLICY_DOMAIN = b"gossipcache/policy/1"
SIGNING_KEYS_DOMAIN = b"gossipcache/signing-keys/1"
MAX_ADMISSION_BYTES = 176
"""The size limit of an admission, chosen so that two member records fit in a datagram."""
MAX_POLICY_BYTES = 48 * 1024
MAX_REVOCATIONS = 1024
MAX_GRANTS, MAX_PREFIX_BYTES = 128, 120
"""Chosen so that a policy whose lists are all full stays within `MAX_POLICY_BYTES`."""
MAX_POLICY_NUMBER = 2**32 - 1
MAX_SIGNING_KEYS = 4

InviteId = Annotated[bytes, Meta(min_length=INVITE_ID_BYTES, max_length=INVITE_ID_BYTES)]
InviteIds = Annotated[tuple[InviteId, ...], Meta(max_length=MAX_REVOCATIONS)]
GrantedRoles = Annotated[tuple[Role, ...], Meta(min_length=1, max_length=2)]
EncodedAdmission = Annotated[bytes, Meta(max_length=MAX_ADMISSION_BYTES)]
"""An encoded `SignedAdmission`. Empty for standalone nodes, which have no cluster keys."""


class Admission(CompactRecord, frozen=True):
    """A grant of `roles` to the node `node_id`, which joined using `invite`.

    A node with the scheduler role is trusted. Any other may write only the prefixes that the policy
    grants to its invite.
    """

    cluster_id: ClusterIdBytes
    node_id: NodeIdBytes
    roles: GrantedRoles
    invite: InviteId


class SignedAdmission(CompactRecord, frozen=True):
    """An encoded `Admission` and its signature by the cluster's signing key."""

    payload: Annotated[bytes, Meta(max_length=MAX_ADMISSION_BYTES - 68)]
    signature: Signature


class SigningKeys(MapRecord, frozen=True, kw_only=True):
    """The valid signing keys, current key first, as signed by the root key.

    During a recovery the previous keys stay valid until the members have new certificates. The
    statement with the highest `number` wins.
    """

    version: Literal[1] = 1
    cluster_id: ClusterIdBytes
    number: Annotated[int, Meta(ge=1, le=2**24)]
    keys: Annotated[tuple[PublicKey, ...], Meta(min_length=1, max_length=MAX_SIGNING_KEYS)]


class WriteGrant(CompactRecord, frozen=True, order=True):
    """Permission for the peers that joined with `invite` to write every name under `prefix`."""

    invite: InviteId
    prefix: Annotated[str, Meta(min_length=1, max_length=MAX_PREFIX_BYTES)]


class Policy(MapRecord, frozen=True, kw_only=True):
    """Cluster-wide settings, write grants and revocations. The revocations are append-only."""

    version: Literal[1] = 1
    cluster_id: ClusterIdBytes
    number: Annotated[int, Meta(ge=1, le=MAX_POLICY_NUMBER)]
    encryption: Literal["on", "off"] = "on"
    """With "off", file content is sent unencrypted. All other traffic remains encrypted."""
    admission: Literal["open", "closed"] = "open"
    """With "closed", no new node can join, even with a valid invite."""
    forget_after_s: Annotated[int, Meta(ge=0, le=2**32 - 1)] = 0
    """How long schedulers may be offline until a majority of the ring forgets them. 0 is never."""
    grants: Annotated[tuple[WriteGrant, ...], Meta(max_length=MAX_GRANTS)] = ()
    revoked_nodes: Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_REVOCATIONS)] = ()
    closed_invites: InviteIds = ()
    """Invite tokens that can no longer be used to join."""
    revoked_invites: InviteIds = ()
    """Revoked invite tokens. Every node that joined with one is revoked too."""


def create_initial_policy(cluster_id: bytes) -> Policy:
    """Return the policy that a cluster starts with, and that a recovery resets it to."""
    return Policy(cluster_id=cluster_id, number=1)


def amend_policy(
    policy: Policy,
    *,
    encryption: Literal["on", "off"] | None = None,
    admission: Literal["open", "closed"] | None = None,
    forget_after_s: int | None = None,
    grants: Iterable[WriteGrant] = (),
    revoked_nodes: Iterable[bytes] = (),
    closed_invites: Iterable[bytes] = (),
    revoked_invites: Iterable[bytes] = (),
) -> Policy:
    """Return the next version of `policy`, raising `UsageError` if one of its lists is full."""
    lists = {
        "revoked_nodes": {*policy.revoked_nodes, *revoked_nodes},
        "closed_invites": {*policy.closed_invites, *closed_invites, *revoked_invites},
        "revoked_invites": {*policy.revoked_invites, *revoked_invites},
    }
    if max(map(len, lists.values())) > MAX_REVOCATIONS:
        raise UsageError(
            f"cannot update the policy: revocation list is full ({MAX_REVOCATIONS} entries)",
            "run 'gossipcache cluster recover' with the recovery file to start an empty policy",
        )
    valid_grants = {
        grant for grant in (*policy.grants, *grants) if grant.invite not in lists["revoked_invites"]
    }
    if len(valid_grants) > MAX_GRANTS:
        raise UsageError(
            f"cannot update the policy: invites may grant at most {MAX_GRANTS} prefixes in total",
            "revoke unused invites with --with-nodes; 'gossipcache cluster settings show' lists"
            " them",
        )
    return replace(
        policy,
        number=policy.number + 1,
        encryption=encryption or policy.encryption,
        admission=admission or policy.admission,
        forget_after_s=policy.forget_after_s if forget_after_s is None else forget_after_s,
        grants=tuple(sorted(valid_grants)),
        **{name: tuple(sorted(items)) for name, items in lists.items()},
    )


def merge_policies(newer: Policy, other: Policy) -> Policy:
    """Return `newer` with any grants and revocations of a concurrent update added to it."""
    merged = amend_policy(
        newer,
        grants=other.grants,
        revoked_nodes=other.revoked_nodes,
        closed_invites=other.closed_invites,
        revoked_invites=other.revoked_invites,
    )
    return newer if replace(merged, number=newer.number) == newer else merged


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


def verify_policy(signed: Signed, key: PublicKey, cluster_id: bytes) -> Policy:
    """Verify and decode a policy. Raises `IntegrityError` or `ProtocolError` if invalid."""
    if signed.key != key:
        raise IntegrityError("policy is not signed by the current signing key")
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
