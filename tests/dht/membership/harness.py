"""Discrete-event simulation of a cluster of `SwimCore` instances, without Trio or I/O."""

import heapq
import math
import random
from collections.abc import Callable, Iterable
from dataclasses import replace

from gossipcache.dht.membership import push_pull_codec
from gossipcache.dht.membership.effects import (
    RenewLease,
    SendDatagram,
    SendTcpPing,
    StartJoin,
    StartPushPull,
    SwimEffect,
)
from gossipcache.dht.membership.member import (
    GossipVerifier,
    MemberProfile,
    RoleAuthorizer,
    SavedMember,
    compute_boot_incarnation,
)
from gossipcache.dht.membership.swim import SwimCore
from gossipcache.model.config import ALL_ROLES, Role, SwimConfig
from gossipcache.model.ids import Address, NodeId
from gossipcache.protocol.codec import decode, encode
from gossipcache.protocol.messages.membership import Datagram
from gossipcache.system.metrics import Metrics
from tests.fakes.env import START_S
from tests.fakes.identities import identity, node_id

CLUSTER_ID = b"a-test!!"
LATENCY_S = 0.001


def make_profile(
    number: int, port: int | None = None, roles: frozenset[Role] = ALL_ROLES
) -> MemberProfile:
    address = Address(f"10.0.{number // 256}.{number % 256}", port or 7000)
    return MemberProfile(CLUSTER_ID, f"node-{number}", address, roles)


class VirtualCluster:
    """A simulated cluster whose nodes are identified by small integers.

    Every datagram is encoded, measured and decoded, as it would be on a real network.
    """

    def __init__(
        self,
        *,
        seed: int = 1,
        config: SwimConfig | None = None,
        loss: float = 0,
        authorize_roles: RoleAuthorizer | None = None,
    ) -> None:
        self.config = config or SwimConfig()
        self.rng = random.Random(seed)
        self.loss = loss
        self.now = 0.0
        self.is_blocked: Callable[[int, int], bool] = lambda _one, _other: False
        self.firewalled: set[int] = set()
        """Nodes whose firewall rejects UDP but allows TCP."""
        self.cores: dict[int, SwimCore] = {}
        self.metrics = Metrics()
        self.max_datagram_bytes = 0
        self.datagrams = 0
        self.renewals = 0
        self.max_lease_response_bytes = 0
        self.log: list[tuple[float, int, SwimEffect]] = []
        self._verifier = GossipVerifier(CLUSTER_ID, 100_000, authorize_roles)
        self._paused: set[int] = set()
        self._numbers: dict[Address, int] = {}
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = 0
        self._wakes: dict[int, float] = {}

    # Actions

    def start(
        self,
        number: int,
        *,
        join: Iterable[int] = (),
        port: int | None = None,
        wall: float = 0,
        roles: frozenset[Role] = ALL_ROLES,
        last_members: tuple[SavedMember, ...] = (),
        at: int | None = None,
    ) -> SwimCore:
        """Start or restart a node.

        `wall` is the offset of its wall clock in seconds. With `at`, the node reuses the address of
        that stopped node.
        """
        own = make_profile(number, port, roles)
        if at is not None:
            own = replace(own, address=make_profile(at).address)
        core = self.cores[number] = SwimCore(
            self.config,
            identity(number),
            own,
            verifier=self._verifier,
            metrics=self.metrics,
            rng=random.Random(self.rng.random()),
            now=self.now,
            incarnation=compute_boot_incarnation(START_S + self.now + wall),
            seeds=tuple(make_profile(seed).address for seed in join),
            saved_members=last_members,
        )
        self._numbers = {a: n for a, n in self._numbers.items() if n != number}
        self._numbers[own.address] = number
        self._apply_effects(number, core.set_phase("active", self.now))
        return core

    def start_converged(self, count: int) -> None:
        """Start nodes 0 to `count - 1` with node 0 as the seed, and let them converge."""
        for number in range(count):
            self.start(number, join=[0] if number else [])
        self.run(10)
        assert self.is_converged(range(count))

    def change_address(self, number: int, port: int) -> None:
        """Change the address of a running node."""
        address = make_profile(number, port).address
        self._numbers = {a: n for a, n in self._numbers.items() if n != number}
        self._numbers[address] = number
        self._apply_effects(number, self.cores[number].update_profile(self.now, address=address))

    def crash(self, number: int) -> None:
        del self.cores[number]

    def pause(self, number: int) -> None:
        self._paused.add(number)

    def resume(self, number: int) -> None:
        self._paused.remove(number)
        self._wake(number)

    def apply_effects(self, number: int, effects: list[SwimEffect]) -> None:
        """Apply the effects returned by a direct call to a node's core."""
        self._apply_effects(number, effects)

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.now, _, event = heapq.heappop(self._events)
            event()
        self.now = end

    def run_until(self, condition: Callable[[], bool], limit_s: float) -> float:
        """Run until `condition` is true and return the elapsed time in seconds."""
        start = self.now
        while not condition():
            assert self.now < start + limit_s, "the condition did not come true"
            self.run(0.05)
        return self.now - start

    # Queries

    def get_state(self, observer: int, subject: int) -> str | None:
        member = self.cores[observer].table.get(node_id(subject))
        return None if member is None else member.state

    def get_live_ids(self, observer: int) -> set[NodeId]:
        return {member.node_id for member in self.cores[observer].table if member.is_live}

    def is_converged(self, numbers: Iterable[int]) -> bool:
        """Return whether each of these nodes sees exactly this group as alive."""
        group = {node_id(number) for number in numbers}
        return all(
            self.get_live_ids(number) == group for number in self.cores if node_id(number) in group
        )

    # Simulated network and timers

    def _call_at(self, when: float, event: Callable[[], None]) -> None:
        self._order += 1
        heapq.heappush(self._events, (when, self._order, event))

    def _apply_effects(self, number: int, effects: list[SwimEffect]) -> None:
        for effect in effects:
            self.log.append((self.now, number, effect))
            match effect:
                case SendDatagram(address, message):
                    self._send(number, address, message)
                case SendTcpPing(node):
                    self._send_tcp_ping(number, node)
                case RenewLease(node):
                    self._renew(number, node)
                case StartPushPull(node):
                    self._run_push_pull(
                        number, self._connect(number, self._address_of(number, node), node)
                    )
                case StartJoin(address):
                    peer = self._connect(number, address)
                    if peer is not None:
                        self.cores[number].anti_entropy.record_seed_node(address, node_id(peer))
                        self._run_push_pull(number, peer)
        self._schedule(number)

    def _send(self, number: int, address: Address, message: Datagram) -> None:
        data = encode(message)
        self.max_datagram_bytes = max(self.max_datagram_bytes, len(data))
        self.datagrams += 1
        peer = self._numbers.get(address)
        if peer is None or self.is_blocked(number, peer) or self.rng.random() < self.loss:
            return
        if number in self.firewalled:
            return
        sender = self.cores[number]
        source = sender.me.address

        def deliver() -> None:
            core = self.cores.get(peer)
            if core is None or core.me.address != address or peer in self.firewalled:
                self._call_at(
                    self.now + LATENCY_S,
                    lambda: self._deliver_port_unreachable(number, sender, address),
                )
                return
            if peer in self._paused:
                self._call_at(self.now + 0.1, deliver)
                return
            decoded: Datagram = decode(data, Datagram)  # type: ignore[arg-type]
            self._apply_effects(peer, core.handle_datagram(decoded, source, self.now))

        self._call_at(self.now + LATENCY_S * (1 + self.rng.random()), deliver)

    def _address_of(self, number: int, node: NodeId) -> Address:
        member = self.cores[number].table.get(node)
        assert member is not None
        return member.address

    def _connect(self, number: int, address: Address, node: NodeId | None = None) -> int | None:
        """Return the node that accepts a connection to `address`, or None if it is not `node`."""
        peer = self._numbers.get(address)
        if (
            peer is None
            or peer not in self.cores
            or peer in self._paused
            or self.is_blocked(number, peer)
        ):
            return None
        return peer if node in (None, node_id(peer)) else None

    def _send_tcp_ping(self, number: int, node: NodeId) -> None:
        address, sent_at = self._address_of(number, node), self.now
        peer, core = self._numbers.get(address), self.cores[number]
        responder = self._connect(number, address, node)
        if responder is not None:
            view = self.cores[responder].table.short_digest()
            self._call_at(
                self.now + 4 * LATENCY_S,
                lambda: self._deliver_tcp_ack(number, core, node, view, sent_at),
            )
        elif peer is not None and peer not in self.cores and not self.is_blocked(number, peer):
            self._call_at(
                self.now + LATENCY_S, lambda: self._deliver_connection_refused(number, core, node)
            )

    def _deliver_tcp_ack(
        self, number: int, core: SwimCore, node: NodeId, view: bytes, sent_at: float
    ) -> None:
        if number in self._paused:
            self._call_at(
                self.now + 0.1, lambda: self._deliver_tcp_ack(number, core, node, view, sent_at)
            )
        elif self.cores.get(number) is core:
            self._apply_effects(number, core.handle_tcp_ack(node, view, sent_at, self.now))

    def _deliver_port_unreachable(self, number: int, core: SwimCore, address: Address) -> None:
        if self.cores.get(number) is core:
            self._apply_effects(number, core.on_port_unreachable(address, self.now))

    def _deliver_connection_refused(self, number: int, core: SwimCore, node: NodeId) -> None:
        if self.cores.get(number) is core:
            self._apply_effects(number, core.on_connection_refused(node, self.now))

    def _renew(self, number: int, node: NodeId) -> None:
        core = self.cores[number]
        peer = self._connect(number, self._address_of(number, node), node)
        if peer is None:
            self._apply_effects(number, core.on_lease_failure(node, self.now))
            return
        self.renewals += 1
        renewal = core.build_lease_request()
        response, effects = self.cores[peer].handle_lease_request(
            node_id(number), renewal, self.now
        )
        self._apply_effects(peer, effects)
        self.max_lease_response_bytes = max(self.max_lease_response_bytes, len(encode(response)))
        self._apply_effects(number, core.handle_lease_response(node, response, self.now))

    def _run_push_pull(self, initiator: int, responder: int | None) -> None:
        if responder is None or responder == initiator:
            return
        one, other = self.cores[initiator], self.cores[responder]
        spread = one.table.live_count > 1
        opened = push_pull_codec.build_open_request(one.state, CLUSTER_ID)
        self._apply_effects(responder, other.merge_remote_state([opened.record], [], self.now))
        response = push_pull_codec.build_open_response(other.state, opened)
        peer = node_id(responder)
        self._apply_effects(
            initiator, one.merge_remote_state([response.record], [], self.now, sender=peer)
        )
        start = None if response.equal else b""
        while start is not None:
            found = push_pull_codec.build_range_response(
                other.state, push_pull_codec.build_range_request(one.state, start)
            )
            assert len(encode(found)) <= 64 * 1024
            self._apply_effects(
                initiator,
                one.merge_remote_state(
                    found.records, found.accusations, self.now, rebroadcast=spread
                ),
            )
            for push in push_pull_codec.iter_push_messages(one.state, found.wanted):
                assert len(encode(push)) <= 64 * 1024
                self._apply_effects(
                    responder, other.merge_remote_state(push.records, push.accusations, self.now)
                )
            start = found.until or None

    def _schedule(self, number: int) -> None:
        core = self.cores.get(number)
        due = math.inf if core is None else core.next_timeout()
        if self._wakes.get(number, float("inf")) <= due:
            return
        self._wakes[number] = due
        self._call_at(due, lambda: self._wake(number, due))

    def _wake(self, number: int, due: float | None = None) -> None:
        if due is not None and self._wakes.get(number) == due:
            del self._wakes[number]
        core = self.cores.get(number)
        if core is not None and number not in self._paused:
            self._apply_effects(number, core.handle_timeout(self.now))


def make_swim_config(**changes: float) -> SwimConfig:
    return replace(SwimConfig(), **changes)
