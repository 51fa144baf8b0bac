"""The decisions of the schedulers: signed, stored on disk, learned from other nodes, and passed on.

A new decision goes to some random members, which do the same. Push/pulls name the number of the
last one, so it reaches the other members too.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from pathlib import PurePath
from typing import Any, TypeVar, cast

import trio

from gossipcache.auth.credentials import Credentials, encode_credentials
from gossipcache.auth.trust import (
    FOUNDER_INVITE,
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

FANOUT = 4
ASKED_AT_ONCE = 3
SCHEDULERS_ASKED = 32
REQUEST_TIMEOUT_S = 2.0
KEY_RETRY_S = 1.0
"""How often a node that lacks a certificate or the signing key asks for it."""
RENEWAL_S = 20.0
"""How long live members may take to get new certificates, before the old ones end."""
R = TypeVar("R", bound=Message)


class Decisions:
    """Keeps the `TrustStore` of this node up to date, and helps other nodes to do so."""

    def __init__(
        self,
        env: Env,
        identity: Identity,
        trust: TrustStore,
        credentials: Credentials | None,
        links: RpcTransport,
        metrics: Metrics,
        path: PurePath,
        schedulers: Callable[[], Iterable[NodeId]],
        others: Callable[[], Iterable[NodeId]],
        on_change: Callable[[], None],
        on_renewed: Callable[[Credentials], None],
    ) -> None:
        """`path` is the file of the credentials. `schedulers` and `others` return the other live
        schedulers and members. `on_change` is called when the rights of nodes may have changed,
        `on_renewed` when this node has a new certificate."""
        self._env = env
        self._own_key, self._node_id = identity.public_key, identity.node_id
        self.trust = trust
        self.credentials = credentials
        self._links = links
        self._metrics = metrics
        self._path = path
        self._schedulers = schedulers
        self._others = others
        self._on_change = on_change
        self._on_renewed = on_renewed
        self._to_renew: dict[NodeId, frozenset[str]] = {}
        """While this node replaces the signing key: who gets a new certificate, and the roles."""
        self._news = trio.Event()
        self._decided = trio.Event()
        """Set by the next decision."""
        self._unstored = trio.Event()
        """Set after the credentials could not be stored, until they are."""
        self._is_replacing = False
        self._reaching = trio.Lock()
        self._writing = trio.Lock()
        links.register_handler(PolicyRequest, self._answer)
        links.register_handler(PolicyUpdate, self._hear)
        links.register_handler(SigningKeyRequest, self._give_signing_key)
        links.register_handler(CertificateRenewalRequest, self._renew)

    async def run(self) -> None:
        """Passes decisions on until cancelled. A scheduler also gets the signing key."""
        async with trio.open_nursery() as nursery:
            for what, work in (
                ("passing decisions on", self._follow_news),
                ("keeping the certificate and the signing key", self._keep_keys),
                ("storing the credentials", self._store_again),
            ):
                nursery.start_soon(supervise, self._metrics, what, work)

    # Deciding

    @property
    def authority(self) -> CertificateAuthority:
        """What signs certificates and policies. Raises `NotPermitted` if this node is no scheduler,
        `NotReady` if it has not got the signing key yet."""
        credentials = self._of_scheduler()
        authority = load_authority(credentials)
        if authority is None or self._lacks_signing_key(credentials):
            raise NotReady("this scheduler has not got the signing key yet")
        return authority

    def _of_scheduler(self) -> Credentials:
        """The credentials of this scheduler. Raises `NotPermitted` if this node is none."""
        if self.credentials is None:
            raise NotPermitted("this node belongs to no cluster", "run `gossipcache cluster init`")
        if "scheduler" not in self.credentials.roles:
            raise NotPermitted(
                "this node is no scheduler",
                "run the command on a scheduler; `gossipcache members` shows them",
            )
        return self.credentials

    async def decide(self, **changes: Any) -> Policy:
        """Signs the next policy with these changes (see `amended`). On return it is durable here
        and on its way to all members. Raises `NotPermitted`, `NotReady`, `UsageError`."""
        authority, policy = self.authority, self.trust.policy
        assert policy is not None
        await self._sign(authority, amend_policy(policy, **changes))
        assert self.trust.policy is not None
        return self.trust.policy

    async def _sign(self, authority: CertificateAuthority, policy: Policy) -> None:
        await self.enact(None, sign_policy(policy, authority.signing_key))

    async def enact(self, signing_keys: Signed | None, policy: Signed | None) -> bool:
        """Accepts decisions that are newer. Durable on return. Raises the errors of
        `TrustStore.apply_update`, and `OSError`."""
        before = self.trust.policy
        if not self.trust.apply_update(signing_keys, policy):
            return False
        self._keep_revocations(before)
        self._metrics.count("decisions_enacted")
        self._on_change()
        self._news.set()
        self._decided.set()
        self._decided = trio.Event()
        await self._store()
        return True

    def _keep_revocations(self, before: Policy | None) -> None:
        """If two schedulers changed the policy at once, the one of them that signed the policy that
        was given up adds its revocations to the other one. This waits for nothing: after a full
        disk or a cancellation nobody else would know them."""
        policy, credentials = self.trust.policy, self.credentials
        if before is None or policy is None or credentials is None:
            return
        if (both := merge_revocations(policy, before)) is policy or self._lacks_signing_key(
            credentials
        ):
            return
        if (authority := load_authority(credentials)) is not None:
            self.trust.apply_update(None, sign_policy(both, authority.signing_key))

    # Passing on

    async def _follow_news(self) -> None:
        while True:
            await self._news.wait()
            self._news = trio.Event()
            await self._spread()

    async def meet(self, node: NodeId, number: int) -> None:
        """`node` knows the decisions up to `number`. The node that knows less gets the rest."""
        if number > self.trust.version:
            await self._ask(node)
        elif number < self.trust.version:
            await self._links.notify(node, self._all())

    async def reach(self, number: int) -> None:
        """Returns once policy `number` is known. Raises `NotReady` if no member asked has it."""
        if number <= self.trust.policy_number:
            return
        async with self._reaching:
            for node in self._sample(ASKED_AT_ONCE):
                if number <= self.trust.policy_number:
                    return
                with suppress(GossipcacheError):
                    await self._ask(node)
        if number > self.trust.policy_number:
            self._metrics.count("decisions_missed")
            raise NotReady(f"no member asked knows policy {number}")

    async def _ask(self, node: NodeId) -> None:
        if self.trust.cluster.requires_admission:
            held = await self._links.request(
                node, PolicyRequest(), PolicyResponse, REQUEST_TIMEOUT_S
            )
            await self.enact(held.signing_keys, held.policy)

    def _all(self) -> PolicyUpdate:
        keys, policy = self.trust.signed_keys, self.trust.signed_policy
        assert keys is not None
        assert policy is not None
        return PolicyUpdate(signing_keys=keys, policy=policy)

    async def _spread(self) -> None:
        news = self._all()

        async def tell(node: NodeId) -> None:
            with trio.move_on_after(REQUEST_TIMEOUT_S), suppress(GossipcacheError):
                await self._links.notify(node, news)

        async with trio.open_nursery() as nursery:
            for node in self._sample(FANOUT):
                nursery.start_soon(tell, node)

    def _sample(self, count: int) -> list[NodeId]:
        others = sorted(self._others())
        return self._env.rng.sample(others, min(count, len(others)))

    async def _answer(self, _peer: Peer, _message: PolicyRequest) -> PolicyResponse:
        return PolicyResponse(signing_keys=self.trust.signed_keys, policy=self.trust.signed_policy)

    async def _hear(self, _peer: Peer, message: PolicyUpdate) -> None:
        try:
            await self.enact(message.signing_keys, message.policy)
        except (IntegrityError, ProtocolError):
            self._metrics.count("decisions_forged")
            raise

    # The signing key

    async def _keep_keys(self) -> None:
        """Gets what this node lacks from other schedulers: a certificate by the current signing
        key, and for a scheduler the key itself."""
        while (credentials := self.credentials) is not None:
            decided = self._decided
            if not self._is_current(credentials.admission):
                await self._ask_schedulers(
                    CertificateRenewalRequest(), EnrollmentResponse, self._take_renewal
                )
            elif self._lacks_signing_key(credentials):
                await self._ask_schedulers(
                    SigningKeyRequest(), SigningKeyResponse, self._take_signing_key
                )
            else:
                await decided.wait()
                continue
            await trio.sleep(KEY_RETRY_S)
        await trio.sleep_forever()

    def _is_current(self, admission: bytes) -> bool:
        """Whether the current signing key has signed this admission of this node."""
        try:
            found = self.trust.verify_claims(self._node_id, admission)
        except NotPermitted:
            return False
        return found.signing_key == self.trust.signing_keys[0]

    def _lacks_signing_key(self, credentials: Credentials) -> bool:
        held = credentials.signing_seed
        return "scheduler" in credentials.roles and (
            not held or Identity(held).public_key != self.trust.signing_keys[0]
        )

    async def _ask_schedulers(
        self, question: Message, reply: type[R], take: Callable[[R], Awaitable[bool]]
    ) -> None:
        """Takes the first answer that fits. Asks many at once: who has stolen a key can have
        schedulers that do not answer."""

        async def ask(node: NodeId) -> None:
            with suppress(GossipcacheError):
                if await take(await self._links.request(node, question, reply, REQUEST_TIMEOUT_S)):
                    nursery.cancel_scope.cancel()

        found = sorted(self._schedulers())
        async with trio.open_nursery() as nursery:
            for node in self._env.rng.sample(found, min(SCHEDULERS_ASKED, len(found))):
                nursery.start_soon(ask, node)

    async def _take_signing_key(self, held: SigningKeyResponse) -> bool:
        if Identity(held.seed).public_key != self.trust.signing_keys[0]:
            return False
        assert self.credentials is not None
        self.credentials = self.credentials._replace(
            signing_seed=held.seed, signing_certificate=held.certificate
        )
        await self._store()
        return True

    async def _give_signing_key(
        self, peer: Peer, _message: SigningKeyRequest
    ) -> SigningKeyResponse:
        # Not `peer.roles`: during a recovery those may come from a certificate by the stolen key.
        admitted = self.trust.cached_claims(peer.node_id)
        if admitted is not None and "scheduler" not in admitted.roles:
            raise NotPermitted("only schedulers get the signing key")
        if not self.trust.has_current_admission(peer.node_id):
            raise NotReady("this scheduler needs a new certificate first")
        authority = self.authority
        return SigningKeyResponse(
            seed=authority.signing_key.seed, certificate=authority.signing_certificate
        )

    # Replacing the signing key

    async def recover(
        self, new: SigningKeyRotation, without: Collection[NodeId]
    ) -> tuple[int, int]:
        """Replaces the signing key, and puts out the nodes `without`. Live members get new
        certificates meanwhile, so that nothing stops. Returns how many did, and of how many.

        Only this node gives the new certificates, and only to members that it knew before: who has
        the old key can make up others. Raises `NotPermitted` if the recovery file is not the one of
        this cluster, or if this node is no scheduler or is to go itself. Raises `Conflict` if the
        key is being replaced already, and `UsageError` if there is no room for more revocations.
        """
        self._of_scheduler()
        if self._node_id in without:
            raise NotPermitted(
                "this node has to stay: it gives the others their new certificates",
                "run the command on another scheduler",
            )
        if self._is_replacing:
            raise Conflict("the signing key is being replaced already", "try again in a minute")
        self._is_replacing = True
        try:
            return await self._replace_signing_key(new, without)
        finally:
            self._is_replacing = False

    async def _replace_signing_key(
        self, new: SigningKeyRotation, without: Collection[NodeId]
    ) -> tuple[int, int]:
        credentials, policy = self._of_scheduler(), self.trust.policy
        assert policy is not None
        amend_policy(policy, revoked_nodes=without)  # Raises its error before anything has changed.
        members = {
            node: self.trust.cached_claims(node) for node in self._others() if node not in without
        }
        if new.transitional_keys.key != self.trust.cluster.root_key:
            raise NotPermitted("the recovery file belongs to another cluster")
        # Other nodes hear of the new key from now on. If it were lost, none could sign any more.
        credentials = credentials._replace(
            signing_seed=new.seed, signing_certificate=new.certificate
        )
        async with self._writing:
            await self._write(credentials._replace(signing_keys=encode(new.transitional_keys)))
            if not self.trust.apply_update(new.transitional_keys, None):
                raise Conflict("the signing key was replaced just now", "run the command again")
            self.credentials = credentials
        authority = self.authority
        self._to_renew = {node: known.roles for node, known in members.items() if known}
        try:
            await self._take_renewal(
                await self._certify(authority, self._own_key, frozenset(credentials.roles))
            )
            self._check_sole(new)
            policy = cap_policy_number(self.trust.policy or policy)
            await self._sign(authority, amend_policy(policy, revoked_nodes=without))
            with trio.move_on_after(RENEWAL_S):
                while not all(map(self.trust.has_current_admission, self._to_renew)):  # noqa: ASYNC110
                    await trio.sleep(0.05)
            renewed, total = (
                sum(map(self.trust.has_current_admission, self._to_renew)),
                len(self._to_renew),
            )
        finally:
            self._to_renew = {}
        self._check_sole(new)
        await self.enact(new.final_keys, None)
        return renewed + 1, total + 1

    def _check_sole(self, new: SigningKeyRotation) -> None:
        """Raises `Conflict` if another scheduler replaces the key too, and all go by its key."""
        if self.trust.signed_keys != new.transitional_keys:
            raise Conflict(
                "another scheduler replaces the signing key at the same time",
                "wait a minute, and run the command again if a node is still to go",
            )

    async def _renew(self, peer: Peer, _message: CertificateRenewalRequest) -> EnrollmentResponse:
        roles = self._to_renew.get(peer.node_id)
        if roles is None:
            raise NotPermitted("this scheduler gives no new certificate to the node")
        return await self._certify(self.authority, peer.public_key, roles)

    async def _certify(
        self, authority: CertificateAuthority, key: PublicKey, roles: frozenset[str]
    ) -> EnrollmentResponse:
        sorted_roles = cast("tuple[Role, ...]", tuple(sorted(roles)))
        known = self.trust.cached_claims(derive_node_id(key))
        invite = FOUNDER_INVITE if known is None else known.invite
        chain, admission = await self._env.workers.run(
            lambda: authority.admit(key, sorted_roles, invite)
        )
        news = self._all()
        return EnrollmentResponse(
            chain=chain, admission=admission, roles=sorted_roles,
            signing_keys=news.signing_keys, policy=news.policy, members=(),
        )  # fmt: skip

    async def _take_renewal(self, given: EnrollmentResponse) -> bool:
        assert self.credentials is not None
        if not self._is_current(given.admission):
            return False
        self.credentials = self.credentials._replace(
            chain=given.chain, admission=given.admission, roles=given.roles
        )
        self._on_renewed(self.credentials)  # also if the disk is full: the old one ends soon
        await self._store()
        return True

    # The disk

    async def _store(self) -> None:
        """A cancellation does not stop this, as when the connection ends that brought the news.
        After a failure, as by a full disk, `_store_again` does this."""
        with trio.CancelScope(shield=True):
            async with self._writing:
                if self.credentials is None:
                    return
                keys, policy = self.trust.signed_keys, self.trust.signed_policy
                assert keys is not None
                assert policy is not None
                self.credentials = self.credentials._replace(
                    signing_keys=encode(keys), policy=encode(policy)
                )
                try:
                    await self._write(self.credentials)
                except (OSError, GossipcacheError):
                    self._unstored.set()
                    raise
                if self._unstored.is_set():
                    self._unstored = trio.Event()

    async def _store_again(self) -> None:
        while True:
            await self._unstored.wait()
            await self._store()

    async def _write(self, credentials: Credentials) -> None:
        data = encode_credentials(credentials)
        await self._env.workers.run(lambda: write_file_atomically(self._env.disk, self._path, data))


def trust_in(credentials: Credentials | None, trust: TrustStore) -> TrustStore:
    """`trust` with the decisions that the `credentials` name."""
    if credentials is not None:
        trust.apply_update(
            decode(credentials.signing_keys, Signed), decode(credentials.policy, Signed)
        )
    return trust
