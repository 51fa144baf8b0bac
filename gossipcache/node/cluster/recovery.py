"""The `cluster recover` command: replace the signing key, and void everything that it signed.

1. Certify a new key with the root key, and start an empty policy under it. The old key stays valid
   for now, so that transfers continue and members can still be reached.
2. Send new credentials to each member that stays. Schedulers that become peers first hand off their
   records, if they can.
3. Retire the old key on each of them, and forget the schedulers that are gone.

No step depends on a scheduler, or on anything that the holder of the old key can change.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

import trio

from gossipcache.auth.trust import (
    CertificateAuthority,
    SigningKeyRotation,
    build_credentials,
    rotate_signing_key,
)
from gossipcache.dht.membership.member import Member
from gossipcache.errors import (
    Busy,
    Conflict,
    GossipcacheError,
    Interrupted,
    NotFound,
    NotPermitted,
    UsageError,
)
from gossipcache.model.config import ALL_ROLES
from gossipcache.model.ids import NodeId
from gossipcache.model.results import NamedNode, RecoveryResult
from gossipcache.model.timeouts import RPC_RETRY_INTERVAL_S, RPC_TIMEOUT_S
from gossipcache.net.interface import Peer
from gossipcache.node.audit import log_event
from gossipcache.node.cluster.admin import resolve_node_id
from gossipcache.node.cluster.forget import broadcast_forget, forget_and_wait
from gossipcache.node.context import NodeContext
from gossipcache.protocol.messages.enrollment import (
    IssuedCredentials,
    ReadmitRequest,
    ReadmitResponse,
    RecoveryDatagram,
)
from gossipcache.protocol.policy import Policy, amend_policy, create_initial_policy, sign_policy
from gossipcache.protocol.signing import SEED_BYTES, Identity
from gossipcache.system.concurrency import (
    Future,
    map_concurrent,
    result_or_error,
    run_with_background,
)

READMIT_TIMEOUT_S = 12.0
HANDOFF_TIMEOUT_S = 60.0
MAX_CONCURRENT_READMITS = 256
GOSSIP_DELAY_INTERVALS = 4
"""How many probe intervals the members get to learn each other's new admissions."""


async def recover_cluster(
    services: NodeContext,
    root_seed: bytes,
    *,
    trusted: Sequence[str] = (),
    without: Sequence[str] = (),
    keep_grants: bool = False,
    readmit_revoked: bool = False,
) -> RecoveryResult:
    """Make this node trusted under a new signing key, and the other members peers.

    The recovery continues if the caller is cancelled, because the old key is valid until it ends.

    Args:
        services: The node, which may be any member.
        root_seed: The content of the recovery file.
        trusted: The names or IDs of other members to trust.
        without: The names or IDs of members to exclude.
        keep_grants: Whether the new policy keeps the write grants.
        readmit_revoked: Whether to readmit the members that this node has seen revoked.

    Raises:
        NotPermitted: The recovery file is not that of this node's cluster.
        NotFound: A name matches no member, or several.
        UsageError: The arguments contradict each other, or this node cannot be a scheduler.
        Conflict: Another recovery is in progress.
    """
    trust, membership = services.policy.trust, services.membership
    if trust.policy is None:
        raise NotPermitted("this node is not in a cluster", "run 'gossipcache cluster init'")
    if Identity(root_seed).public_key != trust.cluster.root_key:
        raise NotPermitted("cannot recover: the recovery file belongs to another cluster")
    if "scheduler" not in services.config.roles:
        raise UsageError(
            "cannot recover: this node must become a scheduler, but runs with '--role peer'",
            "restart it without that option, or run the command on another member",
        )
    known = {member.node_id: member for member in membership.members()} | membership.revoked
    excluded = {resolve_node_id(services, name) for name in without}
    trusted_ids = {services.node_id, *(resolve_node_id(services, name) for name in trusted)}
    if unknown := sorted(trusted_ids - known.keys()):
        raise NotFound(
            f"cannot trust {unknown[0].hex()}: no member has this ID",
            "invite the machine after the recovery instead",
        )
    if both := sorted(trusted_ids & excluded):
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
    members = [
        known[node] for node in sorted(known) if node not in excluded and node != services.node_id
    ]
    if services.recovery is not None and not services.recovery.done.is_set():
        raise Conflict("cannot recover: a recovery is in progress", "try again in a minute")
    services.recovery = result = Future[RecoveryResult](Interrupted("the node has stopped"))
    work = partial(_run_recovery, services, root_seed, policy, members, trusted_ids)
    services.background.start_soon("recovery", result.run, work)
    return await result.wait()


async def _run_recovery(
    services: NodeContext,
    root_seed: bytes,
    policy: Policy,
    members: Sequence[Member],
    trusted: Collection[NodeId],
) -> RecoveryResult:
    trust, membership = services.policy.trust, services.membership
    assert trust.keys is not None
    rotation = await services.env.workers.run(
        partial(rotate_signing_key, root_seed, services.env.entropy(SEED_BYTES), trust.keys)
    )
    recovery = _Recovery(services, rotation, policy, trusted)
    me = membership.me
    own_credentials = await recovery.issue_credentials(me)
    # Find out now if the disk is full. A key that is lost after its announcement locks us all out.
    await services.policy.save(force=True)
    _install_credentials(services, own_credentials)
    await services.policy.save()
    while not membership.me.is_scheduler:
        recovery.check_not_superseded()
        await membership.wait_for_change(membership.version)
    outcomes = await run_with_background(
        partial(_forget_offline_schedulers, services),
        partial(map_concurrent, members, recovery.readmit, limit=MAX_CONCURRENT_READMITS),
    )
    if any(outcomes):
        await trio.sleep(GOSSIP_DELAY_INTERVALS * services.config.swim.probe_interval_s)
    readmitted = [member for member, is_ok in zip(members, outcomes, strict=True) if is_ok]
    offline = [member for member, is_ok in zip(members, outcomes, strict=True) if not is_ok]
    recovery.retire_old_keys()
    await services.policy.save()
    await map_concurrent(readmitted, recovery.readmit, limit=MAX_CONCURRENT_READMITS)
    result = RecoveryResult(
        trusted=_describe([member for member in (me, *readmitted) if member.node_id in trusted]),
        peers=_describe([member for member in readmitted if member.node_id not in trusted]),
        offline=_describe(offline),
    )
    log_event(services, "cluster recovered", trusted=",".join(node.node for node in result.trusted))
    await forget_and_wait(services, services.records.list_offline_members())
    return result


async def _forget_offline_schedulers(services: NodeContext) -> None:
    """Keep schedulers that have not responded from blocking the hand-off."""
    while True:
        await trio.sleep(READMIT_TIMEOUT_S)
        await broadcast_forget(services, services.records.list_offline_members())


def _describe(members: Sequence[Member]) -> tuple[NamedNode, ...]:
    return tuple(NamedNode(member.node_id.hex(), member.name) for member in members)


class _Recovery:
    """The issuer of credentials under the new signing key."""

    def __init__(
        self,
        services: NodeContext,
        rotation: SigningKeyRotation,
        policy: Policy,
        trusted: Collection[NodeId],
    ) -> None:
        assert services.policy.credentials is not None
        key, cluster = Identity(rotation.seed), services.cluster
        self._services, self._trusted = services, trusted
        self._authority = CertificateAuthority(
            cluster, services.policy.credentials.root, key, rotation.certificate
        )
        self._keys, self._policy = rotation.transitional_keys, sign_policy(policy, key)
        self._final_keys = rotation.final_keys
        self._datagram = RecoveryDatagram(
            signing_keys=self._keys,
            policy=sign_policy(create_initial_policy(cluster.cluster_id), key),
        )

    def check_not_superseded(self) -> None:
        if self._services.policy.trust.signed_keys != self._keys:
            raise _make_concurrent_recovery_error()

    def retire_old_keys(self) -> None:
        """Accept only the new key from now on. `readmit` then passes that on."""
        self.check_not_superseded()
        policy = self._services.policy
        assert policy.trust.signed_policy is not None
        self._keys, self._policy = self._final_keys, policy.trust.signed_policy
        policy.apply_update(self._keys, self._policy)

    async def issue_credentials(self, member: Member) -> IssuedCredentials:
        old = self._services.policy.trust.cached_claims(member.node_id)
        assert old is not None
        if member.node_id in self._trusted:
            claims = replace(old, roles=ALL_ROLES, is_confined=False)
        else:
            claims = replace(old, roles=frozenset(("peer",)))
        return await self._services.env.workers.run(
            lambda: self._authority.issue_credentials(
                member.public_key, claims, self._keys, self._policy
            )
        )

    async def readmit(self, member: Member) -> bool:
        """Send a member its new credentials, and return whether it has received them."""
        services, membership = self._services, self._services.membership
        membership.apply_record(member.record)  # It may have been revoked.
        credentials = await self.issue_credentials(member)
        forced_at = trio.current_time() + HANDOFF_TIMEOUT_S
        with trio.move_on_after(READMIT_TIMEOUT_S) as scope:
            while True:
                membership.send_datagram(member.node_id, self._datagram)
                request = ReadmitRequest(
                    credentials=credentials,
                    record=membership.me.record,
                    is_forced=trio.current_time() >= forced_at,
                )
                send = partial(
                    services.transport.request,
                    member.node_id, request, ReadmitResponse, RPC_TIMEOUT_S,
                )  # fmt: skip
                response = await result_or_error(send)
                if isinstance(response, ReadmitResponse):
                    membership.apply_record(response.record)
                    return True
                if isinstance(response, Busy):
                    scope.deadline = min(trio.current_time(), forced_at) + READMIT_TIMEOUT_S
                await trio.sleep(RPC_RETRY_INTERVAL_S)
        return False


async def handle_readmit_request(
    services: NodeContext, peer: Peer, request: ReadmitRequest
) -> ReadmitResponse:
    trust, issued = services.policy.trust, request.credentials
    services.policy.apply_update(issued.signing_keys, issued.policy)
    services.membership.apply_record(request.record)
    if not (trust.has_current_admission(peer.node_id) and trust.is_trusted(peer.node_id)):
        raise NotPermitted("only a trusted member may readmit this node")
    is_demoted = "scheduler" not in issued.roles
    services.records.set_leaving(is_demoted)
    if is_demoted and services.records.is_needed and not request.is_forced:
        raise Busy("the scheduler is handing off its records")
    _install_credentials(services, issued)
    with suppress(GossipcacheError, OSError):  # It is retried, and the old key is about to retire.
        await services.policy.save()
    return ReadmitResponse(record=services.membership.me.record)


def _install_credentials(services: NodeContext, issued: IssuedCredentials) -> None:
    policy = services.policy
    policy.apply_update(issued.signing_keys, issued.policy)
    old = policy.credentials
    if old is None or policy.trust.signing_keys[0] != issued.policy.key:
        raise _make_concurrent_recovery_error()
    new = build_credentials(services.cluster, old.root, issued)
    is_volunteer = new.is_trusted and (old.is_volunteer or not old.is_trusted)
    policy.update_credentials(new._replace(code=old.code, is_volunteer=is_volunteer))


def _make_concurrent_recovery_error() -> Conflict:
    return Conflict(
        "cannot recover: another node is recovering the cluster too",
        "wait a minute, then check 'gossipcache members' on that node",
    )
