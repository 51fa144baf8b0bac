"""How a node is admitted, and how the decisions of the schedulers reach all nodes.

A newcomer has no certificate yet. On such a connection a node answers `RootCertificateRequest` and `EnrollmentRequest`
only. Each message has its length before it (4 bytes). All other messages here travel between
members.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from gossipcache.model.config import Role
from gossipcache.protocol.codec import CompactRecord, Message
from gossipcache.protocol.policy import EncodedAdmission
from gossipcache.protocol.signing import Signed

JOIN_DOMAIN = b"gossipcache/join/1"
MAX_ENROLLMENT_MESSAGE_BYTES = 16 * 1024
LENGTH_PREFIX_BYTES = 4

Pem = Annotated[str, Meta(max_length=4096)]
KeySeed = Annotated[bytes, Meta(min_length=32, max_length=32)]


class RootCertificateRequest(Message, frozen=True, kw_only=True, tag="ask-root"):
    """A newcomer, to any member: which cluster is this? Answered by `RootCertificateResponse`."""


class RootCertificateResponse(Message, frozen=True, kw_only=True, tag="root-held"):
    """The root certificate. It is no secret. The newcomer compares its hash with the code."""

    certificate: Pem


class EnrollmentClaim(CompactRecord, frozen=True):
    """What a newcomer signs, to prove its key: the token of its code, and the cluster's root
    hash."""

    token: Annotated[bytes, Meta(max_length=64)]
    root_hash: Annotated[bytes, Meta(min_length=32, max_length=32)]


class EnrollmentRequest(Message, frozen=True, kw_only=True, tag="ask-admission"):
    """A newcomer, to a scheduler: please admit me. `request` is a signed `EnrollmentClaim`.
    Answered by `EnrollmentResponse`, or by a `HandshakeRefusal`."""

    request: Signed


class EnrollmentResponse(Message, frozen=True, kw_only=True, tag="admission-given"):
    """The certificates of a newcomer, and what it has to know of the cluster."""

    chain: Pem
    admission: EncodedAdmission
    roles: Annotated[tuple[Role, ...], Meta(min_length=1, max_length=2)]
    signing_keys: Signed
    policy: Signed
    members: Annotated[tuple[Annotated[str, Meta(max_length=80)], ...], Meta(max_length=8)]
    """Addresses of some members (`HOST:PORT`)."""


class CertificateRenewalRequest(Message, frozen=True, kw_only=True, tag="ask-certificate"):
    """A member, to a scheduler, after the signing key was replaced: a new certificate, please.
    Answered by `EnrollmentResponse`."""


class SigningKeyRequest(Message, frozen=True, kw_only=True, tag="ask-signing-key"):
    """A scheduler, to another one: send me the cluster's signing key. Answered by
    `SigningKeyResponse`."""


class SigningKeyResponse(Message, frozen=True, kw_only=True, tag="signing-key-held"):
    """The secret half of the signing key, and its certificate. Sent to schedulers only."""

    seed: KeySeed
    certificate: Pem


class PolicyRequest(Message, frozen=True, kw_only=True, tag="ask-decisions"):
    """Any node, to any member: send me the decisions of the schedulers. Answered by
    `PolicyResponse`."""


class PolicyResponse(Message, frozen=True, kw_only=True, tag="decisions-held"):
    """The newest signing keys and the newest policy that the sender knows."""

    signing_keys: Signed | None
    policy: Signed | None


class PolicyUpdate(Message, frozen=True, kw_only=True, tag="decision-news"):
    """A new decision. Sent to a few random members, and to a node with older ones after a
    push/pull. Not answered."""

    signing_keys: Signed
    policy: Signed
