"""Decide which machines get the files of `import --spread`. Nothing is changed here."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from gossipcache.dht.placement import BoundedPlacement
from gossipcache.errors import NoSpace
from gossipcache.model.ids import derive_task_id
from gossipcache.model.results import ClusterEntry, StorageMachine
from gossipcache.model.units import format_count, format_size

ASSUMED_TRANSIT_BYTES = 8 * 2**20
"""For a machine that takes no share, such as an untrusted one. We are not told its room."""


class SpreadPlan(NamedTuple):
    """Where the files go."""

    holders: dict[str, str]
    """The value of `ImportRequest.holders` for each name."""
    local_names: set[str]
    """The share of this machine."""
    transit_bytes: int
    """The room that this machine has, beyond its share, for the files that pass through it."""


def plan_spread(
    sizes: Mapping[str, int],
    tag: str,
    copies: int,
    entries: Mapping[str, ClusterEntry],
    machines: Sequence[StorageMachine],
) -> SpreadPlan:
    """Assign each name in `sizes` to `copies` machines, or to all if there are fewer.

    A name that is among the existing `entries` stays where it is. It may ask for more than `copies`
    already, which only the node knows, so all its holders are listed. Raises `NoSpace`.
    """
    count = min(copies, len(machines))
    holders = {name: _list_holders(entries.get(name), machines) for name in sizes}
    total_bytes = sum(size * max(0, count - len(holders[name])) for name, size in sizes.items())
    placement = BoundedPlacement(machines, total_bytes)
    assigned, local_names = {}, set()
    for name in sorted(sizes, key=sizes.__getitem__, reverse=True):
        listed_count = max(count, len(holders[name]))
        key = derive_task_id(name, tag)
        chosen = placement.assign(key, sizes[name], listed_count, holders[name])
        if not chosen or len(chosen) < count:
            raise _make_no_room_error(name, total_bytes, machines)
        assigned[name] = ",".join(machine.id for machine in chosen)
        if any(machine.is_local for machine in chosen[:count]):
            local_names.add(name)
    local = [machine for machine in machines if machine.is_local]
    if not local:
        return SpreadPlan(assigned, local_names, ASSUMED_TRANSIT_BYTES)
    transit_bytes = sum(item.room_bytes - placement.added_bytes[item.id] for item in local)
    return SpreadPlan(assigned, local_names, transit_bytes)


def _list_holders(entry: ClusterEntry | None, machines: Sequence[StorageMachine]) -> list[str]:
    """Return the ids of those `machines` that have a copy of `entry`."""
    if entry is None:
        return []
    nodes = {holder.node for holder in entry.holders}
    return [machine.id for machine in machines if machine.id in nodes]


def _make_no_room_error(name: str, total_bytes: int, machines: Sequence[StorageMachine]) -> NoSpace:
    room_bytes = sum(machine.room_bytes for machine in machines)
    cause = f"too few machines would have room for {name!r}"
    if total_bytes > room_bytes:
        online = format_count(len(machines), "trusted machine")
        cause = f"there is room for {format_size(room_bytes)} on the {online} online"
    return NoSpace(
        f"cannot spread {format_size(total_bytes)}: {cause}",
        "add or start machines, or free up space; 'gossipcache status' shows how full each is",
    )
