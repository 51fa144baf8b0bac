"""Tell which members run on the same machine, and so are lost together.

Nodes share a machine if they have the same name, and one listens on the other's primary address.
Other common addresses prove nothing: hosts that were cloned from one image have the same name, and
the same addresses on their container bridges. A node ranks those last, and prefers an address with
a route to other members.
"""

from collections.abc import Iterable, Iterator

from gossipcache.dht.membership.member import Member


def is_same_machine(first: Member, second: Member) -> bool:
    """Return whether two members run on one machine. A member shares a machine with itself."""
    if first.name != second.name:
        return False
    return _has_host(first, second.address.host) or _has_host(second, first.address.host)


def _has_host(member: Member, host: str) -> bool:
    return any(address.host == host for address in member.addresses)


def iter_one_per_machine(members: Iterable[Member]) -> Iterator[Member]:
    """Yield each member that shares no machine with one that was yielded before it."""
    yielded_by_name: dict[str, list[Member]] = {}
    for member in members:
        namesakes = yielded_by_name.setdefault(member.name, [])
        if not any(is_same_machine(member, other) for other in namesakes):
            namesakes.append(member)
            yield member


def group_by_machine(members: Iterable[Member]) -> list[list[Member]]:
    """Return one list of members for each machine.

    Two nodes that listen on different addresses of a machine are grouped if a third one listens on
    both.
    """
    machines_by_name: dict[str, list[list[Member]]] = {}
    for member in members:
        own_machine = []
        other_machines = []
        for machine in machines_by_name.get(member.name, ()):
            if any(is_same_machine(member, other) for other in machine):
                own_machine += machine
            else:
                other_machines.append(machine)
        own_machine.append(member)
        machines_by_name[member.name] = [*other_machines, own_machine]
    return [machine for machines in machines_by_name.values() for machine in machines]


def count_machines(members: Iterable[Member]) -> int:
    """Return the number of distinct machines that `members` run on."""
    return len(group_by_machine(members))


def count_other_machines(me: Member, members: Iterable[Member]) -> int:
    """Return the number of distinct machines that `members` run on, apart from that of `me`."""
    return count_machines([me, *members]) - 1
