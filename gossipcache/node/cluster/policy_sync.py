"""Sign, persist and distribute the cluster policy and the signing keys.

A node that accepts an update forwards it to a few random members. Every push/pull also carries the
policy version, which catches any member that the gossip missed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from pathlib import PurePath
from typing import Any, TypeVar, cast

import trio

from gossipcache.auth.credentials import Credentials, encode_credentials
from gossipcache.auth.trust import (
    FOUNDER_INVITE_ID,
    CertificateAuthority,
    SigningKeyRotation,
    TrustStore,
    load_authority,
)
from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    IntegrityError,
    NotPermitted,
    NotReady,
    ProtocolError,
)
from gossipcache.model.config import Role
from gossipcache.model.ids import NodeId, derive_node_id
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.protocol.codec import Message, decode, encode
from gossipcache.protocol.messages.enrollment import (
    CertificateRenewalRequest,
    EnrollmentResponse,
    PolicyRequest,
    PolicyResponse,
    PolicyUpdate,
    SigningKeyRequest,
    SigningKeyResponse,
)
from gossipcache.protocol.policy import (
    Policy,
    amend_policy,
    cap_policy_number,
    merge_revocations,
    sign_policy,
)
from gossipcache.protocol.signing import Identity, PublicKey, Signed
from gossipcache.system.concurrency import supervise
from gossipcache.system.env import Env
from gossipcache.system.filesystem import write_file_atomically
from gossipcache.system.metrics import Metrics

GOSSIP_FANOUT = 4
MAX_POLICY_FETCH_ATTEMPTS = 3
KEY_REQUEST_FANOUT = 32
CREDENTIAL_RETRY_INTERVAL_S = 1.0
"""The retry interval while this node lacks a current certificate or the signing key."""
CERTIFICATE_RENEWAL_TIMEOUT_S = 20.0
"""How long a key rotation waits for members to renew before it invalidates old certificates."""
R = TypeVar("R", bound=Message)


class PolicyService:
    """The service that keeps this node's `TrustStore` in sync with the cluster.

    Args:
        path: The credentials file.
        get_schedulers: Returns the other live schedulers.
        get_members: Returns the other live members.
        on_change: Called when the permissions of any node may have changed.
        on_renewed: Called when this node has received a new certificate.
    """

    def __init__(
        self,
        env: Env,
        identity: Identity,
        trust: TrustStore,
        credentials: Credentials | None,
        rpc: RpcTransport,
        metrics: Metrics,
        path: PurePath,
        get_schedulers: Callable[[], Iterable[NodeId]],
        get_members: Callable[[], Iterable[NodeId]],
        on_change: Callable[[], None],
        on_renewed: Callable[[Credentials], None],
    ) -> None:
        self._env = env
        self._own_key, self._node_id = identity.public_key, identity.node_id
        self.trust = trust
        self.credentials = credentials
        self._rpc = rpc
        self._metrics = metrics
        self._path = path
        self._get_schedulers = get_schedulers
        self._get_members = get_members
        self._on_change = on_change
        self._on_renewed = on_renewed
        self._pending_renewals: dict[NodeId, frozenset[str]] = {}
        """During a key rotation, the nodes entitled to a new certificate, and their roles."""
        self._broadcast_needed = trio.Event()
        self._policy_changed = trio.Event()
        self._save_failed = trio.Event()
        """Set while the credentials on disk are out of date because a write failed."""
        self._is_rotating = False
        self._fetch_lock = trio.Lock()
        self._save_lock = trio.Lock()
        rpc.register_handler(PolicyRequest, self._handle_policy_request)
        rpc.register_handler(PolicyUpdate, self._handle_policy_update)
        rpc.register_handler(SigningKeyRequest, self._handle_signing_key_request)
        rpc.register_handler(CertificateRenewalRequest, self._handle_certificate_request)

    async def run(self) -> None:
        """Forward policy updates and keep this node's credentials current, until cancelled."""
        async with trio.open_nursery() as nursery:
            for name, loop in (
                ("policy broadcast loop", self._broadcast_loop),
                ("key refresh loop", self._credential_renewal_loop),
                ("credentials save loop", self._save_retry_loop),
            ):
                nursery.start_soon(supervise, self._metrics, name, loop)

    # Changing the policy

    @property
    def authority(self) -> CertificateAuthority:
        """The certificate authority, which signs certificates and policies.

        Raises:
            NotPermitted: This node is not a scheduler.
            NotReady: This scheduler has not received the signing key yet.
        """
        credentials = self._require_scheduler()
        authority = load_authority(credentials)
        if authority is None or self._needs_signing_key(credentials):
            raise NotReady("this scheduler has not received the signing key yet")
        return authority

    def _require_scheduler(self) -> Credentials:
        """Return this node's credentials, or raise `NotPermitted` if it is not a scheduler."""
        if self.credentials is None:
            raise NotPermitted("this node is not in a cluster", "run 'gossipcache cluster init'")
        if "scheduler" not in self.credentials.roles:
            raise NotPermitted(
                "this node is not a scheduler",
                "run the command on a scheduler; 'gossipcache members' lists them",
            )
        return self.credentials

    async def amend_policy(self, **changes: Any) -> Policy:
        """Sign and persist a new policy with `changes`, and start broadcasting it.

        Raises:
            NotPermitted: This node is not a scheduler.
            NotReady: This scheduler has not received the signing key yet.
            UsageError: The changes are invalid.
        """
        authority, policy = self.authority, self.trust.policy
        assert policy is not None
        await self._sign_and_apply_policy(authority, amend_policy(policy, **changes))
        assert self.trust.policy is not None
        return self.trust.policy

    async def _sign_and_apply_policy(self, authority: CertificateAuthority, policy: Policy) -> None:
        await self.apply_update(None, sign_policy(policy, authority.signing_key))

    async def apply_update(self, signing_keys: Signed | None, policy: Signed | None) -> bool:
        """Apply and persist newer signing keys or policy, and return whether anything changed.

        Raises `OSError` if saving fails, and propagates errors from `TrustStore.apply_update`.
        """
        before = self.trust.policy
        if not self.trust.apply_update(signing_keys, policy):
            return False
        self._merge_revocations(before)
        self._metrics.count("policy_updates")
        self._on_change()
        self._broadcast_needed.set()
        self._policy_changed.set()
        self._policy_changed = trio.Event()
        await self._save_credentials()
        return True

    def _merge_revocations(self, before: Policy | None) -> None:
        """Preserve the revocations from a policy that was superseded by a concurrent update.

        This is deliberately synchronous. No other node may know these revocations, so a full disk
        or a cancellation must not interrupt it.
        """
        policy, credentials = self.trust.policy, self.credentials
        if before is None or policy is None or credentials is None:
            return
        combined = merge_revocations(policy, before)
        if combined is policy or self._needs_signing_key(credentials):
            return
        if (authority := load_authority(credentials)) is not None:
            self.trust.apply_update(None, sign_policy(combined, authority.signing_key))

    # Distribution

    async def _broadcast_loop(self) -> None:
        while True:
            await self._broadcast_needed.wait()
            self._broadcast_needed = trio.Event()
            await self._broadcast_policy()

    async def sync_policy_with(self, node: NodeId, number: int) -> None:
        """Synchronize the policy with `node`, whose policy version is `number`.

        We pull its policy if that is newer than ours, and push ours if it is older.
        """
        if number > self.trust.version:
            await self._fetch_policy(node)
        elif number < self.trust.version:
            await self._rpc.notify(node, self._build_policy_update())

    async def ensure_policy(self, number: int) -> None:
        """Fetch version `number` of the policy if this node does not have it yet.

        Raises `NotReady` if no queried member has that version.
        """
        if number <= self.trust.policy_number:
            return
        async with self._fetch_lock:
            for node in self._sample_members(MAX_POLICY_FETCH_ATTEMPTS):
                if number <= self.trust.policy_number:
                    return
                with suppress(GossipcacheError):
                    await self._fetch_policy(node)
        if number > self.trust.policy_number:
            self._metrics.count("policy_fetch_failures")
            raise NotReady(f"cannot fetch version {number} of the cluster policy from any member")

    async def _fetch_policy(self, node: NodeId) -> None:
        if self.trust.cluster.requires_admission:
            response = await self._rpc.request(node, PolicyRequest(), PolicyResponse, RPC_TIMEOUT_S)
            await self.apply_update(response.signing_keys, response.policy)

    def _build_policy_update(self) -> PolicyUpdate:
        keys, policy = self.trust.signed_keys, self.trust.signed_policy
        assert keys is not None
        assert policy is not None
        return PolicyUpdate(signing_keys=keys, policy=policy)

    async def _broadcast_policy(self) -> None:
        update = self._build_policy_update()

        async def notify(node: NodeId) -> None:
            with trio.move_on_after(RPC_TIMEOUT_S), suppress(GossipcacheError):
                await self._rpc.notify(node, update)

        async with trio.open_nursery() as nursery:
            for node in self._sample_members(GOSSIP_FANOUT):
                nursery.start_soon(notify, node)

    def _sample_members(self, count: int) -> list[NodeId]:
        others = sorted(self._get_members())
        return self._env.rng.sample(others, min(count, len(others)))

    async def _handle_policy_request(self, _peer: Peer, _message: PolicyRequest) -> PolicyResponse:
        return PolicyResponse(signing_keys=self.trust.signed_keys, policy=self.trust.signed_policy)

    async def _handle_policy_update(self, _peer: Peer, message: PolicyUpdate) -> None:
        try:
            await self.apply_update(message.signing_keys, message.policy)
        except (IntegrityError, ProtocolError):
            self._metrics.count("policy_invalid_signatures")
            raise

    # Distributing the signing key

    async def _credential_renewal_loop(self) -> None:
        """Renew this node's certificate, and a scheduler's signing key, whenever they go stale."""
        while (credentials := self.credentials) is not None:
            policy_changed = self._policy_changed
            if not self._is_admission_current(credentials.admission):
                await self._query_schedulers(
                    CertificateRenewalRequest(), EnrollmentResponse, self._install_certificate
                )
            elif self._needs_signing_key(credentials):
                await self._query_schedulers(
                    SigningKeyRequest(), SigningKeyResponse, self._install_signing_key
                )
            else:
                await policy_changed.wait()
                continue
            await trio.sleep(CREDENTIAL_RETRY_INTERVAL_S)
        await trio.sleep_forever()

    def _is_admission_current(self, admission: bytes) -> bool:
        """Return whether `admission` is for this node and signed by the current signing key."""
        try:
            found = self.trust.verify_claims(self._node_id, admission)
        except NotPermitted:
            return False
        return found.signing_key == self.trust.signing_keys[0]

    def _needs_signing_key(self, credentials: Credentials) -> bool:
        seed = credentials.signing_seed
        return "scheduler" in credentials.roles and (
            not seed or Identity(seed).public_key != self.trust.signing_keys[0]
        )

    async def _query_schedulers(
        self, request: Message, response_type: type[R], accept: Callable[[R], Awaitable[bool]]
    ) -> None:
        """Query many schedulers concurrently, until `accept` approves one of the responses.

        The fanout is large because an attacker with a stolen key can add unresponsive schedulers.
        """

        async def query(node: NodeId) -> None:
            with suppress(GossipcacheError):
                response = await self._rpc.request(node, request, response_type, RPC_TIMEOUT_S)
                if await accept(response):
                    nursery.cancel_scope.cancel()

        schedulers = sorted(self._get_schedulers())
        async with trio.open_nursery() as nursery:
            for node in self._env.rng.sample(schedulers, min(KEY_REQUEST_FANOUT, len(schedulers))):
                nursery.start_soon(query, node)

    async def _install_signing_key(self, response: SigningKeyResponse) -> bool:
        if Identity(response.seed).public_key != self.trust.signing_keys[0]:
            return False
        assert self.credentials is not None
        self.credentials = self.credentials._replace(
            signing_seed=response.seed, signing_certificate=response.certificate
        )
        await self._save_credentials()
        return True

    async def _handle_signing_key_request(
        self, peer: Peer, _message: SigningKeyRequest
    ) -> SigningKeyResponse:
        # Don't trust `peer.roles`: during a rotation they may be certified by the stolen key.
        admitted = self.trust.cached_claims(peer.node_id)
        if admitted is not None and "scheduler" not in admitted.roles:
            raise NotPermitted("only schedulers may fetch the signing key")
        if not self.trust.has_current_admission(peer.node_id):
            raise NotReady("the requesting scheduler must renew its certificate first")
        authority = self.authority
        return SigningKeyResponse(
            seed=authority.signing_key.seed, certificate=authority.signing_certificate
        )

    # Key rotation

    async def rotate_signing_key(
        self, new_key: SigningKeyRotation, revoked_nodes: Collection[NodeId]
    ) -> tuple[int, int]:
        """Replace the signing key and revoke `revoked_nodes`, without downtime.

        Both keys are valid while live members renew their certificates. Only this node issues them,
        and only to members that it already knew, because whoever holds the old key can create more.

        Returns:
            The number of members that renewed their certificates and the number that were expected
            to. Both counts include this node.

        Raises:
            NotPermitted: This node is not a scheduler or is in `revoked_nodes`, or the recovery
                file belongs to another cluster.
            Conflict: Another rotation is in progress.
            UsageError: The revocation list is full.
        """
        self._require_scheduler()
        if self._node_id in revoked_nodes:
            raise NotPermitted(
                "this node cannot revoke itself, because it must issue the new certificates",
                "run the command on another scheduler",
            )
        if self._is_rotating:
            raise Conflict("a key rotation is already in progress", "try again in a minute")
        self._is_rotating = True
        try:
            return await self._run_key_rotation(new_key, revoked_nodes)
        finally:
            self._is_rotating = False

    async def _run_key_rotation(
        self, new_key: SigningKeyRotation, revoked_nodes: Collection[NodeId]
    ) -> tuple[int, int]:
        credentials, policy = self._require_scheduler(), self.trust.policy
        assert policy is not None
        # A dry run, so that an invalid revocation fails before anything has changed.
        amend_policy(policy, revoked_nodes=revoked_nodes)
        members = {
            node: self.trust.cached_claims(node)
            for node in self._get_members()
            if node not in revoked_nodes
        }
        if new_key.transitional_keys.key != self.trust.cluster.root_key:
            raise NotPermitted("the recovery file belongs to another cluster")
        # Persist the new key before announcing it. If it were lost, nobody could sign anything.
        credentials = credentials._replace(
            signing_seed=new_key.seed, signing_certificate=new_key.certificate
        )
        async with self._save_lock:
            await self._write_credentials(
                credentials._replace(signing_keys=encode(new_key.transitional_keys))
            )
            if not self.trust.apply_update(new_key.transitional_keys, None):
                raise Conflict("the signing key was rotated concurrently", "run the command again")
            self.credentials = credentials
        authority = self.authority
        self._pending_renewals = {node: known.roles for node, known in members.items() if known}
        try:
            await self._install_certificate(
                await self._issue_certificate(
                    authority, self._own_key, frozenset(credentials.roles)
                )
            )
            self._check_no_concurrent_rotation(new_key)
            policy = cap_policy_number(self.trust.policy or policy)
            await self._sign_and_apply_policy(
                authority, amend_policy(policy, revoked_nodes=revoked_nodes)
            )
            with trio.move_on_after(CERTIFICATE_RENEWAL_TIMEOUT_S):
                while not all(map(self.trust.has_current_admission, self._pending_renewals)):  # noqa: ASYNC110
                    await trio.sleep(0.05)
            renewed = sum(map(self.trust.has_current_admission, self._pending_renewals))
            total = len(self._pending_renewals)
        finally:
            self._pending_renewals = {}
        self._check_no_concurrent_rotation(new_key)
        await self.apply_update(new_key.final_keys, None)
        return renewed + 1, total + 1

    def _check_no_concurrent_rotation(self, new_key: SigningKeyRotation) -> None:
        """Raise `Conflict` if another scheduler's rotation has superseded ours."""
        if self.trust.signed_keys != new_key.transitional_keys:
            raise Conflict(
                "another scheduler is rotating the signing key",
                "wait a minute, then run the command again if any node still needs revoking",
            )

    async def _handle_certificate_request(
        self, peer: Peer, _message: CertificateRenewalRequest
    ) -> EnrollmentResponse:
        roles = self._pending_renewals.get(peer.node_id)
        if roles is None:
            raise NotPermitted("no certificate renewal is pending for this node")
        return await self._issue_certificate(self.authority, peer.public_key, roles)

    async def _issue_certificate(
        self, authority: CertificateAuthority, key: PublicKey, roles: frozenset[str]
    ) -> EnrollmentResponse:
        sorted_roles = cast("tuple[Role, ...]", tuple(sorted(roles)))
        known = self.trust.cached_claims(derive_node_id(key))
        invite = FOUNDER_INVITE_ID if known is None else known.invite
        chain, admission = await self._env.workers.run(
            lambda: authority.admit(key, sorted_roles, invite)
        )
        update = self._build_policy_update()
        return EnrollmentResponse(
            chain=chain, admission=admission, roles=sorted_roles,
            signing_keys=update.signing_keys, policy=update.policy, members=(),
        )  # fmt: skip

    async def _install_certificate(self, response: EnrollmentResponse) -> bool:
        assert self.credentials is not None
        if not self._is_admission_current(response.admission):
            return False
        self.credentials = self.credentials._replace(
            chain=response.chain, admission=response.admission, roles=response.roles
        )
        # Use the certificate even if saving fails, because the old one is about to be invalid.
        self._on_renewed(self.credentials)
        await self._save_credentials()
        return True

    # Persistence

    async def set_standby(self, is_standby: bool) -> None:
        """Record the role in which this volunteer starts next time."""
        assert self.credentials is not None
        self.credentials = self.credentials._replace(is_standby=is_standby)
        with suppress(GossipcacheError, OSError):  # It is retried.
            await self._save_credentials()

    async def _save_credentials(self) -> None:
        """Write the credentials to disk. On failure, `_save_retry_loop` tries again.

        This is shielded, because the handler is cancelled if the sender of an update disconnects.
        """
        with trio.CancelScope(shield=True):
            async with self._save_lock:
                if self.credentials is None:
                    return
                keys, policy = self.trust.signed_keys, self.trust.signed_policy
                assert keys is not None
                assert policy is not None
                self.credentials = self.credentials._replace(
                    signing_keys=encode(keys), policy=encode(policy)
                )
                try:
                    await self._write_credentials(self.credentials)
                except (OSError, GossipcacheError):
                    self._save_failed.set()
                    raise
                if self._save_failed.is_set():
                    self._save_failed = trio.Event()

    async def _save_retry_loop(self) -> None:
        while True:
            await self._save_failed.wait()
            await self._save_credentials()

    async def _write_credentials(self, credentials: Credentials) -> None:
        data = encode_credentials(credentials)
        await self._env.workers.run(lambda: write_file_atomically(self._env.disk, self._path, data))


def load_saved_trust_state(credentials: Credentials | None, trust: TrustStore) -> TrustStore:
    """Load the signing keys and policy saved in `credentials` into `trust`, and return it."""
    if credentials is not None:
        trust.apply_update(
            decode(credentials.signing_keys, Signed), decode(credentials.policy, Signed)
        )
    return trust
