"""Drive `SwimCore` on Trio, and expose the member list to the rest of the node."""

import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import trio
from cachetools import FIFOCache

from gossipcache.auth.trust import TrustStore
from gossipcache.dht.membership.absent import (
    MAX_ABSENT_MEMBERS,
    MAX_SAVED_LIVE_MEMBERS,
    REDIAL_PERIOD_INTERVALS,
    AbsentMembers,
)
from gossipcache.dht.membership.effects import (
    MemberChanged,
    MemberReaped,
    RenewLease,
    SendDatagram,
    SendTcpPing,
    StartJoin,
    StartPushPull,
    SwimEffect,
)
from gossipcache.dht.membership.machines import iter_one_per_machine
from gossipcache.dht.membership.member import (
    GossipVerifier,
    Member,
    MemberProfile,
    SavedMembers,
    compute_boot_incarnation,
    select_members_to_save,
)
from gossipcache.dht.membership.prober import MAX_ACK_DELAY_S
from gossipcache.dht.membership.push_pull import PushPull
from gossipcache.dht.membership.swim import SwimCore
from gossipcache.dht.ring import Ring
from gossipcache.errors import (
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    NotReady,
    ProtocolError,
)
from gossipcache.model.config import NodeConfig
from gossipcache.model.ids import Address, NodeId, derive_node_id, is_ip_address
from gossipcache.model.results import ErrorReport
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.net.interface import Peer, RpcTransport, TransportSecurity
from gossipcache.protocol.codec import Message, decode, encode_unchecked
from gossipcache.protocol.messages.membership import (
    Datagram,
    DiskFault,
    Gossip,
    LeaseRenewalRequest,
    LeaseRenewalResponse,
    MemberPhase,
    MemberState,
    TcpPingRequest,
    TcpPingResponse,
)
from gossipcache.protocol.signing import Identity, PublicKey, Signed
from gossipcache.system.concurrency import BackgroundTasks, Notifier, log_errors, supervise
from gossipcache.system.env import DatagramRefused, DatagramSocket, Env
from gossipcache.system.metrics import Metrics
from gossipcache.system.rate_limit import PerSourceRateLimiter

REANNOUNCE_PERIOD_S = 10.0
"""How long a member that has returned may take to announce its copies."""
JOIN_PROPAGATION_INTERVALS = 3
"""Within this many probe intervals, a peer gets the news of each of its lease schedulers."""
LEAVE_TIMEOUT_S = 1.5
LEAVE_LINGER_S = 0.25
"""How long to keep responding after announcing a leave. To members that have not received the
announcement yet, a closed port would look like a crash."""
KEEPALIVE_INTERVAL_S = 20.0
"""Short enough that firewalls and NATs do not drop the connection as idle."""
KEEPALIVE_TIMEOUT_S = 5.0
NO_SCHEDULER_REACHABLE = ErrorReport(
    NodeUnreachable.code,
    "cannot reach any scheduler, so the member list may be out of date",
    "check this machine's network connection and that the schedulers are running; if they are"
    " gone for good, run 'gossipcache cluster recover FILE' with the recovery file",
)

_log = logging.getLogger(__name__)

_MAX_INCOMING_DATAGRAM_BYTES = 2048
_RECEIVE_RETRY_DELAY_S = 0.01
_LEAVE_POLL_INTERVAL_S = 0.02
_MAX_CACHED_SENDER_KEYS = 1024


class DatagramTransport:
    """Encrypted messaging over UDP, shared by membership and other services."""

    def __init__(self, security: TransportSecurity, metrics: Metrics) -> None:
        self._security, self._metrics = security, metrics
        self._message_types: Any = Datagram
        self._handlers: dict[type, Callable[[Any], None]] = {}
        self._sender_keys = FIFOCache[Address, PublicKey](_MAX_CACHED_SENDER_KEYS)
        """The keys of recent senders, needed to reply to nodes that are not members yet."""
        self.datagrams: DatagramSocket | None = None
        """None while the node is offline, in which case outgoing messages are dropped."""

    def register_handler[M: Message](
        self, message_type: type[M], handler: Callable[[M], None]
    ) -> None:
        """Route datagrams of a non-membership `message_type` to `handler`."""
        self._handlers[message_type] = handler
        self._message_types |= message_type

    def send(self, address: Address, message: Message, key: PublicKey | None = None) -> None:
        """Encrypt `message` for `key` and send it on a best-effort basis.

        `key` defaults to that of the last sender from `address`. We cannot look it up in the member
        table, because any member can advertise any address.
        """
        key = key or self._sender_keys.get(address)
        if self.datagrams is None or key is None:
            return
        data = self._security.encrypt_datagram(encode_unchecked(message), key)
        self._metrics.datagram_sent_bytes.inc(len(data))
        try:
            self.datagrams.send_to(data, address)
        except OSError:
            self._metrics.datagram_errors.inc()

    async def receive(self, datagrams: DatagramSocket) -> tuple[Datagram, Address]:
        """Return the next membership message and its source, dispatching others to handlers.

        Raises:
            DatagramRefused: An earlier datagram caused an ICMP port unreachable error.
        """
        while True:
            try:
                data, source = await datagrams.receive()
            except DatagramRefused:
                raise
            except OSError:
                self._metrics.datagram_errors.inc()
                await trio.sleep(_RECEIVE_RETRY_DELAY_S)
                continue
            message = self._decode_datagram(data, source)
            if message is None:
                continue
            handler = self._handlers.get(type(message))
            if handler is None:
                return message, source
            handler(message)

    def _decode_datagram(self, data: bytes, source: Address) -> Any:
        self._metrics.datagrams_received.inc()
        try:
            if len(data) > _MAX_INCOMING_DATAGRAM_BYTES:
                raise ProtocolError("datagram is too large")
            key, plaintext = self._security.decrypt_datagram(data)
            message = decode(plaintext, self._message_types)
            if isinstance(message, Gossip) and message.sender != derive_node_id(key):
                raise IntegrityError("datagram sender does not match its key")
        except IntegrityError:
            self._metrics.datagram_decrypt_failures.inc()
        except ProtocolError:
            self._metrics.datagrams_malformed.inc()
        else:
            self._sender_keys[source] = key
            return message
        return None


@dataclass
class MembershipService:
    """This node's view of the cluster: members, their states, and the ring of schedulers.

    Attributes:
        trust: Decides which roles each member is granted.
        admission: Proof of this node's own roles.
        on_policy_digest: Called during a push/pull with the other node and its policy digest.
        verify_limiter: Limits the signature verifications that each sender can cause.
    """

    env: Env
    config: NodeConfig
    identity: Identity
    trust: TrustStore
    security: TransportSecurity
    rpc: RpcTransport
    metrics: Metrics
    admission: bytes = b""
    on_policy_digest: Callable[[NodeId, int], Awaitable[None]] | None = None
    verify_limiter: PerSourceRateLimiter | None = None

    def __post_init__(self) -> None:
        self.trust.is_member = lambda node: self.get_member(node) is not None
        self._core: SwimCore | None = None
        self._background = BackgroundTasks(self.metrics)
        self._transport = DatagramTransport(self.security, self.metrics)
        self._timer_scope = trio.CancelScope()
        """The scope in which the timer loop sleeps. Changing its deadline reschedules the loop."""
        self._ring_members: set[NodeId] = set()
        self._roles = frozenset[str](self.config.roles)
        self._ring = Ring()
        self._is_ring_stale = False
        self._cached_members: tuple[Member, ...] | None = None
        self._cached_schedulers: list[NodeId] | None = None
        self._forgotten: set[NodeId] = set()
        self.absent = AbsentMembers()
        self._signing_keys = self.trust.signing_keys
        self.revoked: dict[NodeId, Member] = {}
        """The members that this process has removed because they were revoked."""
        self.last_names: dict[NodeId, str] = {}
        """The names of saved members and of schedulers, for when the member list lacks them."""
        self._changed = Notifier()
        self._changed_at = 0.0
        self._down_since: dict[NodeId, float] = {}
        self._outages: dict[NodeId, tuple[float, MemberState]] = {}
        """For each member that we saw go down, the Trio time of its last change, and its state."""
        self._push_pull = PushPull(
            self.trust,
            self.rpc,
            self.metrics,
            self.on_policy_digest,
            self._apply_effects,
            self.env.network,
        )
        self.version = 0
        """Incremented whenever the member list changes."""
        self.joined = self._push_pull.joined
        """Set after the first successful push/pull, or immediately if there is nobody to join."""
        self.join_attempted = self._push_pull.join_attempted
        """Set once this node has joined, or the initial attempts have all failed."""
        self.rpc.register_handler(TcpPingRequest, self._handle_tcp_ping)
        self.rpc.register_handler(LeaseRenewalRequest, self._handle_lease_renewal)

    async def run(
        self,
        datagrams: DatagramSocket | None,
        advertise: Address | None,
        saved: SavedMembers,
        alternate_hosts: tuple[str, ...] = (),
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Run the membership protocol until cancelled.

        `task_status.started()` is called once the member list exists, before the node has joined.

        Args:
            datagrams: The UDP socket, or None for a standalone node.
            advertise: The address at which other nodes reach this one.
            saved: Members from the previous run, contacted in addition to the seeds.
            alternate_hosts: The other hosts at which this node listens on the same port.
        """
        profile = MemberProfile(
            self.trust.cluster.cluster_id,
            self.config.name,
            advertise or Address("localhost", 0),
            self._roles,
            self.admission,
            self.config.zone,
            alternate_hosts,
            build=self.config.build,
        )
        seeds = self.config.join if datagrams is not None else ()
        core = self._core = SwimCore(
            self.config.swim,
            self.identity,
            profile,
            verifier=GossipVerifier(
                self.trust.cluster.cluster_id, authorize_roles=self.trust.authorize_member
            ),
            metrics=self.metrics,
            rng=self.env.rng,
            now=trio.current_time(),
            incarnation=compute_boot_incarnation(self.env.wall_time()),
            seeds=seeds,
            saved_members=saved.listed,
            is_authenticated=self.trust.cluster.requires_admission,
            verify_limiter=self.verify_limiter,
        )
        self._transport.datagrams = datagrams
        self.last_names = {each.node_id: each.name for each in saved.listed}
        if self.trust.cluster.requires_admission:  # Otherwise a redial could merge two clusters.
            self.absent = AbsentMembers(saved.last_seen)
        self._on_member_changed(core.me)
        self._push_pull.start(core, seeds, saved.listed)
        async with self._background.open() as nursery:
            try:
                timer_loop = partial(self._timer_loop, core)
                nursery.start_soon(supervise, self.metrics, "membership timer loop", timer_loop)
                if datagrams is not None:
                    receive_loop = partial(self._receive_loop, core, datagrams)
                    nursery.start_soon(supervise, self.metrics, "UDP receive loop", receive_loop)
                    nursery.start_soon(supervise, self.metrics, "join loop", self._finish_join)
                    redial_loop = partial(self._redial_loop, core)
                    nursery.start_soon(supervise, self.metrics, "redial loop", redial_loop)
                task_status.started()
                await trio.sleep_forever()
            finally:
                self._transport.datagrams = None

    def mark_active(self) -> None:
        """Announce that this node is ready, which puts a scheduler on the ring."""
        self._set_phase("active")

    def mark_inactive(self) -> None:
        """Take this scheduler off the ring that routes requests, while it stays a member."""
        self._set_phase("joining")

    def set_roles(self, roles: frozenset[str]) -> None:
        """Change the roles that this node claims. Call `mark_active` once it is ready for them."""
        self._roles = roles
        if self._core is not None:
            self._apply_effects(self._core.update_roles(roles, trio.current_time()))

    @property
    def is_isolated(self) -> bool:
        """Whether this is a peer that has not reached any scheduler for a while."""
        return self._core is not None and self._core.is_isolated(trio.current_time())

    @property
    def is_discovering(self) -> bool:
        """Whether other nodes behind our DNS seed may be forming a group that we do not know."""
        return self._push_pull.is_discovering

    def reauthorize_members(self) -> None:
        """Recheck every member's roles after a policy change, and remove revoked nodes."""
        if self._core is not None:
            is_revoked = self.trust.is_node_revoked
            others = (m for m in self.members() if m.node_id != self.identity.node_id)
            known = (*self.revoked.values(), *others)
            self.revoked = {m.node_id: m for m in known if is_revoked(m.node_id)}
            self._apply_effects(self._core.reauthorize_members(trio.current_time()))
        if self._signing_keys != self.trust.signing_keys:
            # Only a recovery takes trust away. It does so from all that it has not readmitted.
            self._signing_keys = self.trust.signing_keys
            trusted = [each for each in self.absent if self.trust.is_trusted(each.node_id)]
            self.absent = AbsentMembers(trusted)
            self._notify_changed()

    def apply_record(self, record: Signed) -> None:
        """Apply a member record that did not arrive by gossip. An invalid one is ignored."""
        if self._core is not None:
            self._apply_effects(self._core.merge_remote_state([record], (), trio.current_time()))

    def update_admission(self, admission: bytes) -> None:
        """Announce this node's renewed admission to the cluster."""
        self.admission = admission
        self._update_profile(admission=admission)

    def update_disk_fault(self, fault: DiskFault) -> None:
        """Announce why this node cannot write its journal, or that it can again."""
        if self._core is not None and fault != self._core.me.disk_fault:
            self._update_profile(disk_fault=fault)

    def update_address(self, address: Address, alternate_hosts: tuple[str, ...] = ()) -> None:
        """Announce this node's new addresses to the cluster."""
        self._update_profile(address=address, alternate_hosts=alternate_hosts)

    def _update_profile(self, **changes: Any) -> None:
        if self._core is not None:
            self._apply_effects(self._core.update_profile(trio.current_time(), **changes))

    async def leave(self) -> None:
        """Announce a graceful leave, and wait up to `LEAVE_TIMEOUT_S` for it to propagate."""
        self._set_phase("left")
        core = self._core
        if self._background.nursery is None or core is None or core.is_own_record_disseminated:
            return
        with trio.move_on_after(LEAVE_TIMEOUT_S):
            while not core.is_own_record_disseminated:  # noqa: ASYNC110
                await trio.sleep(_LEAVE_POLL_INTERVAL_S)
            await trio.sleep(LEAVE_LINGER_S)

    def members(self) -> tuple[Member, ...]:
        """Return all members sorted by ID, including this node. Forgotten ones are omitted."""
        if self._cached_members is None:
            known = () if self._core is None else self._core.table
            self._cached_members = tuple(m for m in known if not self.is_forgotten(m.node_id))
        return self._cached_members

    def schedulers(self) -> list[NodeId]:
        """Return the available schedulers, including this node if it is one."""
        if self._cached_schedulers is None:
            members = self.members()
            self._cached_schedulers = [
                m.node_id for m in members if m.is_available and m.is_scheduler
            ]
        return list(self._cached_schedulers)

    def forget(self, nodes: Iterable[NodeId]) -> None:
        """Treat `nodes` as gone for good once they are not live, unless they return.

        They are not redialed. A dead one is still probed until it is reaped, so that we find it if
        a partition heals meanwhile.
        """
        for node in nodes:
            self._forgotten.add(node)
            self.absent.discard(node)
            self._down_since.pop(node, None)
        self._push_pull.mark_joined()  # They may be all that a restarted survivor is waiting for.
        self._push_pull.is_discovering = False
        self._notify_changed()

    def is_forgotten(self, node_id: NodeId) -> bool:
        return node_id in self._forgotten and not self.is_alive(node_id)

    @property
    def me(self) -> Member:
        """This node's own member entry. Only available once `run` has started."""
        assert self._core is not None
        return self._core.me

    @property
    def digest(self) -> bytes:
        """The digest of the member list, or empty before `run` has started."""
        return b"" if self._core is None else self._core.table.digest()

    def get_member(self, node_id: NodeId) -> Member | None:
        """Return the member regardless of its state, or None if it is unknown."""
        return None if self._core is None else self._core.table.get(node_id)

    def is_alive(self, node_id: NodeId) -> bool:
        """Return whether the member is alive or suspect."""
        member = self.get_member(node_id)
        return member is not None and member.is_live

    def get_disk_fault(self, node_id: NodeId) -> DiskFault:
        """Return why a live member counts as offline, or an empty string."""
        member = self.get_member(node_id)
        return "" if member is None else member.disk_fault

    def is_incompatible(self, node_id: NodeId) -> bool:
        """Return whether the member runs, but has no protocol version in common with this node."""
        return self.security.is_incompatible(node_id)

    def iter_trusted_machines(self, nodes: Iterable[NodeId]) -> Iterator[NodeId]:
        """Yield the first trusted node of each machine among `nodes`."""
        members = map(self.get_member, filter(self.trust.is_trusted, nodes))
        for member in iter_one_per_machine(filter(None, members)):
            yield member.node_id

    def down_since(self, node_id: NodeId) -> float | None:
        """Return the Unix time at which we saw the member die or leave, or None if we have not."""
        return self._down_since.get(node_id)

    def list_unseen(self) -> list[NodeId]:
        """Return the members from before our restart that we have not heard of since.

        They are missing from `members`, because gossip does not tell us who was already down.
        """
        saved = () if self._core is None else self._core.anti_entropy.unseen_saved_members
        return [member.node_id for member in saved]

    def list_recently_down(self, stop_period_s: float, crash_period_s: float) -> list[NodeId]:
        """Return the members that have recently stopped or crashed, and may bring back copies.

        One that is back is listed only while it announces them.
        """
        now = trio.current_time()
        for node in self.list_unseen():
            self._outages.setdefault(node, (now, "left"))
        periods_s = {"left": stop_period_s, "alive": min(REANNOUNCE_PERIOD_S, crash_period_s)}
        return [
            node
            for node, (at, state) in self._outages.items()
            if now < at + periods_s.get(state, crash_period_s) and not self._is_replaced(node)
        ]

    def _is_replaced(self, node_id: NodeId) -> bool:
        """Return whether another member has taken this one's address, as after a reinstall."""
        address = self.resolve(node_id)
        if address is None or self._core is None:
            return False
        owner = self._core.table.get_by_address(address)
        return owner is not None and owner.node_id != node_id

    def zone_of(self, node_id: NodeId) -> str:
        """Return the member's zone, or an empty string if it is unset or unknown."""
        member = self.get_member(node_id)
        return "" if member is None else member.zone

    def lease_schedulers(self, node_id: NodeId) -> list[NodeId]:
        """Return the schedulers that a node keeps connections open to.

        For a scheduler, which holds no lease, these are its successors on the ring. The list is
        empty in a loopback cluster, where there are no firewalls to traverse.
        """
        if not self.trust.cluster.requires_admission:
            return []
        member = self.get_member(node_id)
        if self._core is None or member is None or member.is_scheduler:
            return list(self.ring().successors(node_id))
        return self._core.table.get_lease_schedulers(node_id)

    def ring(self) -> Ring:
        """Return the hash ring of the live, active schedulers.

        Those with a disk fault are left out, unless no other remains. They can still serve degraded
        records and track holders, which takes only memory.
        """
        if self._is_ring_stale:
            available = self._ring_members & set(self.schedulers())
            self._ring = Ring(available or self._ring_members)
            self._is_ring_stale = False
        return self._ring

    def list_addresses(self, node_id: NodeId) -> tuple[Address, ...]:
        """Return a member's addresses from its signed record, falling back to the snapshot.

        An address that we are connected to comes first.
        """
        member = self.get_member(node_id)
        if member is None:
            return (
                () if self._core is None else self._core.anti_entropy.get_saved_addresses(node_id)
            )
        if member.address.port == 0:
            return ()
        host = self.rpc.get_remote_host(node_id)
        return tuple(sorted(member.addresses, key=lambda address: address.host != host))

    async def wait_for_addresses(self, node_id: NodeId) -> None:
        """Wait until a member's addresses are known, for at most `JOIN_PROPAGATION_INTERVALS`."""
        with trio.move_on_after(JOIN_PROPAGATION_INTERVALS * self.config.swim.probe_interval_s):
            while not self.list_addresses(node_id):
                await self.wait_for_change(self.version)

    def resolve(self, node_id: NodeId) -> Address | None:
        """Return the address at which a member is most likely to be reachable from here."""
        return next(iter(self.list_addresses(node_id)), None)

    def list_problems(self) -> tuple[ErrorReport, ...]:
        """Return the current problems, such as failed joins, duplicate keys and isolation."""
        if self._core is None:
            return ()
        problems, rejection = self._push_pull.list_problems(), self._push_pull.rejection
        is_isolated = self.is_isolated
        if rejection is not None and not problems and (is_isolated or self._core.table.is_alone):
            reason = rejection.refusal or rejection.message
            message = f"the cluster no longer admits this node: {reason}"
            return (ErrorReport(rejection.code, message, rejection.hint),)
        return (*problems, NO_SCHEDULER_REACHABLE) if is_isolated else problems

    @property
    def has_duplicate_key(self) -> bool:
        """Whether the cluster rejects this node because another one is using its key."""
        return self._push_pull.has_duplicate_key

    def take_snapshot(self) -> SavedMembers:
        """Return the members to contact after a restart. A forgotten one has to contact us."""
        if self._core is None:
            return SavedMembers()
        saved = select_members_to_save(
            self.identity.node_id, self._core.table, self._core.anti_entropy.unseen_saved_members
        )
        listed = tuple(member for member in saved if not self.is_forgotten(member.node_id))
        live = [member for member in listed if self.is_alive(member.node_id)]
        # A member that was forgotten while it was a suspect is still live.
        remembered = [member for member in live if member.node_id not in self._forgotten]
        trusted = [member for member in remembered if self._is_worth_redialing(member.node_id)]
        last_seen = (*trusted[:MAX_SAVED_LIVE_MEMBERS], *self.absent)
        return SavedMembers(listed, last_seen[:MAX_ABSENT_MEMBERS])

    def _is_worth_redialing(self, node_id: NodeId) -> bool:
        """Return whether a member is trusted, and so may be a scheduler when it is back."""
        if not self.trust.cluster.requires_admission or node_id == self.identity.node_id:
            return False
        return self.trust.is_trusted(node_id)

    def on_connection_refused(self, node_id: NodeId) -> None:
        """Report a refused or reset connection, which suggests that the node has crashed."""
        if self._core is not None:
            self._apply_effects(self._core.on_connection_refused(node_id, trio.current_time()))

    @property
    def time_since_change_s(self) -> float:
        return trio.current_time() - self._changed_at

    async def wait_for_change(self, last_version: int) -> int:
        """Wait until `version` differs from `last_version`, and return the new value."""
        while self.version == last_version:
            await self._changed.wait()
        return self.version

    def _set_phase(self, phase: MemberPhase) -> None:
        if self._core is not None:
            self._apply_effects(self._core.set_phase(phase, trio.current_time()))

    # Effects

    def _apply_effects(self, effects: Iterable[SwimEffect]) -> None:
        for effect in effects:
            match effect:
                case SendDatagram(address, message, key):
                    self._transport.send(self._route_datagram(address, key), message, key)
                case MemberChanged(member):
                    self._on_member_changed(member)
                case MemberReaped(node):
                    self._down_since.pop(node, None)
                    self._outages.pop(node, None)
                    self._notify_changed()
                case SendTcpPing(node):
                    self._start_background_task(self._send_tcp_ping, node)
                case StartPushPull(node):
                    self._start_background_task(self._push_pull.sync_with_member, node)
                case StartJoin(address):
                    self._start_background_task(self._push_pull.join, address)
                case RenewLease(node):
                    self._start_background_task(self._renew_lease, node)
        if self._core is not None:
            self._timer_scope.deadline = self._core.next_timeout()

    def _route_datagram(self, address: Address, key: PublicKey | None) -> Address:
        """Replace a member's primary address with the one that its connection uses.

        Datagrams can neither race addresses nor wait for DNS. If there is no connection yet, a
        failed probe falls back to TCP and so opens one.
        """
        member = None if key is None else self.get_member(derive_node_id(key))
        if member is None or address != member.address:
            return address
        host = self.rpc.get_remote_host(member.node_id)
        if host is None or host == address.host:
            return address
        connected = Address(host, address.port)
        is_announced = connected in member.addresses or not is_ip_address(address.host)
        return connected if is_announced else address

    def _start_background_task(
        self, async_fn: Callable[..., Awaitable[None]], *args: object
    ) -> None:
        if self._background.nursery is not None:
            self._background.start_soon("membership request", async_fn, *args)

    def _on_member_changed(self, member: Member) -> None:
        if member.is_on_ring != (member.node_id in self._ring_members):
            self._ring_members ^= {member.node_id}
            self._is_ring_stale = True
        if member.is_scheduler:
            self.last_names[member.node_id] = member.name
            self._is_ring_stale = True  # Its disk may have failed or recovered.
        if member.state != "alive" or member.node_id in self._outages:
            self._outages[member.node_id] = trio.current_time(), member.state
        if member.is_live:
            self._down_since.pop(member.node_id, None)
            self.absent.discard(member.node_id)
        elif member.node_id not in self._forgotten:
            self._down_since.setdefault(member.node_id, self.env.wall_time())
            if self._is_worth_redialing(member.node_id):
                self.absent.add(member.to_saved())
        # A suspicion is no return: `forget` can arrive before the gossip about the member's death.
        if member.state == "alive":
            self._forgotten.discard(member.node_id)
        _log.info("member %s (%s) marked %s", member.name, member.node_id.hex(), member.state)
        self._notify_changed()

    def _notify_changed(self) -> None:
        self.version += 1
        self._changed_at = trio.current_time()
        self._cached_members = self._cached_schedulers = None
        self._changed.notify_all()

    # Background loops

    async def _timer_loop(self, core: SwimCore) -> None:
        while True:
            with trio.CancelScope(deadline=core.next_timeout()) as self._timer_scope:
                await trio.sleep_forever()
            self._apply_effects(core.handle_timeout(trio.current_time()))

    async def _finish_join(self) -> None:
        """Join through a member that contacted us first, because we never dial a live seed."""
        await self.join_attempted.wait()
        while not self.joined.is_set():
            me = self.identity.node_id
            others = [m.node_id for m in self.members() if m.is_live and m.node_id != me]
            if others:
                await self._push_pull.sync_with_member(self.env.rng.choice(others))
            await trio.sleep(self.config.swim.probe_interval_s)

    async def _redial_loop(self, core: SwimCore) -> None:
        await self.join_attempted.wait()
        while True:
            # A peer leaves this to its schedulers, if it has any.
            if core.me.is_scheduler or core.table.live_count == 1 or self.is_isolated:
                for address in self.absent.choose_addresses(core.table, self.env.rng):
                    self._start_background_task(self._push_pull.redial, address)
            await trio.sleep(REDIAL_PERIOD_INTERVALS * self.config.swim.probe_interval_s)

    async def _receive_loop(self, core: SwimCore, datagrams: DatagramSocket) -> None:
        while True:
            try:
                message, source = await self._transport.receive(datagrams)
            except DatagramRefused as refusal:
                self._apply_effects(core.on_port_unreachable(refusal.address, trio.current_time()))
            else:
                # A bug triggered by one datagram must not take down the loop.
                with log_errors(self.metrics, f"handling datagram from {source}"):
                    self._apply_effects(core.handle_datagram(message, source, trio.current_time()))

    # Datagrams for other services

    def send_datagram(self, node: NodeId, message: Message) -> None:
        """Send `message` to a member over UDP, or drop it if the address is unknown."""
        member = self.get_member(node)
        if member is not None:
            key = member.public_key
            self._transport.send(self._route_datagram(member.address, key), message, key)
            return
        address = self.resolve(node)
        if address is not None:
            self._transport.send(address, message)

    def register_datagram_handler[M: Message](
        self, message_type: type[M], handler: Callable[[M], None]
    ) -> None:
        """Route incoming datagrams of `message_type` to `handler`."""
        self._transport.register_handler(message_type, handler)

    # RPC

    async def _send_tcp_ping(self, node: NodeId) -> None:
        sent_at = trio.current_time()
        try:
            response = await self.rpc.request(
                node, TcpPingRequest(), TcpPingResponse, MAX_ACK_DELAY_S
            )
        except GossipcacheError:
            return
        if self._core is not None:
            now = trio.current_time()
            self._apply_effects(self._core.handle_tcp_ack(node, response.view, sent_at, now))

    async def _renew_lease(self, node: NodeId) -> None:
        core = self._core
        assert core is not None
        try:
            response = await self.rpc.request(
                node, core.build_lease_request(), LeaseRenewalResponse, RPC_TIMEOUT_S
            )
        except GossipcacheError as error:
            self._push_pull.record_rejection(error)
            self._apply_effects(core.on_lease_failure(node, trio.current_time()))
        else:
            self._push_pull.rejection = None
            self._apply_effects(core.handle_lease_response(node, response, trio.current_time()))

    async def _handle_lease_renewal(
        self, peer: Peer, message: LeaseRenewalRequest
    ) -> LeaseRenewalResponse:
        if self._core is None:
            raise NotReady("node is starting")
        response, effects = self._core.handle_lease_request(
            peer.node_id, message, trio.current_time()
        )
        self._apply_effects(effects)
        return response

    async def _handle_tcp_ping(self, _peer: Peer, _message: TcpPingRequest) -> TcpPingResponse:
        view = b"" if self._core is None else self._core.table.short_digest()
        return TcpPingResponse(view=view)


async def keepalive_loop(rpc: RpcTransport, membership: MembershipService, me: NodeId) -> None:
    """Keep connections open to this node's lease schedulers until cancelled.

    This lets them reach the node through a firewall. They are pinged periodically, and immediately
    when the set of schedulers or our own address changes.
    """

    def get_endpoints() -> tuple[tuple[Address, ...], list[NodeId]]:
        return membership.list_addresses(me), membership.lease_schedulers(me)

    async def ping(node: NodeId) -> None:
        with suppress(GossipcacheError):
            await rpc.request(node, TcpPingRequest(), TcpPingResponse, KEEPALIVE_TIMEOUT_S)

    while True:
        version, endpoints = membership.version, get_endpoints()
        async with trio.open_nursery() as nursery:
            for node in endpoints[1]:
                nursery.start_soon(ping, node)
            with trio.move_on_after(KEEPALIVE_INTERVAL_S):
                while get_endpoints() == endpoints:
                    version = await membership.wait_for_change(version)
