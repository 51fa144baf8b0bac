"""Choose the machines that keep copies. Nothing here does I/O, and nobody needs to agree on it.

Every order puts the zones with the fewest copies first.

- `rank_nodes` is rendezvous hashing (Thaler and Ravishankar, 1998). It spreads names evenly, and
  sends the versions of one name to the same node, where they can share pieces.
- `rank_partners` keeps the copies of a folder in few sets of machines, so that few simultaneous
  failures destroy any file of it (Cidon et al., "Copysets", 2013).
- `BoundedPlacement` gives each machine a share of a dataset that is proportional to its room
  (Mirrokni et al., "Consistent Hashing with Bounded Loads", 2018).
- `RotatingPlacement` does the same for files that arrive one by one, from any number of writers
  (Waldspurger and Weihl, "Stride Scheduling", 1995).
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


class RotatingPlacement:
    """One writer's assignment of files to machines, which take turns in proportion to their room.

    Among machines that are about equally due, a writer starts with its own and goes on in the order
    of their ids. So writers that work at the same time do not all choose the emptiest machine.
    """

    def __init__(self) -> None:
        self.machines: list[StorageMachine] = []
        self._added_bytes = Counter[str]()
        """What has been assigned to each machine since `update`."""
        self._passes: dict[str, float] = {}
        """The sum of the fractions of its room that each machine was given. The lowest is due."""

    def update(self, machines: Sequence[StorageMachine]) -> None:
        """Take new figures for the room. The machines keep their turns."""
        own_id = next((item.id for item in machines if item.is_local), "")
        self.machines = sorted(machines, key=lambda item: (item.id < own_id, item.id))
        self._added_bytes.clear()
        first = min(self._passes.values(), default=0.0)
        self._passes = {item.id: self._passes.get(item.id, first) for item in machines}

    @property
    def filled_fraction(self) -> float:
        """How much of all room has been assigned since `update`."""
        return self._added_bytes.total() / max(1, sum(item.room_bytes for item in self.machines))

    def get_room_bytes(self, machine: StorageMachine) -> int:
        return max(0, machine.room_bytes - self._added_bytes[machine.id])

    def has_room_elsewhere(self, size: int) -> bool:
        return any(size <= self.get_room_bytes(item) for item in self.machines if not item.is_local)

    def assign(
        self, size: int, count: int, transit_bytes: int, held_bytes: Mapping[str, int] = {}
    ) -> list[StorageMachine]:
        """Return `count` machines for a file, or fewer if no more have room.

        Args:
            transit_bytes: The room to leave on the local machine, unless no other can take the
                file. It is then chosen whatever its room, because its store has the last word.
            held_bytes: The space that the file replaces, by machine. Those machines come first.
        """

        def get_needed_bytes(machine: StorageMachine) -> int:
            return max(0, size - held_bytes.get(machine.id, 0))

        def fits(machine: StorageMachine) -> bool:
            spared_bytes = transit_bytes if machine.is_local and machine.id not in held_bytes else 0
            return get_needed_bytes(machine) + spared_bytes <= self.get_room_bytes(machine)

        chosen: list[StorageMachine] = []
        candidates = list(filter(fits, self.machines))
        while candidates and len(chosen) < count:
            copies_by_zone = Counter(item.zone for item in chosen)
            ranks = [(item.id not in held_bytes, copies_by_zone[item.zone]) for item in candidates]
            best = min(ranks)
            eligible = [item for item, rank in zip(candidates, ranks, strict=True) if rank == best]
            chosen.append(self._choose_due(eligible, size))
            candidates.remove(chosen[-1])
        if len(chosen) < count:
            chosen += [item for item in self.machines if item.is_local and item not in chosen]
        # A machine that was passed over for lack of room must not take every file once it has some.
        floor = min((self._passes[item.id] for item in (*chosen, *candidates)), default=0.0)
        self._passes = {key: max(value, floor) for key, value in self._passes.items()}
        for machine in chosen:
            self._passes[machine.id] += self._get_stride(machine, get_needed_bytes(machine))
            self._added_bytes[machine.id] += get_needed_bytes(machine)
        return chosen

    def _choose_due(self, machines: Sequence[StorageMachine], size: int) -> StorageMachine:
        """Return the first machine that is within half a turn of the one that is most due."""
        passes, stride = self._passes, partial(self._get_stride, size=size)
        limit = min(passes[item.id] + 1.5 * stride(item) for item in machines)
        return next(item for item in machines if passes[item.id] + stride(item) <= limit)

    def _get_stride(self, machine: StorageMachine, size: int) -> float:
        return max(1, size) / max(1, size, self.get_room_bytes(machine))


def _get_node_id(machine: StorageMachine) -> NodeId:
    return NodeId(bytes.fromhex(machine.id))
