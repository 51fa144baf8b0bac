"""The CASPaxos proposer (Rystsov, 2018): quorum reads and compare-and-swap writes.

All I/O goes through `PaxosTransport`, so the model checker in `tests/dht/records` runs the same
code as a real node. Operations are batched, and many records take as many round trips as one.
"""

import random
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from gossipcache.dht.records.acceptor import (
    Acceptor,
    get_replicas,
    pick_newest_register,
    quorum_size,
)
from gossipcache.errors import GossipcacheError, QuorumLost, TimedOut
from gossipcache.model.backoff import Backoff
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.model.warnings import OFFLINE_CAUSE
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
RETRY_BACKOFF = Backoff(first_s=0.05, longest_s=0.8, jitter=(0.0, 1.0))

ResponsesByNode = dict[NodeId, Message]
RegisterResults = dict[TaskId, Register | GossipcacheError]
_Votes = dict[NodeId, Register]
"""The register with which each replica has answered for one record."""


class QuorumRead(NamedTuple):
    """The outcome of reading records."""

    registers: RegisterResults
    voters: tuple[NodeId, ...]
    """The replicas whose answers were counted, or none if a record had to be written back."""


class PaxosTransport(Protocol):
    """The interface through which a proposer sends requests to schedulers, including itself."""

    async def multicast(
        self, messages: Mapping[NodeId, Message], is_sufficient: Callable[[ResponsesByNode], bool]
    ) -> ResponsesByNode:
        """Send each node its message, and return the responses received.

        Returns as soon as `is_sufficient` returns true, every node has responded, or the timeout
        expires.
        """

    async def sleep(self, seconds: float) -> None:
        """Sleep on the transport's clock, which may be simulated."""


class ChangeFunction(Protocol):
    """A CASPaxos change function, which computes a register's new state from its current one."""

    def apply(self, register: Register) -> Register | None:
        """Return the new version and value, or None to leave the register unchanged.

        Raise `GossipcacheError` to reject the write. This is called again on each retry.
        """


@dataclass
class PurgeRecord:
    """A change function that removes a record if it is still at `version`."""

    version: int

    def apply(self, register: Register) -> Register | None:
        """Return an empty register if the version matches."""
        return Register() if register.version == self.version else None


ChangeBatch = Mapping[TaskId, ChangeFunction | None]
"""The change function for each record. None commits the newest accepted value unchanged."""


@dataclass(eq=False)
class Proposer:
    """The proposer of one scheduler. Callers must serialize writes to the same record."""

    acceptor: Acceptor
    transport: PaxosTransport
    rng: random.Random

    def __post_init__(self) -> None:
        self._proposer_id = self.rng.randbytes(8)
        """Randomized on every start, so that ballots stay unique when the counter resets."""
        self._counter = 0

    async def read(self, keys: Iterable[TaskId]) -> QuorumRead:
        """Read records from a quorum, omitting those for which too few replicas responded.

        If the replicas disagree, the newest value is committed before it is returned.
        """
        ring = self.acceptor.ring
        responses = await self._read_replicas(keys)
        committed = {
            key: _find_committed(ring, key, votes.values()) for key, votes in responses.items()
        }
        found: RegisterResults = {
            key: register for key, register in committed.items() if register is not None
        }
        undecided = {key: None for key in committed if key not in found}
        if undecided:
            return QuorumRead(found | await self.write(undecided), voters=())
        voters = {node: None for votes in responses.values() for node in votes}
        return QuorumRead(found, tuple(voters))

    async def write(self, changes: ChangeBatch) -> RegisterResults:
        """Apply `changes` with retries, and return each record's new register or error.

        `TimedOut` means that the outcome is unknown: the write may still take effect.
        """
        pending, found = dict(changes), RegisterResults()
        for attempt in range(MAX_WRITE_ATTEMPTS):
            if not pending:
                return found
            done = await self.run_write_round(pending)
            found |= done
            for key in done:
                del pending[key]
            if not done:
                await self.transport.sleep(RETRY_BACKOFF.draw_delay_s(attempt, self.rng))
        return found | dict.fromkeys(pending, make_quorum_timeout_error())

    async def repair(self, keys: Iterable[TaskId]) -> set[TaskId]:
        """Write back the records whose replicas disagree, and return those on which all agree.

        Writing the others would change their ballots, so a restarted replica would copy them.
        """
        found = await self._read_replicas(keys, require_all=True)
        return await self._write_back(found, require_all=True)

    async def repair_recent(self, keys: Iterable[TaskId], *, require_all: bool) -> set[TaskId]:
        """Like `repair`, but count a record that is older than a purge as done, and leave it alone.

        Such a record may have been purged itself, and survive only on a disk that was restored.
        """
        found = await self._read_replicas(keys, require_all=require_all)
        purged_version = self.acceptor.state.max_purged_version  # The read has updated this.
        recent = {
            key: votes
            for key, votes in found.items()
            if pick_newest_register(votes.values()).version > purged_version
        }
        repaired = await self._write_back(recent, require_all=require_all)
        return repaired | (found.keys() - recent.keys())

    async def _write_back(
        self, found: Mapping[TaskId, _Votes], *, require_all: bool
    ) -> set[TaskId]:
        diverged = {
            key: None
            for key, votes in found.items()
            if len({register.accepted for register in votes.values()}) > 1
        }
        written = await self.run_write_round(diverged, require_all=require_all)
        return {key for key in found if key not in diverged or key in written}

    async def purge(self, keys: Iterable[TaskId], should_purge: Callable[[Register], bool]) -> None:
        """Remove the records for which `should_purge` returns true.

        Each record is first written to every replica, so that no older value can resurface. That
        round also samples the other clocks, which is why `should_purge` is called after it.
        """
        stored = await self.run_write_round(dict.fromkeys(keys), require_all=True)
        await self.run_write_round(
            {
                key: PurgeRecord(register.version)
                for key, register in stored.items()
                if isinstance(register, Register) and should_purge(register)
            }
        )

    async def run_write_round(
        self, changes: ChangeBatch, *, require_all: bool = False
    ) -> RegisterResults:
        """Run one prepare and accept round, omitting records that did not reach a quorum.

        With `require_all`, every replica must accept, even if the record is unchanged.
        """
        ring = self.acceptor.ring
        self._counter += 1
        ballot = Ballot(ring.epoch, ring.number, self._counter, self._proposer_id)
        promised = await self._run_phase(
            ring,
            changes,
            lambda keys: PaxosPrepareRequest(ring=ring, keys=tuple(keys), ballot=ballot),
        )
        results: RegisterResults = {}
        proposals: dict[TaskId, Proposal] = {}
        for key, votes in promised.items():
            committed = _find_committed(ring, key, votes.values())
            register = committed or pick_newest_register(votes.values())
            change, changed = changes[key], None
            try:
                changed = change.apply(register) if change is not None else None
                results[key] = chosen = changed or register
            except GossipcacheError as error:
                results[key], chosen = error, register
            if changed is not None or committed is None or require_all:
                # Commit even an unchanged value, or a later read could return an older one.
                proposals[key] = self._build_proposal(key, register, chosen)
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

    def _build_proposal(self, key: TaskId, old: Register, new: Register) -> Proposal:
        if new.value:
            return Proposal(key, new.version, new.value)
        forgotten = max(old.version, self.acceptor.state.max_purged_version)
        return Proposal(key, new.version, new.value, forgotten)

    async def _read_replicas(
        self, keys: Iterable[TaskId], *, require_all: bool = False
    ) -> dict[TaskId, _Votes]:
        ring = self.acceptor.ring
        return await self._run_phase(
            ring,
            keys,
            lambda keys: PaxosReadRequest(ring=ring, keys=tuple(keys)),
            require_all=require_all,
        )

    async def _run_phase(
        self,
        ring: VersionedRing,
        keys: Iterable[TaskId],
        build_request: Callable[[list[TaskId]], Message],
        *,
        require_all: bool = False,
    ) -> dict[TaskId, _Votes]:
        """Run one Paxos phase, sending a single request to each replica.

        Returns the registers that were received for each key that reached a quorum.
        """
        by_node: dict[NodeId, list[TaskId]] = {}
        needed: dict[TaskId, int] = {}
        for key in keys:
            replicas = get_replicas(ring.members, key)
            needed[key] = len(replicas) if require_all else quorum_size(replicas)
            for node in replicas:
                by_node.setdefault(node, []).append(key)

        def collect_quorums(responses: ResponsesByNode) -> dict[TaskId, _Votes]:
            found: dict[TaskId, _Votes] = {}
            for node, response in responses.items():
                for key, row in zip(by_node[node], _get_register_results(response), strict=False):
                    if row.is_ok:
                        found.setdefault(key, {})[node] = row.register
            return {key: rows for key, rows in found.items() if len(rows) >= needed[key]}

        if not needed:
            return {}
        responses = await self.transport.multicast(
            {node: build_request(keys) for node, keys in by_node.items()},
            lambda responses: len(collect_quorums(responses)) == len(needed),
        )
        for node, response in responses.items():
            if isinstance(response, PaxosResponse):
                self._observe_response(ring, node, response)
        return collect_quorums(responses)

    def _observe_response(self, ring: VersionedRing, node: NodeId, response: PaxosResponse) -> None:
        """Catch up with what a replica has answered to a request for `ring`."""
        if response.ring is not None:
            self.acceptor.observe_ring(node, response.ring)
        # We may have missed a purge, and would then take a deleted record for a lost one.
        if ring == self.acceptor.ring:
            self.acceptor.observe_purge(response.forgotten)
        for row in response.answers:
            self._counter = max(self._counter, row.register.promised.counter)


def _get_register_results(response: Message) -> tuple[RegisterResult, ...]:
    return response.answers if isinstance(response, PaxosResponse) else ()


def _find_committed(
    ring: VersionedRing, key: TaskId, registers: Collection[Register]
) -> Register | None:
    """Return the register that a majority has accepted, if `registers` contains one."""
    needed = quorum_size(get_replicas(ring.members, key))
    for register in registers:
        if sum(other.accepted == register.accepted for other in registers) >= needed:
            return register
    return None


def make_quorum_timeout_error() -> TimedOut:
    return TimedOut(
        f"timed out: {OFFLINE_CAUSE} or overloaded",
        "run 'gossipcache members' to check for offline machines",
    )


def make_quorum_lost_error() -> QuorumLost:
    return QuorumLost(f"cannot confirm the current version: {OFFLINE_CAUSE} (no quorum)")
