"""Fill the member tables directly, so that large simulations can skip the join phase."""

from collections.abc import Sequence

from gossipcache.dht.membership.member import Member
from gossipcache.dht.membership.service import MembershipService
from gossipcache.dht.membership.table import MemberTable


def preload_members(service: MembershipService, members: Sequence[Member]) -> None:
    """Add live members to a running service, without any gossip about them."""
    core = service._core
    assert core is not None
    bulk_add(core.table, members)
    core.state.queue.discard(core.me.node_id)
    service._ring_members = {member.node_id for member in core.table if member.is_on_ring}
    service._is_ring_stale = True
    service._notify_changed()


def bulk_add(table: MemberTable, members: Sequence[Member]) -> None:
    """Add previously unknown live members, skipping this node.

    This is equivalent to calling `put` and `add_probe_target` for each, but ten times faster.
    """
    others = {member.node_id: member for member in members if member.node_id != table._own_id}
    table._members.update(others)
    table._sorted_ids = sorted(table._members)
    schedulers = [node for node, member in others.items() if member.is_scheduler]
    table._live_schedulers = sorted([*table._live_schedulers, *schedulers])
    table.live_peers = sorted([*table.live_peers, *(others.keys() - schedulers)])
    table.topology_version += 1
    table._by_address.update(
        (address, node) for node, member in others.items() for address in member.addresses
    )
    table._probe_order += schedulers
    table._rng.shuffle(table._probe_order)
    table._digest += sum(member.digest_term for member in others.values())
    table._short_digest = None
