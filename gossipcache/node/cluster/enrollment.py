"""Answers newcomers: nodes that have a code, but no certificate yet."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import trio

from gossipcache.auth.invites import (
    MAX_AUTO_SCHEDULERS,
    ROLE_AUTO_SCHEDULER,
    ROLE_PEER,
    ROLE_SCHEDULER,
    InviteClaims,
    verify_invite_claims,
)
from gossipcache.auth.trust import hash_root_certificate
from gossipcache.errors import Busy, GossipcacheError, IntegrityError, NotPermitted, NotReady
from gossipcache.model.config import Role
from gossipcache.model.ids import Address, NodeId
from gossipcache.node.cluster.policy_sync import Decisions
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

_QUESTIONS: Any = RootCertificateRequest | EnrollmentRequest
_MAX_QUESTIONS = 4
JOINS_PER_S, JOINS_BURST = 20.0, 200.0
"""Limits for each invite, so that nobody can fill the member list by one code at once."""
ARRIVAL_S = 300.0
"""A new scheduler counts for so long before it is a member."""


class Newcomers:
    """Admits nodes by their codes."""

    def __init__(
        self,
        env: Env,
        decisions: Decisions,
        metrics: Metrics,
        schedulers: Callable[[], Iterable[NodeId]],
        members: Callable[[], Iterable[Address]],
    ) -> None:
        """`schedulers`: the live ones, with this node. Dead ones do not count: if machines are
        replaced one after the other, the new ones have to become schedulers. `members`: addresses
        that a newcomer can join through."""
        self._env, self._decisions, self._metrics = env, decisions, metrics
        self._schedulers, self._members = schedulers, members
        self._made_schedulers: dict[NodeId, float] = {}
        """When each was admitted. They count before they are members. Otherwise many could come at
        once."""
        self._paces: dict[bytes, TokenBucket] = {}
        """By invite. Only schedulers can make invites."""

    async def answer(self, stream: ByteStream) -> None:
        """Answers what a newcomer asks on its connection."""
        for _ in range(_MAX_QUESTIONS):
            question = await _receive(stream)
            if question is None:
                return
            try:
                answer = await self._answer(question)
            except GossipcacheError as error:
                self._metrics.count("newcomers_refused")
                is_busy = isinstance(error, Busy | NotReady)
                answer = HandshakeRefusal(
                    code="busy" if is_busy else "not_permitted", message=error.message[:256]
                )
            data = encode(answer)
            await stream.send_all(len(data).to_bytes(LENGTH_PREFIX_BYTES) + data)

    async def _answer(self, question: RootCertificateRequest | EnrollmentRequest) -> Message:
        credentials = self._decisions.credentials
        if credentials is None:
            raise NotPermitted("the node belongs to no cluster")
        if isinstance(question, RootCertificateRequest):
            return RootCertificateResponse(certificate=credentials.root)
        return await self._admit(question.request, hash_root_certificate(credentials.root))

    async def _admit(self, signed: Signed, own_root_hash: bytes) -> EnrollmentResponse:
        authority, trust = self._decisions.authority, self._decisions.trust
        request = decode(verify(signed, JOIN_DOMAIN), EnrollmentClaim)
        if request.root_hash != own_root_hash:
            raise IntegrityError("a request to another cluster")
        policy = trust.policy
        assert policy is not None
        token = verify_invite_claims(request.token, authority.signing_key, self._env.wall_time())
        if policy.admission == "closed":
            raise NotPermitted("the cluster admits no new nodes (its setting `admission`)")
        if signed.signer in policy.revoked_nodes:
            raise NotPermitted("this node was revoked; without HOME/node.key it joins as a new one")
        if token.invite in policy.closed_invites:
            raise NotPermitted("the code was revoked")
        pace = self._paces.setdefault(token.invite, TokenBucket(JOINS_PER_S, JOINS_BURST))
        if pace.is_overdrawn(trio.current_time()):
            # This costs nothing. Otherwise many that try again would keep each other out.
            raise Busy("too many nodes join by this code at once")
        pace.consume(1.0, trio.current_time())
        roles = self._roles(token, signed.signer)
        chain, admission = await self._env.workers.run(
            lambda: authority.admit(signed.key, roles, token.invite)
        )
        self._metrics.count("newcomers_admitted")
        assert trust.signed_keys is not None
        assert trust.signed_policy is not None
        return EnrollmentResponse(
            chain=chain,
            admission=admission,
            roles=roles,
            signing_keys=trust.signed_keys,
            policy=trust.signed_policy,
            members=tuple(str(address) for address in self._members())[:8],
        )

    def _roles(self, token: InviteClaims, node: NodeId) -> tuple[Role, ...]:
        is_scheduler = bool(token.roles & ROLE_SCHEDULER)
        if token.roles & ROLE_AUTO_SCHEDULER:
            now = trio.current_time()
            arriving = {one for one, at in self._made_schedulers.items() if now < at + ARRIVAL_S}
            known = {*self._schedulers(), *arriving}
            is_scheduler = node in known or len(known) < MAX_AUTO_SCHEDULERS
        if is_scheduler:
            self._made_schedulers[node] = trio.current_time()
        roles: list[Role] = ["peer"] if token.roles & ROLE_PEER else []
        return (*roles, "scheduler") if is_scheduler else ("peer",)


async def _receive(stream: ByteStream) -> RootCertificateRequest | EnrollmentRequest | None:
    """The next question; None at the end of the connection."""
    data, wanted = b"", LENGTH_PREFIX_BYTES
    while len(data) < wanted:
        more = await stream.receive_some(wanted - len(data))
        if not more:
            return None
        data += more
        if len(data) == LENGTH_PREFIX_BYTES:
            wanted += min(int.from_bytes(data), MAX_ENROLLMENT_MESSAGE_BYTES)
    question: RootCertificateRequest | EnrollmentRequest = decode(
        data[LENGTH_PREFIX_BYTES:], _QUESTIONS
    )
    return question
