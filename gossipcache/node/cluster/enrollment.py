"""Issue certificates to joining nodes in exchange for an invite token."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import trio

from gossipcache.auth.invites import (
    ROLE_AUTO_SCHEDULER,
    ROLE_PEER,
    ROLE_SCHEDULER,
    WANTED_SCHEDULERS,
    InviteClaims,
    verify_invite_claims,
)
from gossipcache.auth.trust import hash_root_certificate
from gossipcache.errors import Busy, GossipcacheError, IntegrityError, NotPermitted, NotReady
from gossipcache.model.config import Role
from gossipcache.model.ids import Address, NodeId
from gossipcache.node.cluster.policy_sync import PolicyService
from gossipcache.protocol.codec import Message, decode, encode
from gossipcache.protocol.messages.enrollment import (
    JOIN_DOMAIN,
    LENGTH_PREFIX_BYTES,
    MAX_ENROLLMENT_MESSAGE_BYTES,
    EnrollmentClaim,
    EnrollmentRequest,
    EnrollmentResponse,
    RootCertificateRequest,
    RootCertificateResponse,
)
from gossipcache.protocol.messages.rpc import HandshakeRefusal
from gossipcache.protocol.signing import Signed, verify
from gossipcache.system.env import ByteStream, Env
from gossipcache.system.metrics import Metrics
from gossipcache.system.rate_limit import TokenBucket

_REQUEST_TYPES: Any = RootCertificateRequest | EnrollmentRequest
_MAX_REQUESTS_PER_CONNECTION = 4
JOINS_PER_S, JOINS_BURST = 20.0, 200.0
"""The rate limit per invite, so that a leaked token cannot quickly fill the member table."""
PENDING_SCHEDULER_TTL_S = 300.0
"""How long a newly enrolled scheduler counts toward the limit without having joined."""


class EnrollmentServer:
    """The server side of enrollment, which runs on connections without a client certificate.

    Args:
        get_schedulers: Returns the live schedulers, including this node. Dead ones are excluded so
            that their replacements become schedulers in turn.
        get_seed_addresses: Returns the addresses that an enrolled node should join through.
    """

    def __init__(
        self,
        env: Env,
        policy_service: PolicyService,
        metrics: Metrics,
        get_schedulers: Callable[[], Iterable[NodeId]],
        get_seed_addresses: Callable[[], Iterable[Address]],
    ) -> None:
        self._env, self._policy_service, self._metrics = env, policy_service, metrics
        self._get_schedulers, self._get_seed_addresses = get_schedulers, get_seed_addresses
        self._pending_schedulers: dict[NodeId, float] = {}
        """Enrollment times of new schedulers, so that concurrent joins cannot exceed the limit."""
        self._rate_limiters: dict[bytes, TokenBucket] = {}
        """Keyed by invite ID. Growth is bounded, because only schedulers can sign invites."""

    async def serve_connection(self, stream: ByteStream) -> None:
        """Handle a limited number of requests from one joining node."""
        for _ in range(_MAX_REQUESTS_PER_CONNECTION):
            request = await _receive_request(stream)
            if request is None:
                return
            try:
                response = await self._handle_request(request)
            except GossipcacheError as error:
                self._metrics.count("enrollments_rejected")
                is_busy = isinstance(error, Busy | NotReady)
                response = HandshakeRefusal(
                    code="busy" if is_busy else "not_permitted", message=error.message[:256]
                )
            data = encode(response)
            await stream.send_all(len(data).to_bytes(LENGTH_PREFIX_BYTES) + data)

    async def _handle_request(self, request: RootCertificateRequest | EnrollmentRequest) -> Message:
        credentials = self._policy_service.credentials
        if credentials is None:
            raise NotPermitted("the contacted node is not in a cluster")
        if isinstance(request, RootCertificateRequest):
            return RootCertificateResponse(certificate=credentials.root)
        return await self._enroll(request.request, hash_root_certificate(credentials.root))

    async def _enroll(self, signed: Signed, own_root_hash: bytes) -> EnrollmentResponse:
        authority, trust = self._policy_service.authority, self._policy_service.trust
        request = decode(verify(signed, JOIN_DOMAIN), EnrollmentClaim)
        if request.root_hash != own_root_hash:
            raise IntegrityError("enrollment request is for a different cluster")
        policy = trust.policy
        assert policy is not None
        token = verify_invite_claims(request.token, authority.signing_key, self._env.wall_time())
        if policy.admission == "closed":
            raise NotPermitted("the cluster is closed to new nodes (admission = closed)")
        if signed.signer in policy.revoked_nodes:
            raise NotPermitted("this node was revoked; delete its node.key to join as a new node")
        if token.invite in policy.closed_invites:
            raise NotPermitted("the invite token was revoked")
        limiter = self._rate_limiters.setdefault(
            token.invite, TokenBucket(JOINS_PER_S, JOINS_BURST)
        )
        if limiter.is_overdrawn(trio.current_time()):
            # Rejected attempts are not charged, or retrying nodes would lock each other out.
            raise Busy("too many nodes are joining with this invite token")
        limiter.consume(1.0, trio.current_time())
        is_volunteer = bool(token.roles & ROLE_AUTO_SCHEDULER)
        is_standby = is_volunteer and not self._is_scheduler_needed(signed.signer)
        roles = _list_granted_roles(token)
        if "scheduler" in roles and not is_standby:
            self._pending_schedulers[signed.signer] = trio.current_time()
        chain, admission = await self._env.workers.run(
            lambda: authority.admit(signed.key, roles, token.invite)
        )
        self._metrics.count("enrollments_accepted")
        assert trust.signed_keys is not None
        assert trust.signed_policy is not None
        return EnrollmentResponse(
            chain=chain,
            admission=admission,
            roles=roles,
            signing_keys=trust.signed_keys,
            policy=trust.signed_policy,
            members=tuple(str(address) for address in self._get_seed_addresses())[:8],
            is_volunteer=is_volunteer,
            is_standby=is_standby,
        )

    def _is_scheduler_needed(self, node: NodeId) -> bool:
        pending = {
            scheduler
            for scheduler, enrolled_at in self._pending_schedulers.items()
            if trio.current_time() < enrolled_at + PENDING_SCHEDULER_TTL_S
        }
        known = {*self._get_schedulers(), *pending}
        return node in known or len(known) < WANTED_SCHEDULERS


def _list_granted_roles(token: InviteClaims) -> tuple[Role, ...]:
    if not token.roles & (ROLE_SCHEDULER | ROLE_AUTO_SCHEDULER):
        return ("peer",)
    return ("peer", "scheduler") if token.roles & ROLE_PEER else ("scheduler",)


async def _receive_request(stream: ByteStream) -> RootCertificateRequest | EnrollmentRequest | None:
    """Read one length-prefixed request, or return None at end of stream."""
    data, expected_bytes = b"", LENGTH_PREFIX_BYTES
    while len(data) < expected_bytes:
        chunk = await stream.receive_some(expected_bytes - len(data))
        if not chunk:
            return None
        data += chunk
        if len(data) == LENGTH_PREFIX_BYTES:
            expected_bytes += min(int.from_bytes(data), MAX_ENROLLMENT_MESSAGE_BYTES)
    request: RootCertificateRequest | EnrollmentRequest = decode(
        data[LENGTH_PREFIX_BYTES:], _REQUEST_TYPES
    )
    return request
