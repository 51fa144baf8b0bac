"""Bring a record to the replicas that have missed a write of it.

A write needs only a quorum, and a read completes it on the replicas that it asks. So a record that
is behind costs no correctness, and its repair can wait until every replica is online.

A record whose content has no copy cannot wait. Only one of its replicas reports the loss, and no
holder is left to tell that one what it has missed.
"""

from collections.abc import Collection, Iterable
from itertools import islice

from gossipcache.dht.records.acceptor import get_replicas, quorum_size
from gossipcache.dht.records.proposer import Proposer
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.messages.paxos import Register
from gossipcache.protocol.messages.records import MAX_TASKS_PER_MESSAGE

MAX_QUEUE_SIZE = 10_000

_Queue = dict[TaskId, None]


class RepairQueue:
    """The records whose replicas may disagree, in FIFO order. A failed repair goes to the back."""

    def __init__(self) -> None:
        self._ordinary: _Queue = {}
        self._urgent: _Queue = {}

    def add(self, keys: Iterable[TaskId]) -> None:
        """Queue as many of the records as there is room for."""
        _extend(self._ordinary, keys)

    def add_all(self, keys: Iterable[TaskId]) -> None:
        """Queue the records, however many they are."""
        self._ordinary |= dict.fromkeys(keys)

    def add_urgent(self, key: TaskId) -> None:
        """Queue a record that is to be repaired even while a scheduler is offline."""
        _extend(self._urgent, (key,))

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
        """Drop the records that lack a quorum. They are queued again when a member returns."""
        with_all: list[TaskId] = []
        with_quorum: list[TaskId] = []
        for key in _pop_batch(self._urgent):
            replicas = get_replicas(proposer.acceptor.ring.members, key)
            online_count = sum(node not in offline for node in replicas)
            if online_count == len(replicas):
                with_all.append(key)
            elif online_count >= quorum_size(replicas):
                with_quorum.append(key)
        repaired = await proposer.repair(with_all)
        # With one of three replicas offline, a read needs both others, and leaves them equal.
        found, _ = await proposer.read(with_quorum)
        repaired.update(key for key, result in found.items() if isinstance(result, Register))
        _extend(self._urgent, (key for key in (*with_all, *with_quorum) if key not in repaired))


def _extend(queue: _Queue, keys: Iterable[TaskId]) -> None:
    for key in keys:
        if len(queue) < MAX_QUEUE_SIZE:
            queue[key] = None


def _pop_batch(queue: _Queue) -> list[TaskId]:
    keys = list(islice(queue, MAX_TASKS_PER_MESSAGE))
    for key in keys:
        del queue[key]
    return keys
