"""Reads and writes records at their replicas, for one scheduler.

These are plain `async` functions over a `Network`, so the model in `tests/dht/records` runs the
same code as a node. A batch of records takes as many messages as a single one.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

from gossipcache.dht.records.acceptor import Replica, newest, quorum, replicas_of
from gossipcache.errors import GossipcacheError, TimedOut
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.paxos import (
    Ballot,
    PaxosAcceptRequest,
    PaxosPrepareRequest,
    PaxosReadRequest,
    PaxosResponse,
    Proposal,
    Register,
    RegisterResult,
    VersionedRing,
)

ATTEMPTS = 8
PAUSE_S = 0.05
"""After a refusal, a proposer waits up to this long, and longer each time."""

Answers = dict[NodeId, Message]
Results = dict[TaskId, Register | GossipcacheError]


class Network(Protocol):
    """How a scheduler reaches the others, and itself."""

    async def ask(
        self, messages: Mapping[NodeId, Message], enough: Callable[[Answers], bool]
    ) -> Answers:
        """Sends a message to each node. Returns the answers when they are `enough`, or all have
        come, or the time is over."""

    async def pause(self, seconds: float) -> None:
        """Waits."""


class Change(Protocol):
    """A write to one record."""

    def apply(self, register: Register) -> Register | None:
        """The new version and value, None to leave the record as it is. Raises `GossipcacheError`
        to refuse. Can be called again after a failure."""


@dataclass
class Forget:
    """Removes a record, if it still has this version."""

    version: int

    def apply(self, register: Register) -> Register | None:
        """No value."""
        return Register() if register.version == self.version else None


Changes = Mapping[TaskId, Change | None]
"""What to do with each record. None: complete the newest write, and leave the record as it is."""


class Proposer:
    """The reads and writes of one scheduler. Write a record by one call at a time."""

    def __init__(self, replica: Replica, network: Network, rng: random.Random) -> None:
        self.replica = replica
        self.network = network
        self.rng = rng
        self._name = rng.randbytes(8)
        """A new one for each start, since the counter begins anew."""
        self._counter = 0

    async def read(self, keys: Iterable[TaskId]) -> Results:
        """The records on which the replicas agree. For others, completes the newest write. Those
        without an answer are missing in the result."""
        ring = self.replica.ring
        answers = await self._ask(
            ring, keys, lambda keys: PaxosReadRequest(ring=ring, keys=tuple(keys))
        )
        agreed = {key: _agreed(ring, key, registers) for key, registers in answers.items()}
        found: Results = {key: one for key, one in agreed.items() if one is not None}
        return found | await self.write({key: None for key in agreed if key not in found})

    async def write(self, changes: Changes) -> Results:
        """The records after the changes, or the error of each.

        `TimedOut` means that the result is not known: the write can still take effect.
        """
        pending, found = dict(changes), Results()
        for attempt in range(ATTEMPTS):
            if not pending:
                return found
            done = await self.write_once(pending)
            found |= done
            for key in done:
                del pending[key]
            if not done:
                await self.network.pause(PAUSE_S * 2 ** min(attempt, 4) * self.rng.random())
        return found | dict.fromkeys(pending, no_answer())

    async def complete(self, keys: Iterable[TaskId]) -> Results:
        """Has all replicas store these records as they are. Returns those that all have stored."""
        return await self.write_once(dict.fromkeys(keys), everywhere=True)

    async def forget(self, keys: Iterable[TaskId], is_old: Callable[[Register], bool]) -> None:
        """Removes records if they are old. First all replicas store them, so that no earlier value
        is left. `is_http10` is called after that, when the others have told their clocks."""
        stored = await self.complete(keys)
        await self.write_once(
            {
                key: Forget(one.version)
                for key, one in stored.items()
                if isinstance(one, Register) and is_old(one)
            }
        )

    async def write_once(self, changes: Changes, *, everywhere: bool = False) -> Results:
        """Tries each change once. Those that met a refusal or silence are missing in the result.
        `everywhere`: all replicas must store the records, also unchanged ones."""
        ring = self.replica.ring
        self._counter += 1
        ballot = Ballot(ring.number, self._counter, self._name, ring.lineage)
        promised = await self._ask(
            ring,
            changes,
            lambda keys: PaxosPrepareRequest(ring=ring, keys=tuple(keys), ballot=ballot),
        )
        results: Results = {}
        proposals: dict[TaskId, Proposal] = {}
        for key, registers in promised.items():
            agreed = _agreed(ring, key, registers)
            register = agreed or newest(registers)
            change, changed = changes[key], None
            try:
                changed = change.apply(register) if change is not None else None
                results[key] = chosen = changed or register
            except GossipcacheError as error:
                results[key], chosen = error, register
            if changed is not None or agreed is None or everywhere:
                # Others may have seen the newest value. So it must be complete before an answer.
                proposals[key] = Proposal(key, chosen.version, chosen.value)
        stored = await self._ask(
            ring,
            proposals,
            lambda keys: PaxosAcceptRequest(
                ring=ring, ballot=ballot, proposals=tuple(proposals[key] for key in keys)
            ),
            everywhere=everywhere,
        )
        return {
            key: found for key, found in results.items() if key in stored or key not in proposals
        }

    async def _ask(
        self,
        ring: VersionedRing,
        keys: Iterable[TaskId],
        message: Callable[[list[TaskId]], Message],
        *,
        everywhere: bool = False,
    ) -> dict[TaskId, list[Register]]:
        """Sends each replica the message about its records. Returns the registers of those records
        for which a majority has answered, or all."""
        by_node: dict[NodeId, list[TaskId]] = {}
        needed: dict[TaskId, int] = {}
        for key in keys:
            replicas = replicas_of(ring.members, key)
            needed[key] = len(replicas) if everywhere else quorum(replicas)
            for node in replicas:
                by_node.setdefault(node, []).append(key)

        def told(answers: Answers) -> dict[TaskId, list[Register]]:
            found: dict[TaskId, list[Register]] = {}
            for node, answer in answers.items():
                for key, one in zip(by_node[node], _rows(answer), strict=False):
                    if one.is_ok:
                        found.setdefault(key, []).append(one.register)
            return {key: rows for key, rows in found.items() if len(rows) >= needed[key]}

        if not needed:
            return {}
        answers = await self.network.ask(
            {node: message(keys) for node, keys in by_node.items()},
            lambda answers: len(told(answers)) == len(needed),
        )
        for node, answer in answers.items():
            if isinstance(answer, PaxosResponse) and answer.ring is not None:
                self.replica.meet(node, answer.ring)
            for one in _rows(answer):
                self._counter = max(self._counter, one.register.promised.counter)
        return told(answers)


def _rows(answer: Message) -> tuple[RegisterResult, ...]:
    return answer.answers if isinstance(answer, PaxosResponse) else ()


def _agreed(ring: VersionedRing, key: TaskId, registers: Collection[Register]) -> Register | None:
    """The register that a majority of the replicas store, if the answers show it."""
    needed = quorum(replicas_of(ring.members, key))
    for one in registers:
        if sum(other.accepted == one.accepted for other in registers) >= needed:
            return one
    return None


def no_answer() -> TimedOut:
    """The error if a record can be neither read nor written."""
    return TimedOut(
        "too few schedulers answered for the record",
        "see `gossipcache members` for schedulers that are gone, and try again",
    )
