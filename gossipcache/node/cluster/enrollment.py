"""Issue certificates to joining nodes in exchange for an invite token."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import trio

from gossipcache.auth.invites import (
    WANTED_SCHEDULERS,
    InviteClaims,
    InviteRole,
    verify_invite_claims,
)
from gossipcache.auth.trust import NodeClaims, hash_root_certificate
from gossipcache.dht.membership.service import MembershipService
from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.reads import (
    select_reachable,
)
from gossipcache.errors import (
    Busy,
    Conflict,
    GossipcacheError,
    IntegrityError,
    NotPermitted,
    NotReady,
    TimedOut,
)
from gossipcache.model.config import ALL_ROLES
from gossipcache.model.ids import INVITE_USE_PREFIX, NodeId, derive_task_id
from gossipcache.model.results import BatchItemResult
from gossipcache.node.audit import AuditLog
from gossipcache.node.cluster.policy_sync import PolicyService
from gossipcache.node.members import Members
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
from gossipcache.requests import ImportRequest
from gossipcache.system.env import ByteStream, Env
from gossipcache.system.rate_limit import TokenBucket

_REQUEST_TYPES: Any = RootCertificateRequest | EnrollmentRequest
_MAX_REQUESTS_PER_CONNECTION = 4
JOINS_PER_S, JOINS_BURST = 20.0, 200.0
"""The rate limit per invite, so that a leaked token cannot quickly fill the member table."""
PENDING_SCHEDULER_TTL_S = 300.0
"""How long a newly enrolled scheduler counts toward the limit without having joined."""
USE_RECORD_MARGIN_S = 3600.0
"""How long the uses of an invite are recorded after its expiry, in case clocks disagree."""


@dataclass
class EnrollmentServer:
    """The server side of enrollment, which runs on connections without a client certificate."""

    env: Env
    policy: PolicyService
    membership: MembershipService
    members: Members
    records: RecordClient
    audit: AuditLog
    import_files: Callable[
        [Sequence[ImportRequest], Sequence[bytes]], Awaitable[Sequence[BatchItemResult]]
    ]
    _pending_schedulers: dict[NodeId, float] = field(default_factory=dict)
    """Enrollment times of new schedulers, so that concurrent joins cannot exceed the limit."""
    _rate_limiters: dict[bytes, TokenBucket] = field(default_factory=dict)
    """Keyed by invite ID. Growth is bounded, because only trusted members sign invites."""

    async def serve_connection(self, stream: ByteStream) -> None:
        """Handle a limited number of requests from one joining node."""
        for _ in range(_MAX_REQUESTS_PER_CONNECTION):
            request = await _receive_request(stream)
            if request is None:
                return
            try:
                response = await self._handle_request(request)
            except GossipcacheError as error:
                is_busy = isinstance(error, Busy | NotReady | TimedOut)
                response = HandshakeRefusal(
                    code="busy" if is_busy else "not_permitted", message=error.message[:256]
                )
            data = encode(response)
            await stream.send_all(len(data).to_bytes(LENGTH_PREFIX_BYTES) + data)

    async def _handle_request(self, request: RootCertificateRequest | EnrollmentRequest) -> Message:
        credentials = self.policy.credentials
        if credentials is None:
            raise NotPermitted("the contacted node is not in a cluster")
        if isinstance(request, RootCertificateRequest):
            schedulers = () if credentials.is_trusted else self._list_seeds()
            return RootCertificateResponse(certificate=credentials.root, schedulers=schedulers)
        return await self._enroll(request.request, hash_root_certificate(credentials.root))

    async def _enroll(self, signed: Signed, own_root_hash: bytes) -> EnrollmentResponse:
        authority, trust = self.policy.authority, self.policy.trust
        request = decode(verify(signed, JOIN_DOMAIN), EnrollmentClaim)
        if request.root_hash != own_root_hash:
            raise IntegrityError("enrollment request is for a different cluster")
        policy = trust.policy
        assert policy is not None
        token = verify_invite_claims(request.token, authority.signing_key, self.env.wall_time())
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
        await self.record_invite_use(token, signed.signer)
        is_volunteer = token.role == InviteRole.AUTO
        is_trusted = token.role != InviteRole.PEER
        is_standby = is_volunteer and not self._is_scheduler_needed(signed.signer)
        if is_trusted and not is_standby:
            self._pending_schedulers[signed.signer] = trio.current_time()
        roles = ALL_ROLES if is_trusted else frozenset(("peer",))
        claims = NodeClaims(signed.signer, roles, token.invite)
        signed_keys, signed_policy = trust.signed_keys, trust.signed_policy
        assert signed_keys is not None
        assert signed_policy is not None
        credentials = await self.env.workers.run(
            lambda: authority.issue_credentials(signed.key, claims, signed_keys, signed_policy)
        )
        fields = {"admitted": signed.signer, "invite": token.invite, "trusted": is_trusted}
        self.audit.log_event("node admitted", **fields)
        return EnrollmentResponse(
            credentials=credentials,
            members=self._list_seeds(),
            is_volunteer=is_volunteer,
            is_standby=is_standby,
        )

    def _list_seeds(self) -> tuple[str, ...]:
        return tuple(map(str, self.members.list_seed_addresses()))

    def _is_scheduler_needed(self, node: NodeId) -> bool:
        pending = {
            scheduler
            for scheduler, enrolled_at in self._pending_schedulers.items()
            if trio.current_time() < enrolled_at + PENDING_SCHEDULER_TTL_S
        }
        known = {*self.membership.schedulers(), *pending}
        return node in known or len(known) < WANTED_SCHEDULERS

    async def record_invite_use(self, token: InviteClaims, node: NodeId) -> None:
        """Count `node` against the invite's limit. A node that joins again is counted once.

        Each use is a task that is created conditionally, so concurrent joins cannot share one.
        Raises `NotPermitted` if no use is left.
        """
        if token.max_uses is None:
            return
        cid, metadata = INVITE_USE_PREFIX + token.invite.hex(), (("node", node.hex()),)
        tags = {derive_task_id(cid, str(use)): str(use) for use in range(token.max_uses)}
        reads = await self.records.read_many(list(tags))
        for task_id, read in select_reachable(reads).items():
            used = self.records.get_live_manifest(read.record)
            if used is None:
                continue
            if used.manifest.metadata == metadata:
                return
            del tags[task_id]
        ttl_s = None
        if token.expires_at is not None:
            ttl_s = token.expires_at - self.env.wall_time() + USE_RECORD_MARGIN_S
        for tag in self.env.rng.sample(list(tags.values()), len(tags)):
            request = ImportRequest(
                None, cid, tag, ttl_s, copies=2, no_wait=True, if_digest="none", metadata=metadata
            )
            (outcome,) = await self.import_files([request], [node])
            if not isinstance(outcome, GossipcacheError):
                return
            if not isinstance(outcome, Conflict):
                raise outcome
        raise NotPermitted("the invite token has no uses left")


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
