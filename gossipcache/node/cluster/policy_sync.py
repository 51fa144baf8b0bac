"""Sign, persist and distribute the cluster policy and the signing keys.

A node that accepts an update forwards it to a few random members. Every push/pull also carries the
policy's digest, which catches any member that the gossip missed.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from pathlib import PurePath
from typing import Any

import trio

from gossipcache.auth.credentials import Credentials, encode_credentials
from gossipcache.auth.trust import CertificateAuthority, TrustStore, load_authority
from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NotPermitted,
    ProtocolError,
    UsageError,
)
from gossipcache.model.ids import NodeId
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.protocol.codec import encode
from gossipcache.protocol.messages.enrollment import (
    PolicyRequest,
    PolicyResponse,
    PolicyUpdate,
    RecoveryDatagram,
)
from gossipcache.protocol.policy import Policy, amend_policy, merge_policies, sign_policy
from gossipcache.protocol.signing import Signed
from gossipcache.system.concurrency import Wakeup, for_each_concurrent, supervise
from gossipcache.system.env import Env
from gossipcache.system.filesystem import write_file_atomically
from gossipcache.system.metrics import Metrics

GOSSIP_FANOUT = 4


@dataclass(repr=False)  # The credentials hold the signing key.
class PolicyService:
    """The service that keeps this node's `TrustStore` and credentials file up to date.

    Attributes:
        path: The credentials file.
        get_members: Returns the other live members.
        on_change: Called when the permissions of any node may have changed.
        on_credentials: Called when this node's own certificate or role has changed.
    """

    env: Env
    trust: TrustStore
    credentials: Credentials | None
    rpc: RpcTransport
    metrics: Metrics
    path: PurePath
    get_members: Callable[[], Iterable[NodeId]]
    on_change: Callable[[], None]
    on_credentials: Callable[[Credentials], None]

    def __post_init__(self) -> None:
        self._broadcast_needed = Wakeup()
        self._is_saved = True
        self._save_needed = Wakeup()
        self._save_lock = trio.Lock()
        self.rpc.register_handler(PolicyRequest, self._handle_policy_request)
        self.rpc.register_handler(PolicyUpdate, self._handle_policy_update)

    async def run(self) -> None:
        """Forward and persist policy updates, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                supervise, self.metrics, "policy broadcast loop", self._broadcast_loop
            )
            nursery.start_soon(supervise, self.metrics, "credentials save loop", self._save_loop)

    # Changing the policy

    @property
    def authority(self) -> CertificateAuthority:
        """The certificate authority. Raises `NotPermitted` unless this node is trusted."""
        if self.credentials is None:
            raise NotPermitted("this node is not in a cluster", "run 'gossipcache cluster init'")
        authority = self._find_authority()
        if authority is None:
            raise NotPermitted(
                "cannot administer the cluster: this node is not a trusted member",
                "run the command on a scheduler; 'gossipcache members' lists them",
            )
        return authority

    def _find_authority(self) -> CertificateAuthority | None:
        authority = None if self.credentials is None else load_authority(self.credentials)
        if authority is None or authority.signing_key.public_key != self.trust.signing_keys[0]:
            return None
        return authority

    async def amend_policy(self, **changes: Any) -> Policy:
        """Sign and persist a new policy with `changes`, and start broadcasting it.

        Raises:
            NotPermitted: This node is not trusted.
            UsageError: The changes are invalid.
        """
        authority, keys, policy = self.authority, self.trust.signed_keys, self.trust.policy
        assert keys is not None
        assert policy is not None
        policy = amend_policy(policy, **changes)
        self.apply_update(keys, sign_policy(policy, authority.signing_key))
        await self.save()
        return policy

    def apply_update(self, signing_keys: Signed, policy: Signed) -> None:
        """Apply the signing keys and the policy if they are newer, and then forward and save them.

        Raises the errors of `TrustStore.apply_update`.
        """
        before, keys_before = self.trust.policy, self.trust.signed_keys
        if not self.trust.apply_update(signing_keys, policy):
            return
        assert self.trust.policy is not None
        # No other node may know the revocations and grants of a concurrent update. Those from
        # before or during a recovery are void.
        authority = self._find_authority()
        if authority and before and keys_before == signing_keys:
            with suppress(UsageError):
                merged = merge_policies(self.trust.policy, before)
                self.trust.apply_update(signing_keys, sign_policy(merged, authority.signing_key))
        self.on_change()
        self._broadcast_needed.notify()
        self._schedule_save()

    def update_credentials(self, credentials: Credentials) -> None:
        """Use `credentials` from now on, and save them in the background."""
        self.credentials = credentials
        self.on_credentials(credentials)
        self._schedule_save()

    # Distribution

    async def _broadcast_loop(self) -> None:
        while True:
            await self._broadcast_needed.wait_until(inf)
            await self._broadcast_policy()

    async def sync_policy_with(self, node: NodeId, digest: int) -> None:
        """Exchange policies with `node`, unless the `digest` of its policy matches ours."""
        if digest == self.trust.digest or not self.trust.cluster.requires_admission:
            return
        response = await self.rpc.request(node, PolicyRequest(), PolicyResponse, RPC_TIMEOUT_S)
        if response.signing_keys is not None and response.policy is not None:
            self.apply_update(response.signing_keys, response.policy)
        if (
            response.policy != self.trust.signed_policy
            or response.signing_keys != self.trust.signed_keys
        ):
            await self.rpc.notify(node, self._build_policy_update())

    def _build_policy_update(self) -> PolicyUpdate:
        keys, policy = self.trust.signed_keys, self.trust.signed_policy
        assert keys is not None
        assert policy is not None
        return PolicyUpdate(signing_keys=keys, policy=policy)

    async def _broadcast_policy(self) -> None:
        update = self._build_policy_update()

        async def notify(node: NodeId) -> None:
            with trio.move_on_after(RPC_TIMEOUT_S), suppress(GossipcacheError):
                await self.rpc.notify(node, update)

        others = sorted(self.get_members())
        recipients = self.env.rng.sample(others, min(GOSSIP_FANOUT, len(others)))
        await for_each_concurrent(recipients, notify)

    async def _handle_policy_request(self, _peer: Peer, _message: PolicyRequest) -> PolicyResponse:
        return PolicyResponse(signing_keys=self.trust.signed_keys, policy=self.trust.signed_policy)

    async def _handle_policy_update(self, _peer: Peer, message: PolicyUpdate) -> None:
        self.handle_update(message)

    def handle_update(self, message: PolicyUpdate | RecoveryDatagram) -> None:
        try:
            self.apply_update(message.signing_keys, message.policy)
        except IntegrityError, ProtocolError:
            self.metrics.policy_invalid_signatures.inc()

    # Persistence

    def _schedule_save(self) -> None:
        self._is_saved = False
        self._save_needed.notify()

    async def _save_loop(self) -> None:
        while True:
            await self.save()  # If this fails, the supervisor restarts the loop.
            await self._save_needed.wait_until(inf)

    async def save(self, *, force: bool = False) -> None:
        """Write the credentials file if it has changed. Raises `OSError` or `NoSpace`."""
        async with self._save_lock:
            if (self._is_saved and not force) or self.credentials is None:
                return
            update, self._is_saved = self._build_policy_update(), True
            self.credentials = self.credentials._replace(
                signing_keys=encode(update.signing_keys), policy=encode(update.policy)
            )
            data = encode_credentials(self.credentials)
            try:
                await self.env.workers.run(
                    lambda: write_file_atomically(self.env.disk, self.path, data)
                )
            except BaseException:
                self._schedule_save()
                raise
