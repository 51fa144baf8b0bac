"""Choose the size of an import's shards, and the machines that keep them. Nothing here does I/O."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from gossipcache.dht.placement import BoundedPlacement
from gossipcache.errors import NoSpace
from gossipcache.model.ids import NodeId
from gossipcache.model.results import StorageMachine
from gossipcache.model.units import format_count, format_size
from gossipcache.protocol.spread import MAX_SHARD_BYTES, MAX_SHARDS, Shard

MIN_SHARD_BYTES = 64 * 1024
MIN_SHARDS_PER_QUOTA = 16
"""A reader caches and evicts shards, and the importer has a few in transit."""
MIN_SHARDS_PER_MACHINE = 5
"""No machine exceeds its share by more than one shard, and so by more than a fifth."""
MAX_SHARDS_IN_TRANSIT = 3
_NO_ROOM_HINT = (
    "add or start machines, or free up space; 'gossipcache status' shows how full each is, and"
    ' "gossipcache gc --all" on each drops previous versions'
)


def choose_shard_size(size: int, copies: int, machine_count: int, quota_bytes: int) -> int:
    """Return the shard size for a directory of `size` bytes, given the smallest quota.

    It is a power of two, so that another attempt at an import cuts the same shards.
    """
    share_bytes = size * min(copies, machine_count) // max(1, machine_count)
    limit = min(share_bytes // MIN_SHARDS_PER_MACHINE, quota_bytes // MIN_SHARDS_PER_QUOTA)
    # Cuts between files can leave a shard half empty, and later versions add more.
    limit = max(limit, MIN_SHARD_BYTES, 8 * size // MAX_SHARDS)
    return min(1 << limit.bit_length() - 1, MAX_SHARD_BYTES)


@dataclass(frozen=True)
class ShardDemand:
    """What an import has to store."""

    new_sizes: Sequence[int]
    reused: Mapping[Shard, Sequence[NodeId]]
    """The holders of each shard that the new version shares with an older one."""
    leftovers: Mapping[Shard, Sequence[NodeId]]
    """Likewise for the shards of interrupted imports, which are probably among the new ones."""
    copies: int
    head_bytes: int


@dataclass(frozen=True)
class ShardPlacement:
    """The machines that are to keep each shard."""

    new: list[list[NodeId]]
    reused: dict[Shard, list[NodeId]]
    transit_count: int
    """How many shards the importing machine has room for, beyond its share."""


def place_shards(demand: ShardDemand, machines: Sequence[StorageMachine]) -> ShardPlacement:
    """Assign each shard to `copies` machines, or to all if there are fewer. Raises `NoSpace`.

    A shard stays on the machines that have it, unless it was left in transit on this one.
    """
    count = min(demand.copies, len(machines))
    ids = {machine.id for machine in machines}
    others = {machine.id for machine in machines if not machine.is_local}
    leftovers, stranded_bytes = defaultdict[int, list[list[str]]](list), 0
    for shard, nodes in demand.leftovers.items():
        leftovers[shard.size].append([node.hex() for node in nodes])
    held: list[tuple[int, list[str]]] = []
    for size in demand.new_sizes:
        holders = leftovers[size].pop() if leftovers[size] else []
        stranded_bytes += size * len((ids - others).intersection(holders))
        held.append((size, [node for node in holders if node in others]))
    for shard, nodes in demand.reused.items():
        held.append((shard.size, [node.hex() for node in nodes if node.hex() in ids]))
    shard_bytes = max(demand.new_sizes, default=0) if others else 0
    reserved_bytes = demand.head_bytes + shard_bytes - stranded_bytes
    machines = [_reserve(item, reserved_bytes) for item in machines]
    total_bytes = sum(size * max(0, count - len(holders)) for size, holders in held)
    placement = BoundedPlacement(machines, total_bytes)
    chosen: list[list[NodeId]] = [[] for _ in held]
    for at in sorted(range(len(held)), key=lambda at: -held[at][0]):
        size, holders = held[at]
        assigned = placement.assign(at.to_bytes(8), size, count, holders)
        if not assigned or len(assigned) < count:
            raise _make_no_room_error(total_bytes, count, machines)
        chosen[at] = [NodeId(bytes.fromhex(machine.id)) for machine in assigned]
    new_count = len(demand.new_sizes)
    reused = dict(zip(demand.reused, chosen[new_count:], strict=True))
    spare_counts = (
        (item.room_bytes - placement.added_bytes[item.id]) // max(1, shard_bytes)
        for item in machines
        if item.is_local
    )
    transit_count = 1 + min([MAX_SHARDS_IN_TRANSIT - 1, *spare_counts])
    return ShardPlacement(chosen[:new_count], reused, transit_count)


def _reserve(machine: StorageMachine, local_bytes: int) -> StorageMachine:
    if not machine.is_local:
        return machine
    return replace(machine, room_bytes=max(0, machine.room_bytes - local_bytes))


def _make_no_room_error(
    total_bytes: int, copies: int, machines: Sequence[StorageMachine]
) -> NoSpace:
    room_bytes = sum(machine.room_bytes for machine in machines)
    online = format_count(len(machines), "trusted machine")
    cause = f"there is room for {format_size(room_bytes)} on the {online} online"
    if total_bytes <= room_bytes and copies > 1:
        cause = f"too few machines have room for {copies} copies"
    return NoSpace(f"cannot spread {format_size(total_bytes)}: {cause}", _NO_ROOM_HINT)
