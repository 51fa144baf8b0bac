"""Runs push/pulls over connections, for this node and for others that ask it."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable

import trio

from gossipcache.auth.trust import TrustStore
from gossipcache.dht.membership import push_pull_codec
from gossipcache.dht.membership.effects import Effect
from gossipcache.dht.membership.member import LastMember, claimed_address
from gossipcache.dht.membership.swim import SwimCore
from gossipcache.errors import (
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
from gossipcache.model.results import JoinFailure
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.protocol.messages.membership import (
    Accusation,
    SyncOpenRequest,
    SyncOpenResponse,
    SyncPush,
    SyncRangeRequest,
    SyncRangeResponse,
)
from gossipcache.protocol.messages.rpc import REFUSAL_PREFIX
from gossipcache.protocol.signing import Signed
from gossipcache.system.env import Network
from gossipcache.system.metrics import Metrics
from gossipcache.system.rate_limit import TokenBucket

MAX_SYNCS = 8
"""With so many nodes at a time this one compares its list. Joins are always allowed."""
SYNC_TIMEOUT_S = 5.0
"""Timeout of each answer."""
MAX_SYNC_S = 60.0
"""Timeout of all answers together. Otherwise a member that sends tiny ranges could occupy a place
for ever."""
PATIENCE_S = 3.0
"""A starting node tries for this long to reach others before it reports a problem. Nodes are often
started together, and one of them must be the first."""
KEY_CHECK_S = 1.5
"""How long a member may take to show that it still runs at its old address."""
COPY_SHOWN_S = 60.0
"""A copied key is reported for this long after its last sign."""
CHECKS_PER_S, CHECKS_BURST = 10.0, 100.0
"""How many of these calls may lead to no node. A member could name the address of somebody else."""
MAX_COPIES = 16
"""Most copied keys that are reported."""
_SHOWN = 3
"""Most addresses in one message."""
_FINAL = (NotPermitted, DuplicateNodeKey, UnsupportedVersion)
"""Errors that waiting cannot solve."""

_log = logging.getLogger(__name__)


class Syncing:
    """Both sides of the push/pulls of one node."""

    def __init__(
        self,
        trust: TrustStore,
        links: RpcTransport,
        metrics: Metrics,
        on_decision: Callable[[NodeId, int], Awaitable[None]] | None,
        act: Callable[[Iterable[Effect]], None],
        network: Network,
    ) -> None:
        """Make this before `links` serves. `act` carries out the effects of the core."""
        self._trust = trust
        self._links = links
        self._metrics = metrics
        self._on_decision = on_decision
        self._act = act
        self._network = network
        self._core: SwimCore | None = None
        self._under_way: set[NodeId | Address] = set()
        """The nodes with which this one compares its list now."""
        self._seeds: tuple[Address, ...] = ()
        self._awaited: dict[NodeId | Address, Address] = {}
        """The addresses to join: seeds, and members that were alive in the last run."""
        self._failures: dict[NodeId | Address, GossipcacheError] = {}
        self._patient_until = 0.0
        self._checks = TokenBucket(CHECKS_PER_S, CHECKS_BURST)
        self._copies: dict[str, float] = {}
        """The copied keys that were found, and until when to report them."""
        self.refusal: NotPermitted | None = None
        """Why the member that was asked last does not admit this node."""
        self.joined = trio.Event()
        """Set when another member has answered. Set at once if this node expects no others."""
        self.settled = trio.Event()
        """Set when the node has joined, or when no expected member has answered for a while."""
        links.register_handler(SyncOpenRequest, self._answer_open)
        links.register_handler(SyncRangeRequest, self._answer_range)
        links.register_handler(SyncPush, self._take_push)

    def begin(
        self,
        core: SwimCore,
        seeds: tuple[Address, ...],
        last_members: tuple[LastMember, ...] = (),
    ) -> None:
        """This node now has a member list, and joins through `seeds` or `last_members`."""
        self._core = core
        self._seeds = seeds
        # Users often start all nodes with one list of seeds. So a node can be its own seed.
        self._awaited = {seed: seed for seed in seeds if seed != core.me.address}
        for last in last_members:
            if last.was_alive:
                target = last.address if self._trust.cluster.requires_admission else last.node_id
                self._awaited.setdefault(target, last.address)
        self._patient_until = trio.current_time() + PATIENCE_S
        if not self._awaited:
            self._has_joined()

    async def sync(self, node: NodeId) -> None:
        """Compares the member lists with a member. After a failure the next comparison makes up for
        it."""
        if len(self._under_way) < MAX_SYNCS:
            await self._push_pull(node)

    async def join(self, seed: Address) -> None:
        """The same with the node at the address of a seed."""
        if seed.is_dns:
            await self._join_all(seed)
        else:
            await self._push_pull(seed)

    async def _join_all(self, seed: Address) -> None:
        """The same with each node that a name stands for now, except members. The core asks for
        this again and again, so nodes that get the name later are found too."""
        core = self._running
        try:
            found = await self._network.resolve(
                Address(seed.host.removeprefix(DNS_PREFIX), seed.port)
            )
        except OSError as error:
            message = f"{seed} has no address ({error.strerror or error})"
            self._has_failed(seed, NodeUnreachable(message))
            return
        others = [address for address in found if address != core.me.address]
        for address in others:
            held = core.table.at(address)
            if held is None or not held.is_live:
                await self._push_pull(address, seed)
        if not others:
            self._awaits_no_more(seed)  # this node is the first

    async def _push_pull(self, target: NodeId | Address, seed: Address | None = None) -> None:
        """`seed`: the name that stands for `target`."""
        core = self._running
        if target in self._under_way:
            return
        self._under_way.add(target)
        # A node that joins learns only what the others know.
        spread = not (isinstance(target, Address) and core.table.is_alone)
        try:
            opening = self._opening(core)
            if isinstance(target, Address):
                peer, opened = await self._links.request_address(
                    target, opening, SyncOpenResponse, SYNC_TIMEOUT_S
                )
                node = peer.node_id
                core.seed_answered(target, node)
            else:
                node = target
                opened = await self._links.request(node, opening, SyncOpenResponse, SYNC_TIMEOUT_S)
            if node != core.me.node_id:
                self.refusal = None
                await self._compare(core, node, opened, spread=spread)
            if node != core.me.node_id or len(self._seeds) == 1:
                self._has_joined()
        except SelfConnection:
            if isinstance(target, Address):
                self._is_own(target)
        except GossipcacheError as error:
            if not isinstance(target, Address):
                self._metrics.count("syncs_failed")
            self._has_failed(seed or target, error)
        finally:
            self._under_way.discard(target)

    async def _compare(
        self, core: SwimCore, node: NodeId, opened: SyncOpenResponse, *, spread: bool
    ) -> None:
        """Exchanges what one of the two lists lacks, range by range. `spread`: what `node` sends
        may be new to other members."""

        def take(records: Iterable[Signed], accusations: Iterable[Accusation]) -> None:
            now = trio.current_time()
            self._act(core.absorb(records, accusations, now, spread=spread, payer=node))

        if self._on_decision is not None:
            await self._on_decision(node, opened.decision)
        take([opened.record], ())
        start = None if opened.equal else b""
        with trio.move_on_after(MAX_SYNC_S):
            while start is not None:
                asked = push_pull_codec.range_from(core.view, start)
                found = await self._links.request(node, asked, SyncRangeResponse, SYNC_TIMEOUT_S)
                take(found.records, found.accusations)
                for push in push_pull_codec.pushes(core.view, found.wanted):
                    await self._links.notify(node, push)
                if found.until and found.until <= start:
                    raise ProtocolError("a comparison of member lists that does not advance")
                start = found.until or None
            self._metrics.count("syncs_done")
            return
        raise TimedOut(f"the views were not compared within {MAX_SYNC_S:g} s")

    def _opening(self, core: SwimCore, copy: Signed | None = None) -> SyncOpenRequest:
        return push_pull_codec.open_sync(
            core.view, self._trust.cluster.cluster_id, self._trust.version, copy
        )

    # Joining

    def problems(self) -> tuple[JoinFailure, ...]:
        """Why this node is alone unexpectedly, and which nodes use the same key."""
        now = trio.current_time()
        copies = [
            DuplicateNodeKey(message) for message, until in self._copies.items() if until > now
        ]
        found: list[GossipcacheError] = [*copies]
        if not copies and self._is_alone:
            found.append(self._why_alone())
        return tuple(JoinFailure(each.code, each.message, each.hint) for each in found)

    @property
    def is_copy(self) -> bool:
        """Whether other members refuse this node, since another one runs with its key."""
        return self._is_alone and any(
            isinstance(e, DuplicateNodeKey) for e in self._failures.values()
        )

    @property
    def _is_alone(self) -> bool:
        """Whether no expected member has answered yet."""
        core = self._core
        return core is not None and core.table.is_alone and not self.joined.is_set()

    def _has_joined(self) -> None:
        self.joined.set()
        self.settled.set()

    def _is_own(self, seed: Address) -> None:
        """Whether a seed is this node itself, under another name."""
        if self._core is not None:
            self._core.seed_answered(seed, self._core.me.node_id)
        self._awaits_no_more(seed)

    def _awaits_no_more(self, seed: Address) -> None:
        self._awaited.pop(seed, None)
        if not self._awaited:
            self._has_joined()

    def _has_failed(self, target: NodeId | Address, error: GossipcacheError) -> None:
        if self._core is None:
            return
        if isinstance(error, NotPermitted):
            self.refusal = error
        if isinstance(error, DuplicateNodeKey):
            address = target if isinstance(target, Address) else self._awaited.get(target)
            if address is not None and error.message.startswith(REFUSAL_PREFIX):
                error = _copied_key(self._core.me.address, address)
            self._note_copy(error)
        if target not in self._awaited or not self._is_alone:
            return
        self._failures[target] = error
        if self.settled.is_set() or self._awaited.keys() - self._failures.keys():
            return
        is_final = all(isinstance(each, _FINAL) for each in self._failures.values())
        if is_final or trio.current_time() >= self._patient_until:
            self.settled.set()
            for problem in self.problems():
                _log.warning("%s; hint: %s", problem.message, problem.hint)

    def _why_alone(self) -> GossipcacheError:
        """The error of the nodes to join. Errors of seeds come first."""
        seeds = [seed for seed in self._seeds if seed in self._awaited]
        wanted: list[NodeId | Address] = [*(seeds or self._awaited)]
        errors = [self._failures.get(target) for target in wanted]
        reasons = [
            _reason(self._awaited[target], error)
            for target, error in zip(wanted, errors, strict=True)
        ]
        told = ", ".join(reasons[:_SHOWN])
        if len(reasons) > _SHOWN:
            told += f", and {len(reasons) - _SHOWN} more"
        final = [error for error in errors if isinstance(error, _FINAL)]
        if len(final) == len(errors):
            message = f"could not join the cluster, the node runs alone: {told}"
            return type(final[0])(message, final[0].hint)
        message = f"could not join the cluster yet, the node runs alone and keeps trying: {told}"
        if seeds:
            hint = "start a node there, or check the address and the firewall (TCP and UDP)"
        else:
            hint = "start the other nodes, or restart this one with --forget-members"
        return NodeUnreachable(message, hint)

    # Copied keys

    def _note_copy(self, found: DuplicateNodeKey) -> None:
        now = trio.current_time()
        self._copies = {message: until for message, until in self._copies.items() if until > now}
        if found.message not in self._copies:
            if len(self._copies) >= MAX_COPIES:
                return
            _log.warning("%s; hint: %s", found.message, found.hint)
        self._copies[found.message] = now + COPY_SHOWN_S

    def _see_copy(self, peer: Peer, record: Signed) -> None:
        """Names a copied key if the record that `peer` shows proves it.

        The key must have signed this record later than the one that this node knows, and with
        another address. The old records of a node that has moved prove nothing.
        """
        core = self._core
        shown = None if core is None else core.read(record, peer.node_id, trio.current_time())
        known = None if core is None or shown is None else core.table.get(shown.node_id)
        if shown is None or known is None or shown.address == known.address:
            return
        if shown.incarnation > known.incarnation:
            self._note_copy(_copied_key(known.address, shown.address))

    async def _check_key(self, peer: Peer, record: Signed) -> None:
        """Raises `DuplicateNodeKey` if `peer` has the key of a member that runs elsewhere. If no node
        answers at the old address, the node has only moved."""
        core = self._core
        held = None if core is None else core.table.get(peer.node_id)
        if core is None or held is None or not held.is_live:
            return
        if self._checks.is_overdrawn(trio.current_time()):
            return
        try:
            claimed = claimed_address(record)
            if claimed == held.address:
                return
            other, opened = await self._links.request_address(
                held.address, self._opening(core, record), SyncOpenResponse, KEY_CHECK_S
            )
            if claimed_address(opened.record) != held.address:
                return
        except GossipcacheError:
            self._checks.consume(1.0, trio.current_time())
            return
        if other.node_id == peer.node_id:
            found = _copied_key(held.address, claimed)
            self._note_copy(found)
            raise found

    # Push/pulls of other nodes

    @property
    def _running(self) -> SwimCore:
        if self._core is None:
            raise NotReady("the node is starting")
        return self._core

    def absorb(
        self, payer: NodeId, records: Iterable[Signed], accusations: Iterable[Accusation]
    ) -> SwimCore:
        """Handles the records that `payer` has sent. Raises `NotReady`."""
        core = self._running
        self._act(core.absorb(records, accusations, trio.current_time(), payer=payer))
        return core

    async def _answer_open(self, peer: Peer, message: SyncOpenRequest) -> SyncOpenResponse:
        if message.cluster_id != self._trust.cluster.cluster_id:
            raise NotPermitted("the nodes belong to different clusters")
        if message.record.signer != peer.node_id:
            raise ProtocolError("a member record that is not of the node that sent it")
        if message.copy is not None:
            self._see_copy(peer, message.copy)
        await self._check_key(peer, message.record)
        view = self.absorb(peer.node_id, [message.record], ()).view
        return push_pull_codec.answer_open(view, message, self._trust.version)

    async def _answer_range(self, _peer: Peer, message: SyncRangeRequest) -> SyncRangeResponse:
        return push_pull_codec.diff(self._running.view, message)

    async def _take_push(self, peer: Peer, message: SyncPush) -> None:
        self.absorb(peer.node_id, message.records, message.accusations)


def _reason(address: Address, error: GossipcacheError | None) -> str:
    """Why no node at `address` could be joined."""
    if error is None:
        return f"{address} has not answered yet"
    message = error.message.removeprefix(REFUSAL_PREFIX)
    if isinstance(error, ProtocolError):
        message = f"it is no node of gossipcache ({message})"
    if str(address) in message:
        return message
    if isinstance(error, _FINAL):
        return f"{address} does not admit this node ({message})"
    return f"{address} answers, but {message}"


def _copied_key(one: Address, other: Address) -> DuplicateNodeKey:
    return DuplicateNodeKey(f"{min(one, other)} and {max(one, other)} run with the same key")
