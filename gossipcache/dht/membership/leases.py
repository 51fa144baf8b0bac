"""How schedulers know which peers are alive, while the peers take no part in gossip (core).

Each peer has three contacts: the schedulers whose ids follow its own. It renews a lease with one of
them after the other. A contact that hears nothing for a while probes the peer, and accuses it if
that fails too. So the rules for the death of a scheduler and of a peer are the same.
"""

from __future__ import annotations

from collections import OrderedDict

from gossipcache.dht.membership.table import MemberTable
from gossipcache.model.ids import NodeId

LEASE_DURATION_INTERVALS = 4
"""A lease ends after this many probe intervals. Each contact hears the peer every third one."""
CHANGE_RETENTION_INTERVALS = 12
"""What changed in so many probe intervals is sent with the answer to a renewal."""
MAX_DIGEST_MISMATCHES = 3
"""After so many renewals that left the member lists different, a peer compares them as a whole."""


class LeaseTable:
    """The leases that this scheduler has given, and what it tells their peers."""

    def __init__(self, table: MemberTable, interval_s: float) -> None:
        self._table = table
        self._interval_s = interval_s
        self._renewed_at: dict[NodeId, float] = {}
        """The peers that have this scheduler as a contact, and when they last renewed."""
        self._table_version = -1
        self._changed_at: OrderedDict[NodeId, float] = OrderedDict()
        """When each member last changed, the latest at the end."""

    def renew(self, peer: NodeId, now: float) -> None:
        """`peer` is alive. Does nothing if others are its contacts."""
        if peer in self._renewed_at:
            self._renewed_at[peer] = now

    def is_valid(self, peer: NodeId, now: float) -> bool:
        """Whether the lease of `peer` is valid."""
        renewed_at = self._renewed_at.get(peer)
        return (
            renewed_at is not None
            and now - renewed_at < LEASE_DURATION_INTERVALS * self._interval_s
        )

    def find_expired(self, now: float) -> list[NodeId]:
        """The live peers whose lease has ended. A peer that is new here has the time of a lease to
        renew its own."""
        if self._table_version != self._table.topology_version:
            self._table_version, me = self._table.topology_version, self._table.me.node_id
            peers = [
                peer
                for peer in self._table.live_peers
                if me in self._table.get_lease_schedulers(peer)
            ]
            self._renewed_at = {peer: self._renewed_at.get(peer, now) for peer in peers}
        return [peer for peer in self._renewed_at if not self.is_valid(peer, now)]

    def record_change(self, node: NodeId, now: float) -> None:
        """A member has changed."""
        self._changed_at[node] = now
        self._changed_at.move_to_end(node)
        self._prune_changes(now)

    def list_recent_changes(self, now: float) -> list[NodeId]:
        """The members that changed lately, the latest first."""
        self._prune_changes(now)
        return list(reversed(self._changed_at))

    def _prune_changes(self, now: float) -> None:
        while self._changed_at:
            node, changed_at = next(iter(self._changed_at.items()))
            if now - changed_at < CHANGE_RETENTION_INTERVALS * self._interval_s:
                return
            del self._changed_at[node]
