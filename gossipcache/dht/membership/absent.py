"""Keep the last addresses of the trusted members that have gone, and choose which to redial.

A member that has stopped, or has been reaped, may be back and unable to dial us: it may have
reaped us too, or we may be behind a firewall. So its address is kept without a time limit. The cost
is limited instead, by the number of addresses and by the rate of the dials.

The addresses are kept apart from the member list, because commands count the listed members, and
wait for them.
"""

import random
from collections.abc import Iterable, Iterator

from gossipcache.dht.membership.member import SavedMember
from gossipcache.dht.membership.table import MemberTable
from gossipcache.model.ids import Address, NodeId

REDIAL_PERIOD_INTERVALS = 15
"""The time between rounds of dials, in probe intervals."""
MAX_ABSENT_MEMBERS = 40
MAX_SAVED_LIVE_MEMBERS = 8
"""How many of those places the snapshot gives to live members, which leaves 32 for the others.
They may be cut off while this node is stopped, so they count as absent when it starts."""
_REDIAL_FANOUT = 4
"""The expected number of schedulers that dial in a round, however many there are."""
_RECENT_MEMBER_COUNT = 4
"""How many members are dialed in every round. That is all the others in a cluster of five."""


class AbsentMembers:
    """The trusted members that are not live, most recently seen first."""

    def __init__(self, saved_members: Iterable[SavedMember] = ()) -> None:
        self._members = {member.node_id: member for member in saved_members}

    def __iter__(self) -> Iterator[SavedMember]:
        return iter(self._members.values())

    def add(self, member: SavedMember) -> None:
        """Put `member` first. Drop any other with its addresses, and those that no longer fit."""
        self.discard(member.node_id)
        # A machine that is reinstalled again and again must not push out all others.
        others = [other for other in self if other.addresses != member.addresses]
        kept = [member, *others][:MAX_ABSENT_MEMBERS]
        self._members = {each.node_id: each for each in kept}

    def discard(self, node: NodeId) -> None:
        self._members.pop(node, None)

    def choose_addresses(self, table: MemberTable, rng: random.Random) -> list[Address]:
        """Return the addresses to dial in a round: of the recent members, and of one older."""
        vacant = [_list_vacant_addresses(member, table) for member in self]
        candidates = [addresses for addresses in vacant if addresses]
        if not candidates or rng.random() >= _REDIAL_FANOUT / table.live_count:
            return []
        chosen, older = candidates[:_RECENT_MEMBER_COUNT], candidates[_RECENT_MEMBER_COUNT:]
        if older:
            chosen.append(rng.choice(older))
        return [address for addresses in chosen for address in addresses]


def _list_vacant_addresses(member: SavedMember, table: MemberTable) -> list[Address]:
    """Return the addresses of `member` that no live member has, including this node."""
    vacant = []
    for address in member.addresses:
        occupant = table.get_by_address(address)
        is_taken = occupant is not None and occupant.is_live
        if not is_taken and address not in table.me.addresses:
            vacant.append(address)
    return vacant
