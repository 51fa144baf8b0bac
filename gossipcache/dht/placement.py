"""Choose the machines that keep copies. Nothing here does I/O, and nobody needs to agree on it.

Every order puts the zones with the fewest copies first.

- `rank_nodes` is rendezvous hashing (Thaler and Ravishankar, 1998). It spreads names evenly, and
  sends the versions of one name to the same node, where they can share pieces.
- `rank_partners` keeps the copies of a folder in few sets of machines, so that few simultaneous
  failures destroy any file of it (Cidon et al., "Copysets", 2013).
- `BoundedPlacement` gives each machine a share of a dataset that is proportional to its room
  (Mirrokni et al., "Consistent Hashing with Bounded Loads", 2018).
"""

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial

from gossipcache.model.ids import NodeId
from gossipcache.model.results import StorageMachine


def rank_nodes(
    key: bytes, zones: Mapping[NodeId, str], holder_zones: Iterable[str]
) -> Iterator[NodeId]:
    """Yield the nodes in `zones` in the order in which to ask them for a copy of `key`."""
    return _alternate_zones(sorted(zones, key=partial(_hash_node, key)), zones, holder_zones)


def rank_partners(
    folder_key: bytes, holder: NodeId, zones: Mapping[NodeId, str], holder_zones: Iterable[str]
) -> Iterator[NodeId]:
    """Like `rank_nodes`, but yield the successors of `holder` on a ring that the folder shuffles.

    If every node saves files in one folder, each is thus the first partner of one other node.
    """
    start = _hash_node(folder_key, holder)

    def measure_distance(node: NodeId) -> int:
        return (_hash_node(folder_key, node) - start) % 2**64

    return _alternate_zones(sorted(zones, key=measure_distance), zones, holder_zones)


def _hash_node(key: bytes, node: NodeId) -> int:
    return int.from_bytes(hashlib.blake2b(key + node, digest_size=8).digest())


def _alternate_zones(
    ranked: list[NodeId], zones: Mapping[NodeId, str], holder_zones: Iterable[str]
) -> Iterator[NodeId]:
    counts = Counter(holder_zones)
    while ranked:
        node = min(ranked, key=lambda node: counts[zones[node]])
        ranked.remove(node)
        counts[zones[node]] += 1
        yield node


class BoundedPlacement:
    """Assigns files to machines, which have to store `total_bytes` more between them.

    Add the largest files first, so that the small ones even out the shares.

    Attributes:
        added_bytes: What has been assigned to each machine, by its id.
    """

    def __init__(self, machines: Sequence[StorageMachine], total_bytes: int) -> None:
        self._machines = machines
        self._target_load = total_bytes / max(1, sum(item.room_bytes for item in machines))
        self.added_bytes = {machine.id: 0 for machine in machines}

    def assign(
        self, key: bytes, size: int, count: int, holders: Collection[str] = ()
    ) -> list[StorageMachine]:
        """Return `count` machines for a file, or fewer if no more have room.

        The `holders` of the name come first, and are taken to need no further space.
        """
        ranked = sorted(self._machines, key=lambda item: _hash_node(key, _get_node_id(item)))
        chosen = [item for item in ranked if item.id in holders][:count]
        others = (item for item in ranked if item not in chosen)
        candidates = [item for item in others if self._fits(item, size)]
        while candidates and len(chosen) < count:
            copies_by_zone = Counter(item.zone for item in chosen)
            fewest = min(copies_by_zone[item.zone] for item in candidates)
            eligible = [item for item in candidates if copies_by_zone[item.zone] == fewest]
            # All machines that stay within their share tie, so that the hash decides among them.
            machine = min(eligible, key=lambda item: max(self._load(item, size), self._target_load))
            candidates.remove(machine)
            chosen.append(machine)
            self.added_bytes[machine.id] += size
        return chosen

    def _fits(self, machine: StorageMachine, size: int) -> bool:
        return self.added_bytes[machine.id] + size <= machine.room_bytes

    def _load(self, machine: StorageMachine, size: int) -> float:
        """Return the fraction of its room that a machine would use with `size` bytes more."""
        return (self.added_bytes[machine.id] + size) / max(1, machine.room_bytes)


def _get_node_id(machine: StorageMachine) -> NodeId:
    return NodeId(bytes.fromhex(machine.id))
