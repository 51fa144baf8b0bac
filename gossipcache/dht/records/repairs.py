"""Bring a record to the replicas that have missed a write of it.

A read asks a quorum, and so is right even if one replica is behind. An ordinary repair therefore
waits until every scheduler is online.

The repair of a record whose content has no copy is *urgent*. One replica reports the loss from its
own records, and no holder is left to tell that replica what it has missed.
"""

from collections.abc import Collection, Iterable
from itertools import islice

from gossipcache.dht.records.acceptor import get_replicas, quorum_size
from gossipcache.dht.records.proposer import Proposer
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.messages.records import MAX_TASKS_PER_MESSAGE

MAX_ORDINARY_REPAIRS = 10_000


class RepairQueue:
    """The records whose replicas may disagree, in FIFO order. A failed repair goes to the back."""

    def __init__(self) -> None:
        self._ordinary: dict[TaskId, None] = {}
        self._urgent: dict[TaskId, None] = {}
        """This needs no limit, because it has only records that this replica stores."""

    def add(self, keys: Iterable[TaskId]) -> None:
        """Queue as many of the records as there is room for."""
        for key in keys:
            if len(self._ordinary) < MAX_ORDINARY_REPAIRS:
                self._ordinary[key] = None

    def add_all(self, keys: Iterable[TaskId]) -> None:
        """Queue the records, however many they are."""
        self._ordinary |= dict.fromkeys(keys)

    def add_urgent(self, key: TaskId) -> None:
        """Queue a record that is to be repaired even while one of its replicas is offline.

        If it lacks a quorum at its turn, it is dropped. `ShortageTable.on_ring_changed` has it
        added again when a scheduler returns.
        """
        self._urgent[key] = None

    async def repair_next_batch(self, proposer: Proposer, offline: Collection[NodeId]) -> None:
        """Repair some of the records, as far as that is possible without the `offline` members."""
        if self._urgent:
            await self._repair_urgent(proposer, offline)
        if offline:
            return
        keys = _pop_batch(self._ordinary)
        repaired = await proposer.repair(keys)
        self.add(key for key in keys if key not in repaired)

    async def _repair_urgent(self, proposer: Proposer, offline: Collection[NodeId]) -> None:
        with_all: list[TaskId] = []
        with_quorum: list[TaskId] = []
        for key in _pop_batch(self._urgent):
            replicas = get_replicas(proposer.acceptor.ring.members, key)
            online_count = sum(node not in offline for node in replicas)
            if online_count == len(replicas):
                with_all.append(key)
            elif online_count >= quorum_size(replicas):
                with_quorum.append(key)
        done = await proposer.repair_recent(with_all, require_all=True)
        # With one of three replicas offline, a quorum consists of both others.
        done |= await proposer.repair_recent(with_quorum, require_all=False)
        self._urgent |= {key: None for key in (*with_all, *with_quorum) if key not in done}


def _pop_batch(queue: dict[TaskId, None]) -> list[TaskId]:
    keys = list(islice(queue, MAX_TASKS_PER_MESSAGE))
    for key in keys:
        del queue[key]
    return keys
