"""The `cluster recover` command: replace the signing key, and void everything that it signed.

1. Certify a new key with the root key, and start an empty policy under it. The old key stays valid
   for now, so that transfers continue and members can still be reached.
2. Send new credentials to each member that stays. Schedulers that become peers first hand off their
   records, if they can.
3. Retire the old key on each of them, and forget the schedulers that are gone.

No step needs a scheduler, and each has a timeout, so the old key's holder cannot block any.
"""

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio

from gossipcache.auth.trust import (
    CertificateAuthority,
    NodeClaims,
    SigningKeyRotation,
    build_credentials,
    rotate_signing_key,
)
from gossipcache.dht.membership.member import Member
from gossipcache.dht.membership.service import MembershipService
from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.server import RecordServer
from gossipcache.errors import (
    Busy,
    Conflict,
    GossipcacheError,
    Interrupted,
    NotFound,
    NotPermitted,
    UsageError,
)
from gossipcache.model.config import ALL_ROLES, NodeConfig
from gossipcache.model.ids import NodeId
from gossipcache.model.results import NamedNode, RecoveryResult
from gossipcache.model.timeouts import RPC_RETRY_INTERVAL_S, RPC_TIMEOUT_S
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.node.audit import AuditLog
from gossipcache.node.cluster.forget import ForgetService
from gossipcache.node.cluster.policy_sync import PolicyService
from gossipcache.node.members import Members
from gossipcache.protocol.messages.enrollment import (
    IssuedCredentials,
    ReadmitRequest,
    ReadmitResponse,
    RecoveryDatagram,
)
from gossipcache.protocol.messages.membership import TcpPingRequest, TcpPingResponse
from gossipcache.protocol.policy import (
    MAX_REVOCATIONS,
    Policy,
    amend_policy,
    create_initial_policy,
    sign_policy,
)
from gossipcache.protocol.signing import SEED_BYTES, Identity
from gossipcache.system.concurrency import (
    BackgroundTasks,
    Future,
    for_each_concurrent,
    result_or_error,
    run_with_background,
)
from gossipcache.system.env import Env

CONTACT_TIMEOUT_S = 12.0
HANDOFF_TIMEOUT_S = 60.0
ROUND_TIMEOUT_S = HANDOFF_TIMEOUT_S + 2 * CONTACT_TIMEOUT_S
"""Limits the time that any number of unresponsive members can add."""
MAX_CONCURRENT_READMITS = 256
GOSSIP_DELAY_INTERVALS = 4
"""How many probe intervals the members get to learn each other's new admissions."""


@dataclass(frozen=True)
class _Plan:
    members: Sequence[Member]
    """The members that stay, including this node. The most important come first."""
    trusted: Collection[NodeId]
    policy: Policy
    discards_records: bool


@dataclass
class RecoveryService:
    """Runs recoveries on this node, and takes part in those that other nodes run."""

    env: Env
    config: NodeConfig
    transport: RpcTransport
    policy: PolicyService
    membership: MembershipService
    members: Members
    records: RecordClient
    record_server: RecordServer
    audit: AuditLog
    background: BackgroundTasks
    forgetter: ForgetService
    _latest: Future[RecoveryResult] | None = None

    async def recover(
        self,
        root_seed: bytes,
        *,
        trusted: Sequence[str] = (),
        without: Sequence[str] = (),
        keep_grants: bool = False,
        readmit_revoked: bool = False,
        discard_records: bool = False,
    ) -> RecoveryResult:
        """Make this node trusted under a new signing key, and the other members read-only.

        The old key is valid until the recovery ends, so it continues if the caller is cancelled.

        Args:
            root_seed: The content of the recovery file.
            trusted: The names or IDs of other members to trust.
            without: The names or IDs of members to exclude.
            keep_grants: Whether the new policy keeps the write grants, so that the members
                of those invites can still write their prefixes.
            readmit_revoked: Whether to readmit the members that this node has seen revoked.
            discard_records: Whether to rebuild the records from the holders' references, in case a
                scheduler has corrupted them.

        Raises:
            NotPermitted: The recovery file is not that of this node's cluster.
            NotFound: A name matches no member, or several.
            UsageError: The arguments contradict each other, or this node cannot be a scheduler.
            Conflict: Another recovery is in progress.
        """
        trust, membership = self.policy.trust, self.membership
        if trust.policy is None:
            raise NotPermitted("this node is not in a cluster", "run 'gossipcache cluster init'")
        if Identity(root_seed).public_key != trust.cluster.root_key:
            raise NotPermitted("cannot recover: the recovery file belongs to another cluster")
        if "scheduler" not in self.config.roles:
            raise UsageError(
                "cannot recover: this node must become a scheduler, but runs with '--role peer'",
                "restart it without that option, or run the command on another member",
            )
        known = {member.node_id: member for member in membership.members()} | membership.revoked
        excluded = {self.members.resolve_node_id(name) for name in without}
        trusted_ids = {
            self.members.node_id,
            *(self.members.resolve_node_id(name) for name in trusted),
        }
        unknown = sorted(trusted_ids - known.keys())
        if unknown:
            raise NotFound(
                f"cannot trust {unknown[0].hex()}: no member has this ID",
                "invite the machine after the recovery instead",
            )
        both = sorted(trusted_ids & excluded)
        if both:
            raise UsageError(
                f"cannot exclude {known[both[0]].name}: it is to be trusted, or is this node"
            )
        policy = amend_policy(
            create_initial_policy(trust.cluster.cluster_id),
            revoked_nodes=excluded,
            grants=trust.policy.grants if keep_grants else (),
        )
        if not readmit_revoked:
            excluded |= membership.revoked.keys() - trusted_ids
        staying = [member for node, member in known.items() if node not in excluded]
        staying.sort(key=lambda m: (m.node_id not in trusted_ids, not m.is_live, m.node_id))
        if self._latest is not None and not self._latest.done.is_set():
            raise Conflict("cannot recover: a recovery is in progress", "try again in a minute")
        self._latest = result = Future[RecoveryResult](Interrupted("the node has stopped"))
        plan = _Plan(staying, trusted_ids, policy, discard_records)
        self.background.start_soon(
            "recovery", result.run, partial(self._run_recovery, root_seed, plan)
        )
        return await result.wait()

    async def _run_recovery(self, root_seed: bytes, plan: _Plan) -> RecoveryResult:
        keys, seed = self.policy.trust.keys, self.env.entropy(SEED_BYTES)
        assert keys is not None
        rotation = await self.env.workers.run(partial(rotate_signing_key, root_seed, seed, keys))
        recovery = _Recovery(self, rotation, plan)
        await recovery.trust_this_node()
        others = [member for member in plan.members if member.node_id != self.members.node_id]
        await run_with_background(
            self._forget_offline_schedulers, partial(recovery.readmit_all, others)
        )
        readmitted = [member for member in others if member.node_id in recovery.readmitted]
        if readmitted:
            await trio.sleep(GOSSIP_DELAY_INTERVALS * self.config.swim.probe_interval_s)
        await recovery.retire_old_keys()
        await recovery.readmit_all(readmitted)
        members = self.membership.me, *readmitted
        result = RecoveryResult(
            trusted=_describe(member for member in members if member.node_id in plan.trusted),
            peers=_describe(member for member in members if member.node_id not in plan.trusted),
            offline=_describe(
                member for member in others if member.node_id not in recovery.readmitted
            ),
        )
        self.audit.log_event(
            "cluster recovered", trusted=",".join(node.node for node in result.trusted)
        )
        await self.forgetter.forget_and_wait(self.record_server.list_offline_members())
        return result

    async def _forget_offline_schedulers(self) -> None:
        """Keep schedulers that have not responded from blocking the hand-off."""
        while True:
            await trio.sleep(CONTACT_TIMEOUT_S)
            await self.forgetter.broadcast(self.record_server.list_offline_members())

    def discard_records(self) -> None:
        """Forget every record and epoch that this node knows, so that the holders replay theirs."""
        self.records.discard()
        self.record_server.discard()

    async def handle_readmit_request(self, peer: Peer, request: ReadmitRequest) -> ReadmitResponse:
        trust, issued = self.policy.trust, request.credentials
        self.policy.apply_update(issued.signing_keys, issued.policy)
        self.membership.apply_record(request.record)
        if not (trust.has_current_admission(peer.node_id) and trust.is_trusted(peer.node_id)):
            raise NotPermitted("only a trusted member may readmit this node")
        is_demoted = "scheduler" not in issued.roles
        self.record_server.set_leaving(is_demoted)
        if is_demoted and self.record_server.is_needed and not request.is_forced:
            raise Busy("the scheduler is handing off its records")
        if request.discards_records and not self.membership.me.is_scheduler:
            self.discard_records()
        self.install_credentials(issued)
        # Saving is retried, and the old key is about to retire.
        with suppress(GossipcacheError, OSError):
            await self.policy.save()
        return ReadmitResponse(record=self.membership.me.record)

    def install_credentials(self, issued: IssuedCredentials) -> None:
        """Start using credentials that were issued under the new signing key."""
        policy = self.policy
        policy.apply_update(issued.signing_keys, issued.policy)
        old = policy.credentials
        if old is None or policy.trust.signing_keys[0] != issued.policy.key:
            raise _make_concurrent_recovery_error()
        self.records.expire_epoch()
        new = build_credentials(self.policy.trust.cluster, old.root, issued)
        is_volunteer = new.is_trusted and (old.is_volunteer or not old.is_trusted)
        policy.update_credentials(new._replace(code=old.code, is_volunteer=is_volunteer))


def _describe(members: Iterable[Member]) -> tuple[NamedNode, ...]:
    return tuple(NamedNode(member.node_id.hex(), member.name) for member in members)


def _keep_revocations(new: Policy, old: Policy, staying: Sequence[Member]) -> Policy:
    """Add the `old` revocations to `new`, as far as they fit and spare the members that stay."""
    nodes = {*old.revoked_nodes} - {member.node_id for member in staying}
    return amend_policy(
        new,
        revoked_nodes=sorted(nodes)[: MAX_REVOCATIONS - len(new.revoked_nodes)],
        revoked_invites={*old.revoked_invites} - {member.invite for member in staying},
    )


class _Recovery:
    """The issuer of credentials under the new signing key."""

    def __init__(self, service: RecoveryService, rotation: SigningKeyRotation, plan: _Plan) -> None:
        credentials, old_policy = service.policy.credentials, service.policy.trust.policy
        assert credentials is not None
        assert old_policy is not None
        key, cluster = Identity(rotation.seed), service.policy.trust.cluster
        self._service = service
        self._rotation = rotation
        self._plan = plan
        self._authority = CertificateAuthority(cluster, credentials.root, key, rotation.certificate)
        self._keys = rotation.transitional_keys
        # The old certificates of revoked nodes must stay invalid for as long as their key is valid.
        self._policy = sign_policy(_keep_revocations(plan.policy, old_policy, plan.members), key)
        self._datagram = RecoveryDatagram(
            signing_keys=self._keys,
            policy=sign_policy(create_initial_policy(cluster.cluster_id), key),
        )
        self.readmitted: set[NodeId] = set()
        """The members that were sent credentials, whether or not they have acknowledged them."""

    @property
    def _is_final(self) -> bool:
        return self._keys == self._rotation.final_keys

    async def trust_this_node(self) -> None:
        """Switch to the new key, and wait until this node is a scheduler."""
        service, membership = self._service, self._service.membership
        credentials = await self._issue_credentials(membership.me)
        # Find out now if the disk is full. A key that is lost once announced locks everybody out.
        await service.policy.save(force=True)
        service.install_credentials(credentials)
        await service.policy.save()
        while not membership.me.is_scheduler:
            self._check_not_superseded()
            await membership.wait_for_change(membership.version)

    async def retire_old_keys(self) -> None:
        """Accept only the new key from now on. `readmit_all` then passes that on."""
        self._check_not_superseded()
        self._keys = self._rotation.final_keys
        self._policy = sign_policy(self._plan.policy, self._authority.signing_key)
        self._service.policy.apply_update(self._keys, self._policy)
        if self._plan.discards_records:
            self._service.discard_records()
        await self._service.policy.save()

    def _check_not_superseded(self) -> None:
        if self._service.policy.trust.signed_keys != self._keys:
            raise _make_concurrent_recovery_error()

    async def _issue_credentials(self, member: Member) -> IssuedCredentials:
        # If the records are discarded, no other scheduler may be there to pass on the old ones.
        is_early = self._plan.discards_records and not self._is_final
        is_trusted = member.node_id in self._plan.trusted and (
            member.node_id == self._service.members.node_id or not is_early
        )
        roles = ALL_ROLES if is_trusted else frozenset(("peer",))
        claims = NodeClaims(member.node_id, roles, member.invite)
        issue = self._authority.issue_credentials
        return await self._service.env.workers.run(
            partial(issue, member.public_key, claims, self._keys, self._policy)
        )

    async def readmit_all(self, members: Sequence[Member]) -> None:
        """Send each member its credentials, skipping those that do not respond in time."""
        with trio.move_on_after(CONTACT_TIMEOUT_S if self._is_final else ROUND_TIMEOUT_S):
            await for_each_concurrent(members, self._readmit, limit=MAX_CONCURRENT_READMITS)

    async def _readmit(self, member: Member) -> None:
        membership, node = self._service.membership, member.node_id
        request = partial(self._service.transport.request, node, timeout_s=RPC_TIMEOUT_S)
        membership.apply_record(member.record)  # It may have been revoked.
        forced_at = trio.current_time() + (0 if self._plan.discards_records else HANDOFF_TIMEOUT_S)
        with trio.move_on_after(CONTACT_TIMEOUT_S) as scope:
            while node not in self.readmitted:
                membership.send_datagram(node, self._datagram)
                try:
                    await request(TcpPingRequest(), TcpPingResponse)
                except GossipcacheError:
                    await trio.sleep(RPC_RETRY_INTERVAL_S)
                else:
                    self.readmitted.add(node)
            credentials = await self._issue_credentials(member)
            while True:
                message = ReadmitRequest(
                    credentials=credentials,
                    record=membership.me.record,
                    is_forced=trio.current_time() >= forced_at,
                    discards_records=self._plan.discards_records and self._is_final,
                )
                response = await result_or_error(partial(request, message, ReadmitResponse))
                if isinstance(response, ReadmitResponse):
                    membership.apply_record(response.record)
                    return
                if isinstance(response, Busy):
                    scope.deadline = min(trio.current_time(), forced_at) + CONTACT_TIMEOUT_S
                await trio.sleep(RPC_RETRY_INTERVAL_S)


def _make_concurrent_recovery_error() -> Conflict:
    return Conflict(
        "cannot recover: another node is recovering the cluster too",
        'wait a minute, then check "gossipcache members" on that node',
    )
