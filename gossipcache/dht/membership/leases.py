"""Track the liveness of peers with leases, so that peers need not gossip.

A peer's lease schedulers are the three whose IDs follow its own. It renews its lease with them in
round-robin order. When a lease expires, the scheduler probes the peer and accuses it if the probe
fails, so peers and schedulers are declared dead by the same rules.
"""

from collections import OrderedDict

from gossipcache.dht.membership.table import MemberTable
from gossipcache.model.ids import NodeId

LEASE_DURATION_INTERVALS = 4
"""The lease duration in probe intervals. Each scheduler sees a renewal every third interval."""
CHANGE_RETENTION_INTERVALS = 12
"""How long a change is included in lease responses, in probe intervals."""
MAX_DIGEST_MISMATCHES = 3
"""After this many consecutive digest mismatches, a peer falls back to a full push/pull."""


class LeaseTable:
    """The leases granted by this scheduler, and the recent changes to report to their holders."""

    def __init__(self, table: MemberTable, interval_s: float) -> None:
        self._table = table
        self._interval_s = interval_s
        self._renewed_at: dict[NodeId, float] = {}
        """When each peer assigned to this scheduler last renewed its lease."""
        self._table_version = -1
        self._changed_at: OrderedDict[NodeId, float] = OrderedDict()
        """The time of each member's last change, oldest first."""

    def renew(self, peer: NodeId, now: float) -> None:
        """Extend the lease of `peer`, if we are one of its lease schedulers."""
        if peer in self._renewed_at:
            self._renewed_at[peer] = now

    def has_valid_lease(self, peer: NodeId, now: float) -> bool:
        """Return whether `peer` holds an unexpired lease."""
        renewed_at = self._renewed_at.get(peer)
        return (
            renewed_at is not None
            and now - renewed_at < LEASE_DURATION_INTERVALS * self._interval_s
        )

    def find_expired(self, now: float) -> list[NodeId]:
        """Return the live peers whose lease has expired.

        A peer that was just assigned to this scheduler starts with a full lease.
        """
        if self._table_version != self._table.topology_version:
            self._table_version, me = self._table.topology_version, self._table.me.node_id
            peers = [
                peer
                for peer in self._table.live_peers
                if me in self._table.get_lease_schedulers(peer)
            ]
            self._renewed_at = {peer: self._renewed_at.get(peer, now) for peer in peers}
        return [peer for peer in self._renewed_at if not self.has_valid_lease(peer, now)]

    def record_member_change(self, node: NodeId, now: float) -> None:
        self._changed_at[node] = now
        self._changed_at.move_to_end(node)
        self._prune_changes(now)

    def list_recent_changes(self, now: float) -> list[NodeId]:
        """Return the recently changed members, newest first."""
        self._prune_changes(now)
        return list(reversed(self._changed_at))

    def _prune_changes(self, now: float) -> None:
        while self._changed_at:
            node, changed_at = next(iter(self._changed_at.items()))
            if now - changed_at < CHANGE_RETENTION_INTERVALS * self._interval_s:
                return
            del self._changed_at[node]
