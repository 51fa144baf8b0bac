"""Synchronize full member lists over TCP (push/pull), which is also how a node joins."""

import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass

import trio

from gossipcache.auth.trust import TrustStore
from gossipcache.dht.membership import push_pull_codec
from gossipcache.dht.membership.effects import SwimEffect
from gossipcache.dht.membership.member import SavedMember, parse_unverified_address
from gossipcache.dht.membership.swim import SwimCore
from gossipcache.errors import (
    ClusterMismatch,
    DuplicateNodeKey,
    GossipcacheError,
    NodeUnreachable,
    NotPermitted,
    NotReady,
    ProtocolError,
    SelfConnection,
    TimedOut,
    UnsupportedVersion,
)
from gossipcache.model.ids import DNS_PREFIX, Address, NodeId
from gossipcache.model.results import ErrorReport
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.protocol.messages.membership import (
    Accusation,
    SyncOpenRequest,
    SyncOpenResponse,
    SyncPush,
    SyncRangeRequest,
    SyncRangeResponse,
)
from gossipcache.protocol.signing import Signed
from gossipcache.system.env import Network
from gossipcache.system.metrics import Metrics
from gossipcache.system.rate_limit import TokenBucket

MAX_CONCURRENT_SYNCS = 8
"""The limit on outgoing push/pulls. Joins are exempt."""
SYNC_REQUEST_TIMEOUT_S = 5.0
SYNC_TOTAL_TIMEOUT_S = 60.0
"""The timeout for the whole exchange, so that a slow member cannot occupy a slot indefinitely."""
JOIN_GRACE_PERIOD_S = 3.0
"""How long a starting node retries before it reports a join failure. Nodes are often started
together, and one of them has to come up first."""
DUPLICATE_KEY_CHECK_TIMEOUT_S = 1.5
"""How long to wait for a response from a member's previous address."""
KEY_CONFLICT_TTL_S = 60.0
"""How long a duplicate key is reported after it was last observed."""
FAILED_KEY_CHECKS_PER_S, FAILED_KEY_CHECKS_BURST = 10.0, 100.0
"""The rate limit on failed checks, because a malicious member could make us dial a third party."""
MAX_KEY_CONFLICTS = 16
_MAX_REPORTED_ADDRESSES = 3
_PERMANENT_JOIN_ERRORS = (NotPermitted, DuplicateNodeKey, UnsupportedVersion)
"""Join errors that retrying will not fix."""

_log = logging.getLogger(__name__)


@dataclass
class PushPull:
    """Both sides of the push/pull protocol. Also tracks whether this node has joined.

    The constructor registers RPC handlers, so call it before the transport starts serving.
    """

    trust: TrustStore
    rpc: RpcTransport
    metrics: Metrics
    on_policy_digest: Callable[[NodeId, int], Awaitable[None]] | None
    apply_effects: Callable[[Iterable[SwimEffect]], None]
    network: Network

    def __post_init__(self) -> None:
        self._core: SwimCore | None = None
        self._in_flight: set[NodeId | Address] = set()
        self._seeds: tuple[Address, ...] = ()
        self._join_targets: dict[NodeId | Address, Address] = {}
        """The seeds, and the saved members that were alive during the previous run."""
        self._join_errors: dict[NodeId | Address, GossipcacheError] = {}
        self._grace_deadline = 0.0
        self._key_check_limiter = TokenBucket(FAILED_KEY_CHECKS_PER_S, FAILED_KEY_CHECKS_BURST)
        self._key_conflicts: dict[str, float] = {}
        """Maps each duplicate-key message to the time at which it expires."""
        self.rejection: NotPermitted | None = None
        """The error from the last member contacted, if it refused to admit this node."""
        self.joined = trio.Event()
        """Set after the first successful push/pull, or immediately if there is nobody to join."""
        self.join_attempted = trio.Event()
        """Set once this node has joined, or the initial attempts have all failed."""
        self.is_discovering = False
        """True until we have tried every address of a DNS seed, and reached most of them."""
        self._was_reached: dict[Address, bool] = {}
        """The result of the latest attempt at each address during discovery."""
        self.rpc.register_handler(SyncOpenRequest, self._handle_sync_open)
        self.rpc.register_handler(SyncRangeRequest, self._handle_sync_range)
        self.rpc.register_handler(SyncPush, self._handle_sync_push)

    def start(
        self,
        core: SwimCore,
        seeds: tuple[Address, ...],
        saved_members: tuple[SavedMember, ...] = (),
    ) -> None:
        """Attach the SWIM state machine, and record the seeds and saved members to join."""
        self._core = core
        self._seeds = seeds
        self.is_discovering = any(seed.is_dns for seed in seeds)
        # Operators often give every node the same seed list, so it may include us.
        self._join_targets = {seed: seed for seed in seeds if seed not in core.me.addresses}
        for saved in saved_members:
            for address in saved.addresses if saved.was_alive else ():
                if not self.trust.cluster.requires_admission:
                    self._join_targets.setdefault(saved.node_id, address)
                elif address not in core.me.addresses:
                    self._join_targets[address] = address
        self._grace_deadline = trio.current_time() + JOIN_GRACE_PERIOD_S
        if not self._join_targets:
            self.mark_joined()

    async def sync_with_member(self, node: NodeId) -> None:
        """Run a push/pull with a member. Failures are not retried, because a later sync follows."""
        if len(self._in_flight) < MAX_CONCURRENT_SYNCS:
            await self._run_push_pull(node)

    async def join(self, seed: Address) -> None:
        """Run a push/pull with the node or nodes at a seed address."""
        if seed.is_dns:
            await self._join_dns_seed(seed)
        else:
            await self._run_push_pull(seed)

    async def redial(self, address: Address) -> None:
        """Run a push/pull with the node at the last address of an absent member.

        Anyone may have that address by now, so a failure says nothing about this node.
        """
        with suppress(GossipcacheError):
            peer, opened = await self.rpc.request_address(
                address, self._build_open_request(), SyncOpenResponse, SYNC_REQUEST_TIMEOUT_S
            )
            await self._exchange_member_lists(peer.node_id, opened, rebroadcast=True)

    async def _join_dns_seed(self, seed: Address) -> None:
        """Resolve a DNS seed and join every address that is not already a live member.

        The core retries DNS seeds periodically, so addresses added later are discovered too.
        """
        core = self._running_core
        try:
            addresses = await self.network.resolve(
                Address(seed.host.removeprefix(DNS_PREFIX), seed.port)
            )
        except OSError as error:
            message = f"cannot resolve {seed}: {error.strerror or error}"
            self._record_join_failure(seed, NodeUnreachable(message))
            return
        others = [address for address in addresses if address not in core.me.addresses]
        for address in others:
            if not self._is_live_member(address):
                await self._run_push_pull(address, seed)
        # A result is None while an earlier call is still making the first attempt.
        results = [
            address not in others or self._is_live_member(address) or self._was_reached.get(address)
            for address in addresses
        ]
        if None not in results and 2 * results.count(True) > len(results):
            self.is_discovering = False
        if not others:
            self._remove_join_target(seed)  # We are the first node behind this name.

    def _is_live_member(self, address: Address) -> bool:
        member = self._running_core.table.get_by_address(address)
        return member is not None and member.is_live

    async def _run_push_pull(self, target: NodeId | Address, seed: Address | None = None) -> None:
        """Run a push/pull with `target`.

        If the target was resolved from a DNS `seed`, failures are reported against that seed.
        """
        core = self._running_core
        if target in self._in_flight:
            return
        self._in_flight.add(target)
        # Everything that a joining node pulls is already known to the cluster.
        rebroadcast = not (isinstance(target, Address) and core.table.is_alone)
        was_reached = True
        try:
            request = self._build_open_request()
            if isinstance(target, Address):
                peer, opened = await self.rpc.request_address(
                    target, request, SyncOpenResponse, SYNC_REQUEST_TIMEOUT_S
                )
                node = peer.node_id
                core.anti_entropy.record_seed_node(target, node)
            else:
                node = target
                opened = await self.rpc.request(
                    node, request, SyncOpenResponse, SYNC_REQUEST_TIMEOUT_S
                )
            if node != core.me.node_id:
                self.rejection = None
                await self._exchange_member_lists(node, opened, rebroadcast=rebroadcast)
            if node != core.me.node_id or len(self._seeds) == 1:
                self.mark_joined()
        except SelfConnection:
            if isinstance(target, Address):  # Stop trying to join a seed that is this node.
                core.anti_entropy.record_seed_node(target, core.me.node_id)
                self._remove_join_target(target)
        except GossipcacheError as error:
            if not isinstance(target, Address):
                self.metrics.member_sync_failures.inc()
            self._record_join_failure(seed or target, error)
            was_reached = False
        finally:
            self._in_flight.discard(target)
        if self.is_discovering and isinstance(target, Address):
            self._was_reached[target] = was_reached

    async def _exchange_member_lists(
        self, node: NodeId, opened: SyncOpenResponse, *, rebroadcast: bool
    ) -> None:
        """Exchange the differences between the two member lists, one ID range at a time."""
        core = self._running_core

        if self.on_policy_digest is not None:
            await self.on_policy_digest(node, opened.policy_digest)
        self._merge(node, [opened.record], (), rebroadcast=rebroadcast)
        start = None if opened.equal else b""
        with trio.move_on_after(SYNC_TOTAL_TIMEOUT_S):
            while start is not None:
                request = push_pull_codec.build_range_request(core.state, start)
                response = await self.rpc.request(
                    node, request, SyncRangeResponse, SYNC_REQUEST_TIMEOUT_S
                )
                self._merge(node, response.records, response.accusations, rebroadcast=rebroadcast)
                for push in push_pull_codec.iter_push_messages(core.state, response.wanted):
                    await self.rpc.notify(node, push)
                if response.until and response.until <= start:
                    raise ProtocolError("push/pull range cursor did not advance")
                start = response.until or None
            self.metrics.member_sync_successes.inc()
            return
        raise TimedOut(f"push/pull timed out after {SYNC_TOTAL_TIMEOUT_S:g} s")

    def _merge(
        self,
        sender: NodeId,
        records: Iterable[Signed],
        accusations: Iterable[Accusation],
        *,
        rebroadcast: bool = True,
    ) -> None:
        """Apply updates from `sender`. Raises `NotReady` during startup."""
        effects = self._running_core.merge_remote_state(
            records, accusations, trio.current_time(), rebroadcast=rebroadcast, sender=sender
        )
        self.apply_effects(effects)

    def _build_open_request(self, conflicting_record: Signed | None = None) -> SyncOpenRequest:
        return push_pull_codec.build_open_request(
            self._running_core.state,
            self.trust.cluster.cluster_id,
            self.trust.digest,
            conflicting_record,
        )

    # Join status

    def list_problems(self) -> tuple[ErrorReport, ...]:
        """Return any duplicate key errors, or else the reason that this node has not joined."""
        now = trio.current_time()
        errors: list[GossipcacheError] = [
            DuplicateNodeKey(message)
            for message, until in self._key_conflicts.items()
            if until > now
        ]
        if not errors and self._is_join_pending:
            errors.append(self._build_join_error())
        return tuple(ErrorReport(failure.code, failure.message, failure.hint) for failure in errors)

    @property
    def has_duplicate_key(self) -> bool:
        """Whether the cluster rejects this node because another one is using its key."""
        return self._is_join_pending and any(
            isinstance(e, DuplicateNodeKey) for e in self._join_errors.values()
        )

    @property
    def _is_join_pending(self) -> bool:
        core = self._core
        return core is not None and core.table.is_alone and not self.joined.is_set()

    def mark_joined(self) -> None:
        self.joined.set()
        self.join_attempted.set()

    def _remove_join_target(self, seed: Address) -> None:
        self._join_targets.pop(seed, None)
        if not self._join_targets:
            self.mark_joined()

    def record_rejection(self, error: GossipcacheError) -> None:
        """Keep `error` as the `rejection`, if it is a refusal by our cluster."""
        # Another cluster may have taken a member's address. It does not speak for ours.
        if isinstance(error, NotPermitted) and not isinstance(error, ClusterMismatch):
            self.rejection = error

    def _record_join_failure(self, target: NodeId | Address, error: GossipcacheError) -> None:
        self.record_rejection(error)
        if isinstance(error, DuplicateNodeKey):
            address = target if isinstance(target, Address) else self._join_targets.get(target)
            if address is not None and error.refusal is not None:
                error = _make_duplicate_key_error(self._running_core.me.address, address)
            self._record_key_conflict(error)
        if target not in self._join_targets or not self._is_join_pending:
            return
        self._join_errors[target] = error
        if self.join_attempted.is_set() or self._join_targets.keys() - self._join_errors.keys():
            return
        is_permanent = all(
            isinstance(failure, _PERMANENT_JOIN_ERRORS) for failure in self._join_errors.values()
        )
        if is_permanent or trio.current_time() >= self._grace_deadline:
            self.join_attempted.set()
            for problem in self.list_problems():
                _log.warning("%s; hint: %s", problem.message, problem.hint)

    def _build_join_error(self) -> GossipcacheError:
        """Build an error that explains why joining failed, preferring errors from the seeds."""
        seeds = [seed for seed in self._seeds if seed in self._join_targets]
        targets: list[NodeId | Address] = [*(seeds or self._join_targets)]
        errors = [self._join_errors.get(target) for target in targets]
        reasons = [
            _describe_join_failure(self._join_targets[target], error)
            for target, error in zip(targets, errors, strict=True)
        ]
        summary = ", ".join(reasons[:_MAX_REPORTED_ADDRESSES])
        if len(reasons) > _MAX_REPORTED_ADDRESSES:
            summary += f", and {len(reasons) - _MAX_REPORTED_ADDRESSES} more"
        permanent = [error for error in errors if isinstance(error, _PERMANENT_JOIN_ERRORS)]
        if len(permanent) == len(errors):
            message = f"cannot join the cluster, running standalone: {summary}"
            return type(permanent[0])(message, permanent[0].hint)
        message = f"cannot join the cluster yet, running standalone and retrying: {summary}"
        if seeds:
            hint = "start a node at that address, or check the firewall (TCP and UDP)"
        elif self.trust.cluster.requires_admission:
            hint = "start the other machines, or check the network"
        else:
            hint = "start the other nodes, or run 'gossipcache node restart --forget-members'"
        return NodeUnreachable(message, hint)

    # Duplicate keys

    def _record_key_conflict(self, conflict: DuplicateNodeKey) -> None:
        now = trio.current_time()
        self._key_conflicts = {
            message: until for message, until in self._key_conflicts.items() if until > now
        }
        if conflict.message not in self._key_conflicts:
            if len(self._key_conflicts) >= MAX_KEY_CONFLICTS:
                return
            _log.warning("%s; hint: %s", conflict.message, conflict.hint)
        self._key_conflicts[conflict.message] = now + KEY_CONFLICT_TTL_S

    def _handle_key_conflict_report(self, peer: Peer, record: Signed) -> None:
        """Record a key conflict if the member record forwarded by `peer` proves it.

        The record must have a different address and a higher incarnation than the one we know.
        Older records prove nothing, because the node may simply have moved.
        """
        core = self._running_core
        reported = core.verify_record(record, peer.node_id, trio.current_time())
        if reported is None:
            return
        known = core.table.get(reported.node_id)
        if known is None or reported.address == known.address:
            return
        if reported.incarnation > known.incarnation:
            self._record_key_conflict(_make_duplicate_key_error(known.address, reported.address))

    async def _check_duplicate_key(self, peer: Peer, record: Signed) -> None:
        """Raise `DuplicateNodeKey` if another live node is using the key of `peer`.

        We dial the member's previous address. If nothing responds there, the node has moved.
        """
        member = self._running_core.table.get(peer.node_id)
        if member is None or not member.is_live:
            return
        if self._key_check_limiter.is_overdrawn(trio.current_time()):
            return
        try:
            claimed = parse_unverified_address(record)
            if claimed in member.addresses:
                return
            other, opened = await self.rpc.request_address(
                member.address,
                self._build_open_request(record),
                SyncOpenResponse,
                DUPLICATE_KEY_CHECK_TIMEOUT_S,
            )
            if parse_unverified_address(opened.record) != member.address:
                return
        except GossipcacheError:
            self._key_check_limiter.consume(1.0, trio.current_time())
            return
        if other.node_id == peer.node_id:
            conflict = _make_duplicate_key_error(member.address, claimed)
            self._record_key_conflict(conflict)
            raise conflict

    # Server side

    @property
    def _running_core(self) -> SwimCore:
        if self._core is None:
            raise NotReady("node is starting")
        return self._core

    async def _handle_sync_open(self, peer: Peer, message: SyncOpenRequest) -> SyncOpenResponse:
        if message.cluster_id != self.trust.cluster.cluster_id:
            raise NotPermitted("nodes belong to different clusters")
        if message.record.signer != peer.node_id:
            raise ProtocolError("member record was not signed by its sender")
        if message.copy is not None:
            self._handle_key_conflict_report(peer, message.copy)
        await self._check_duplicate_key(peer, message.record)
        self._merge(peer.node_id, [message.record], ())
        return push_pull_codec.build_open_response(
            self._running_core.state, message, self.trust.digest
        )

    async def _handle_sync_range(self, _peer: Peer, message: SyncRangeRequest) -> SyncRangeResponse:
        return push_pull_codec.build_range_response(self._running_core.state, message)

    async def _handle_sync_push(self, peer: Peer, message: SyncPush) -> None:
        self._merge(peer.node_id, message.records, message.accusations)


def _describe_join_failure(address: Address, error: GossipcacheError | None) -> str:
    if error is None:
        return f"no response from {address} yet"
    if isinstance(error, NodeUnreachable):
        return error.message  # The transport has named the address.
    if isinstance(error, TimedOut):
        return f"no response from {address} ({error.message})"
    reason = error.refusal or error.message
    if isinstance(error, _PERMANENT_JOIN_ERRORS):
        return f"{address} rejected this node ({reason})"
    if isinstance(error, ProtocolError):
        return f"{address} is reachable, but it is not a gossipcache node ({reason})"
    return f"{address} is reachable, but {reason}"


def _make_duplicate_key_error(first: Address, second: Address) -> DuplicateNodeKey:
    return DuplicateNodeKey(f"{min(first, second)} and {max(first, second)} use the same key")
