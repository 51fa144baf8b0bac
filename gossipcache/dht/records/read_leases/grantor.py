"""A scheduler's side of read leases. The package's docstring has the argument for their safety."""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

import trio
from cachetools import FIFOCache, TTLCache

from gossipcache.errors import Busy, GossipcacheError
from gossipcache.model.ids import NodeId, list_parent_names
from gossipcache.net.interface import Peer, RpcTransport
from gossipcache.protocol.messages.read_leases import (
    NONCE_BYTES,
    READ_LEASE_S,
    RecallLeaseRequest,
    RecallLeaseResponse,
    ReturnLeasesRequest,
    ReturnLeasesResponse,
)
from gossipcache.system.concurrency import for_each_concurrent
from gossipcache.system.metrics import Metrics

MAX_GRANTS = 16_384
EXPIRED_GRANT_TTL_S = 3600.0
"""How long an expired grant can be renewed, so that its holder keeps what it knows."""
SUBTREE_PAUSE_S = 2 * READ_LEASE_S
"""A recalled subtree gets no grant for this long, so that few writes need a recall."""
RECALL_RETRY_INTERVAL_S = 0.15

RingId = tuple[int, int]


class Lessee(NamedTuple):
    """The process that has a grant."""

    node: NodeId
    process: bytes


@dataclass(eq=False, slots=True)
class Grant:
    """The promise to tell `lessee` before anything in `subtree` changes."""

    subtree: str
    lessee: Lessee
    grant_id: bytes
    expires_at: float = -inf
    is_recalled: bool = False


class LeaseGrantor:
    """The grants of one scheduler, which are all for the same ring."""

    def __init__(
        self, rpc: RpcTransport, metrics: Metrics, entropy: Callable[[int], bytes]
    ) -> None:
        self._rpc = rpc
        self._metrics = metrics
        self._entropy = entropy
        self._ring_id: RingId = (0, 0)
        self._by_subtree: dict[str, dict[Lessee, Grant]] = {}
        self._by_expiry: OrderedDict[Grant, None] = OrderedDict()
        self._paused_subtrees = TTLCache[str, None](MAX_GRANTS, SUBTREE_PAUSE_S, trio.current_time)
        self._silent_nodes = FIFOCache[NodeId, None](MAX_GRANTS)
        """The nodes that have let a write wait, and have not confirmed a recall since."""
        self._paused_until = -inf
        self.forgotten_until = -inf
        """When the grants of an earlier process expire, which nobody can recall."""
        self._bound_until = -inf
        rpc.register_handler(ReturnLeasesRequest, self._handle_return)

    def __len__(self) -> int:
        return len(self._by_expiry)

    @property
    def is_bound(self) -> bool:
        """Whether a grant may be in force, including one from before a restart."""
        return trio.current_time() < self._bound_until

    def assume_forgotten_grants(self) -> None:
        """Act as if an earlier process had just granted a lease on every subtree."""
        self.forgotten_until = self._bound_until = trio.current_time() + READ_LEASE_S

    async def probe_if_silent(self, lessee: Lessee) -> None:
        """Find out whether a node that has missed a recall can hear one again."""
        if lessee.node not in self._silent_nodes:
            return
        with trio.move_on_after(READ_LEASE_S):
            if await self._ask_to_return(lessee, subtree=""):
                self._silent_nodes.pop(lessee.node, None)

    def grant(self, lessee: Lessee, subtree: str, ring_id: RingId) -> bytes:
        """Grant or renew a lease, and return the ID of the grant. Raises `Busy`."""
        if ring_id != self._ring_id:
            self._remove_expired(trio.current_time())
            if self:
                raise Busy("cannot grant a lease: those of the previous ring are in force")
            self._ring_id = ring_id
        if lessee.node in self._silent_nodes:
            raise Busy("cannot grant a lease: the node does not confirm recalls")
        if subtree in self._paused_subtrees or trio.current_time() < self._paused_until:
            raise Busy("cannot grant a lease: one was recalled a moment ago")
        grant = self._by_subtree.get(subtree, {}).get(lessee) or self._add_grant(lessee, subtree)
        if grant.is_recalled:
            self._remove_if_expired(grant)  # The write that recalled it has been cancelled.
            raise Busy("cannot renew the lease: it is being recalled")
        grant.expires_at = self._bound_until = trio.current_time() + READ_LEASE_S
        self._by_expiry.move_to_end(grant)
        return grant.grant_id

    def _add_grant(self, lessee: Lessee, subtree: str) -> Grant:
        if len(self) >= MAX_GRANTS:
            self._remove_if_expired(next(iter(self._by_expiry)))
        if len(self) >= MAX_GRANTS:
            raise Busy("cannot grant a lease: too many are in force")
        grant = Grant(subtree, lessee, self._entropy(NONCE_BYTES))
        self._by_subtree.setdefault(subtree, {})[lessee] = grant
        self._by_expiry[grant] = None
        return grant

    async def recall(self, ring_id: RingId, changed_names: Iterable[str]) -> bool:
        """End the grants that it would contradict to act for a ring, and to change some names.

        Return whether any was in force. If none was, this is no checkpoint.
        """
        if not self:
            return False
        subtrees = {
            subtree: None for name in changed_names for subtree in (name, *list_parent_names(name))
        }
        is_other_ring = ring_id != self._ring_id
        grants = list(self._by_expiry) if is_other_ring else self._list_grants(subtrees)
        for grant in grants:
            self._remove_if_expired(grant)
        in_force = [grant for grant in grants if grant in self._by_expiry]
        if not in_force:
            return False
        # Otherwise a reader could get another lease meanwhile, and the request would wait again.
        self._paused_subtrees.update(subtrees)
        if is_other_ring:
            self._paused_until = trio.current_time() + READ_LEASE_S
        for grant in in_force:
            grant.is_recalled = True
        await for_each_concurrent(in_force, self._recall_one)
        return True

    def _list_grants(self, subtrees: Iterable[str]) -> list[Grant]:
        return [
            grant for subtree in subtrees for grant in self._by_subtree.get(subtree, {}).values()
        ]

    async def _recall_one(self, grant: Grant) -> None:
        with trio.move_on_at(grant.expires_at) as wait:
            while grant in self._by_expiry:
                if await self._ask_to_return(grant.lessee, grant.subtree):
                    break
                # A failure proves nothing: the holder may be alive behind a broken connection.
                await trio.sleep(RECALL_RETRY_INTERVAL_S)
        if grant not in self._by_expiry:
            return  # A concurrent write has recalled it.
        self._remove(grant)
        if wait.cancelled_caught:
            self._silent_nodes[grant.lessee.node] = None
            self._metrics.read_leases_waited_out.inc()
        else:
            self._metrics.read_leases_returned.inc()

    async def _ask_to_return(self, lessee: Lessee, subtree: str) -> bool:
        request = RecallLeaseRequest(folder=subtree, process=lessee.process)
        with suppress(GossipcacheError):
            await self._rpc.request(lessee.node, request, RecallLeaseResponse, inf)
            return True
        return False

    async def _handle_return(
        self, peer: Peer, message: ReturnLeasesRequest
    ) -> ReturnLeasesResponse:
        lessee = Lessee(peer.node_id, message.process)
        for grant in list(self._by_expiry):
            if grant.lessee == lessee:
                self._remove(grant)
        return ReturnLeasesResponse()

    def purge(self) -> None:
        """Forget the grants that have not been renewed for `EXPIRED_GRANT_TTL_S`."""
        self._remove_expired(trio.current_time() - EXPIRED_GRANT_TTL_S)

    def _remove_expired(self, cutoff: float) -> None:
        while self and (oldest := next(iter(self._by_expiry))).expires_at <= cutoff:
            self._remove(oldest)

    def _remove_if_expired(self, grant: Grant) -> None:
        if grant.expires_at <= trio.current_time():
            self._remove(grant)

    def _remove(self, grant: Grant) -> None:
        del self._by_expiry[grant]
        grants = self._by_subtree[grant.subtree]
        del grants[grant.lessee]
        if not grants:
            del self._by_subtree[grant.subtree]
