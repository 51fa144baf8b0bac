"""Reads and writes records at their replicas, for one scheduler.

These are plain `async` functions over a `Network`, so the model in `tests/dht/records` runs the
same code as a node. A batch of records takes as many messages as a single one.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol

from gossipcache.dht.records.acceptor import Acceptor, get_replicas, pick_newest, quorum_size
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

MAX_WRITE_ATTEMPTS = 8
BASE_BACKOFF_S = 0.05
"""After a refusal, a proposer waits up to this long, and longer each time."""

Responses = dict[NodeId, Message]
RegisterResults = dict[TaskId, Register | GossipcacheError]


class PaxosTransport(Protocol):
    """How a scheduler reaches the others, and itself."""

    async def multicast(
        self, messages: Mapping[NodeId, Message], is_sufficient: Callable[[Responses], bool]
    ) -> Responses:
        """Sends a message to each node. Returns the answers when they are `enough`, or all have
        come, or the time is over."""

    async def sleep(self, seconds: float) -> None:
        """Waits."""


class ChangeFunction(Protocol):
    """A write to one record."""

    def apply(self, register: Register) -> Register | None:
        """The new version and value, None to leave the record as it is. Raises `GossipcacheError`
        to refuse. Can be called again after a failure."""


@dataclass
class PurgeRecord:
    """Removes a record, if it still has this version."""

    version: int

    def apply(self, register: Register) -> Register | None:
        """No value."""
        return Register() if register.version == self.version else None


ChangeBatch = Mapping[TaskId, ChangeFunction | None]
"""What to do with each record. None: complete the newest write, and leave the record as it is."""


class Proposer:
    """The reads and writes of one scheduler. Write a record by one call at a time."""

    def __init__(self, acceptor: Acceptor, transport: PaxosTransport, rng: random.Random) -> None:
        self.acceptor = acceptor
        self.transport = transport
        self.rng = rng
        self._proposer_id = rng.randbytes(8)
        """A new one for each start, since the counter begins anew."""
        self._counter = 0

    async def read(self, keys: Iterable[TaskId]) -> RegisterResults:
        """The records on which the replicas agree. For others, completes the newest write. Those
        without an answer are missing in the result."""
        ring = self.acceptor.ring
        responses = await self._run_phase(
            ring, keys, lambda keys: PaxosReadRequest(ring=ring, keys=tuple(keys))
        )
        committed = {
            key: _find_committed(ring, key, registers) for key, registers in responses.items()
        }
        found: RegisterResults = {
            key: register for key, register in committed.items() if register is not None
        }
        return found | await self.write({key: None for key in committed if key not in found})

    async def write(self, changes: ChangeBatch) -> RegisterResults:
        """The records after the changes, or the error of each.

        `TimedOut` means that the result is not known: the write can still take effect.
        """
        pending, found = dict(changes), RegisterResults()
        for attempt in range(MAX_WRITE_ATTEMPTS):
            if not pending:
                return found
            done = await self.write_once(pending)
            found |= done
            for key in done:
                del pending[key]
            if not done:
                await self.transport.sleep(
                    BASE_BACKOFF_S * 2 ** min(attempt, 4) * self.rng.random()
                )
        return found | dict.fromkeys(pending, quorum_timeout_error())

    async def repair(self, keys: Iterable[TaskId]) -> RegisterResults:
        """Has all replicas store these records as they are. Returns those that all have stored."""
        return await self.write_once(dict.fromkeys(keys), require_all=True)

    async def purge(self, keys: Iterable[TaskId], should_purge: Callable[[Register], bool]) -> None:
        """Removes records if they are old. First all replicas store them, so that no earlier value
        is left. `is_http10` is called after that, when the others have told their clocks."""
        stored = await self.repair(keys)
        await self.write_once(
            {
                key: PurgeRecord(register.version)
                for key, register in stored.items()
                if isinstance(register, Register) and should_purge(register)
            }
        )

    async def write_once(
        self, changes: ChangeBatch, *, require_all: bool = False
    ) -> RegisterResults:
        """Tries each change once. Those that met a refusal or silence are missing in the result.
        `everywhere`: all replicas must store the records, also unchanged ones."""
        ring = self.acceptor.ring
        self._counter += 1
        ballot = Ballot(ring.number, self._counter, self._proposer_id, ring.lineage)
        promised = await self._run_phase(
            ring,
            changes,
            lambda keys: PaxosPrepareRequest(ring=ring, keys=tuple(keys), ballot=ballot),
        )
        results: RegisterResults = {}
        proposals: dict[TaskId, Proposal] = {}
        for key, registers in promised.items():
            committed = _find_committed(ring, key, registers)
            register = committed or pick_newest(registers)
            change, changed = changes[key], None
            try:
                changed = change.apply(register) if change is not None else None
                results[key] = chosen = changed or register
            except GossipcacheError as error:
                results[key], chosen = error, register
            if changed is not None or committed is None or require_all:
                # Others may have seen the newest value. So it must be complete before an answer.
                proposals[key] = Proposal(key, chosen.version, chosen.value)
        stored = await self._run_phase(
            ring,
            proposals,
            lambda keys: PaxosAcceptRequest(
                ring=ring, ballot=ballot, proposals=tuple(proposals[key] for key in keys)
            ),
            require_all=require_all,
        )
        return {
            key: result for key, result in results.items() if key in stored or key not in proposals
        }

    async def _run_phase(
        self,
        ring: VersionedRing,
        keys: Iterable[TaskId],
        build_request: Callable[[list[TaskId]], Message],
        *,
        require_all: bool = False,
    ) -> dict[TaskId, list[Register]]:
        """Sends each replica the message about its records. Returns the registers of those records
        for which a majority has answered, or all."""
        by_node: dict[NodeId, list[TaskId]] = {}
        needed: dict[TaskId, int] = {}
        for key in keys:
            replicas = get_replicas(ring.members, key)
            needed[key] = len(replicas) if require_all else quorum_size(replicas)
            for node in replicas:
                by_node.setdefault(node, []).append(key)

        def collect_quorums(responses: Responses) -> dict[TaskId, list[Register]]:
            found: dict[TaskId, list[Register]] = {}
            for node, response in responses.items():
                for key, row in zip(by_node[node], _get_rows(response), strict=False):
                    if row.is_ok:
                        found.setdefault(key, []).append(row.register)
            return {key: rows for key, rows in found.items() if len(rows) >= needed[key]}

        if not needed:
            return {}
        responses = await self.transport.multicast(
            {node: build_request(keys) for node, keys in by_node.items()},
            lambda responses: len(collect_quorums(responses)) == len(needed),
        )
        for node, response in responses.items():
            if isinstance(response, PaxosResponse) and response.ring is not None:
                self.acceptor.observe_ring(node, response.ring)
            for row in _get_rows(response):
                self._counter = max(self._counter, row.register.promised.counter)
        return collect_quorums(responses)


def _get_rows(response: Message) -> tuple[RegisterResult, ...]:
    return response.answers if isinstance(response, PaxosResponse) else ()


def _find_committed(
    ring: VersionedRing, key: TaskId, registers: Collection[Register]
) -> Register | None:
    """The register that a majority of the replicas store, if the answers show it."""
    needed = quorum_size(get_replicas(ring.members, key))
    for register in registers:
        if sum(other.accepted == register.accepted for other in registers) >= needed:
            return register
    return None


def quorum_timeout_error() -> TimedOut:
    """The error if a record can be neither read nor written."""
    return TimedOut(
        "too few schedulers answered for the record",
        "see `gossipcache members` for schedulers that are gone, and try again",
    )
