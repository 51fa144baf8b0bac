"""Enrollment of new nodes, and distribution of the cluster policy and signing keys.

A joining node has no certificate yet, so it may send only `RootCertificateRequest` and
`EnrollmentRequest`. Messages on its connection have a 4-byte length prefix. All other messages in
this group are exchanged between members.
"""

from typing import Annotated

from msgspec import Meta

from gossipcache.model.fields import Digest
from gossipcache.protocol.codec import CompactRecord, MapRecord, Message
from gossipcache.protocol.policy import EncodedAdmission, GrantedRoles
from gossipcache.protocol.signing import Signed

JOIN_DOMAIN = b"gossipcache/join/1"
MAX_ENROLLMENT_MESSAGE_BYTES = 16 * 1024
LENGTH_PREFIX_BYTES = 4

Pem = Annotated[str, Meta(max_length=4096)]
AddressList = Annotated[tuple[Annotated[str, Meta(max_length=80)], ...], Meta(max_length=8)]
"""Addresses, as `HOST:PORT`."""


class IssuedCredentials(MapRecord, frozen=True, kw_only=True):
    """A node's certificates, and the keys and the policy that they are valid under."""

    chain: Pem
    admission: EncodedAdmission
    roles: GrantedRoles
    signing_keys: Signed
    policy: Signed
    signing_seed: Annotated[bytes, Meta(max_length=32)] = b""
    """The private signing key. Only trusted members receive it."""
    signing_certificate: Pem = ""


class RootCertificateRequest(Message, frozen=True, kw_only=True, tag="ask-root"):
    """A joining node's request for the root certificate. Any member can respond."""


class RootCertificateResponse(Message, frozen=True, kw_only=True, tag="root-held"):
    """The cluster's root certificate. The joining node checks its hash against the invite token."""

    certificate: Pem
    schedulers: AddressList = ()
    """Where to request admission, unless the responder is a trusted member itself."""


class EnrollmentClaim(CompactRecord, frozen=True):
    """The invite token and root certificate hash, which a joining node signs with its key."""

    token: Annotated[bytes, Meta(max_length=64)]
    root_hash: Digest


class EnrollmentRequest(Message, frozen=True, kw_only=True, tag="ask-admission"):
    """A joining node's request to a scheduler for admission.

    `request` is a signed `EnrollmentClaim`. The response is `EnrollmentResponse` or
    `HandshakeRefusal`.
    """

    request: Signed


class EnrollmentResponse(Message, frozen=True, kw_only=True, tag="admission-given"):
    """The credentials and cluster state that a joining node needs to start."""

    credentials: IssuedCredentials
    members: AddressList
    """The seeds to join through."""
    is_volunteer: bool = False
    """Whether the node should be a scheduler only while the cluster has too few."""
    is_standby: bool = False
    """Whether the cluster has enough schedulers at the moment."""


class RecoveryDatagram(Message, frozen=True, kw_only=True, tag="recovery"):
    """The new signing keys and an empty policy, from the node that runs `cluster recover`.

    It needs no connection, which the receiver would refuse until it knows the new key, or if the
    old key has revoked the sender. The root key's signature is all the proof that it needs.
    """

    signing_keys: Signed
    policy: Signed


class ReadmitRequest(Message, frozen=True, kw_only=True, tag="readmit"):
    """New credentials for a member, from the node that runs `cluster recover`."""

    credentials: IssuedCredentials
    record: Signed
    """The sender's member record, which proves that it is trusted under the new key."""
    is_forced: bool
    """Unless this is set, a scheduler that becomes a peer is busy until it has left the ring."""
    discards_records: bool = False
    """Whether the receiver must forget its records and epoch, which the sender has done too."""


class ReadmitResponse(Message, frozen=True, kw_only=True, tag="readmitted"):
    """The responder's member record, with its new admission."""

    record: Signed


class PolicyRequest(Message, frozen=True, kw_only=True, tag="ask-decisions"):
    """A request to any member for the current policy and list of signing keys."""


class PolicyResponse(Message, frozen=True, kw_only=True, tag="decisions-held"):
    """The latest policy and list of signing keys known to the responder."""

    signing_keys: Signed | None
    policy: Signed | None


class PolicyUpdate(Message, frozen=True, kw_only=True, tag="decision-news"):
    """A notification of a new policy or list of signing keys.

    It is sent to a few random members, and to any node found to be out of date during a push/pull.
    """

    signing_keys: Signed
    policy: Signed
