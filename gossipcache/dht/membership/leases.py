"""How schedulers know which peers are alive, while the peers take no part in gossip (core).

Each peer has three contacts: the schedulers whose ids follow its own. It renews a lease with one of
them after the other. A contact that hears nothing for a while probes the peer, and accuses it if
that fails too. So the rules for the death of a scheduler and of a peer are the same.
"""

from __future__ import annotations

from collections import OrderedDict

from gossipcache.dht.membership.table import MemberTable
from gossipcache.model.ids import NodeId

LEASE_INTERVALS = 4
"""A lease ends after this many probe intervals. Each contact hears the peer every third one."""
RECENT_INTERVALS = 12
"""What changed in so many probe intervals is sent with the answer to a renewal."""
MAX_DIFFERENCES = 3
"""After so many renewals that left the member lists different, a peer compares them as a whole."""


class Leases:
    """The leases that this scheduler has given, and what it tells their peers."""

    def __init__(self, table: MemberTable, interval_s: float) -> None:
        self._table = table
        self._interval_s = interval_s
        self._heard: dict[NodeId, float] = {}
        """The peers that have this scheduler as a contact, and when they last renewed."""
        self._version = -1
        self._changes: OrderedDict[NodeId, float] = OrderedDict()
        """When each member last changed, the latest at the end."""

    def renewed(self, peer: NodeId, now: float) -> None:
        """`peer` is alive. Does nothing if others are its contacts."""
        if peer in self._heard:
            self._heard[peer] = now

    def holds(self, peer: NodeId, now: float) -> bool:
        """Whether the lease of `peer` is valid."""
        heard = self._heard.get(peer)
        return heard is not None and now - heard < LEASE_INTERVALS * self._interval_s

    def ended(self, now: float) -> list[NodeId]:
        """The live peers whose lease has ended. A peer that is new here has the time of a lease to
        renew its own."""
        if self._version != self._table.contacts_version:
            self._version, me = self._table.contacts_version, self._table.me.node_id
            peers = [peer for peer in self._table.peers if me in self._table.contacts(peer)]
            self._heard = {peer: self._heard.get(peer, now) for peer in peers}
        return [peer for peer in self._heard if not self.holds(peer, now)]

    def note(self, node: NodeId, now: float) -> None:
        """A member has changed."""
        self._changes[node] = now
        self._changes.move_to_end(node)
        self._drop_old(now)

    def changes(self, now: float) -> list[NodeId]:
        """The members that changed lately, the latest first."""
        self._drop_old(now)
        return list(reversed(self._changes))

    def _drop_old(self, now: float) -> None:
        while self._changes:
            node, changed_at = next(iter(self._changes.items()))
            if now - changed_at < RECENT_INTERVALS * self._interval_s:
                return
            del self._changes[node]
