"""Core: what one scheduler stores of the records, and of the ring.

`receive` answers one message. Make `take_changes` durable before the answer leaves: all promises
depend on this. A scheduler whose disk was lost joins under a new key.

A replica answers for a record only if it is *ready*: it was ready on the ring before and kept the
record there, or it has copied the record. So two of three ready replicas know each write.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from gossipcache.dht.ring import Ring
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.codec import (
    MAX_RESPONSE_ROWS_BYTES,
    CompactRecord,
    Message,
    decode,
    decode_unsigned,
    encode,
    encode_plain,
    take_page,
)
from gossipcache.protocol.manifest import Count
from gossipcache.protocol.messages.paxos import (
    NO_BALLOT,
    NO_RING,
    Ballot,
    PaxosAcceptRequest,
    PaxosPrepareRequest,
    PaxosReadRequest,
    PaxosResponse,
    Proposal,
    Register,
    RegisterResult,
    RingExchangeRequest,
    RingExchangeResponse,
    RingMembers,
    StateTransferRequest,
    StateTransferResponse,
    TransferredRegister,
    VersionedRing,
)
from gossipcache.protocol.messages.records import MAX_HISTORY_ENTRIES, RecordValue

MAX_SCANNED = 5000
"""A question for copies looks at so many records, so that other work goes on."""
ROW_BYTES = 128
"""Most bytes of one record in an answer, beside its value."""
RING = TaskId(b"")
"""The key of the next ring. All members of the present ring are its replicas."""
_STATE = b"state"
_MAX_STATE_BYTES = 2**20


@lru_cache(maxsize=32)
def ring_of(members: tuple[bytes, ...]) -> Ring:
    """The places of these schedulers on the hash ring."""
    return Ring(NodeId(member) for member in members)


def replicas_of(members: tuple[bytes, ...], key: bytes) -> tuple[NodeId, ...]:
    """The schedulers that keep the record `key`, the owner first."""
    ring = ring_of(members)
    return ring.members if key == RING else ring.replicas(TaskId(key))


def quorum(group: Collection[object]) -> int:
    """A majority of the group."""
    return len(group) // 2 + 1


def newest(registers: Iterable[Register]) -> Register:
    """The register with the newest value."""
    return ranked(registers)[0]


def ranked(registers: Iterable[Register]) -> list[Register]:
    """The last register of each lineage of rings, the newest first.

    Within a lineage, the highest ballot decides. After a partition there can be two lineages. Then
    the later version wins.
    """
    last: dict[bytes, Register] = {}
    for one in registers:
        known = last.get(one.accepted.lineage)
        if known is None or one.accepted > known.accepted:
            last[one.accepted.lineage] = one
    order = sorted(last.values(), key=lambda one: (one.version, one.accepted), reverse=True)
    return order or [Register()]


def value_of(register: Register) -> RecordValue | None:
    """The record in a register, None if there is none."""
    if not register.value:
        return None
    return decode_unsigned(register.value, RecordValue)


def encoded(value: RecordValue) -> bytes:
    """The bytes of a record in its register."""
    return encode_plain(msgspec.to_builtins(value, builtin_types=(bytes,)))


class State(CompactRecord, frozen=True):
    """What a scheduler stores beside the records."""

    ring: VersionedRing = NO_RING
    born: Count = 0
    """The number of the first ring on this disk. The scheduler knows nothing of earlier ones, even
    if they name it: then its disk was lost."""
    is_ready: bool = True
    """Whether all records of this ring are here."""
    since: tuple[RingMembers, ...] | None = ()
    """If not: the rings from the last one on which all records were here to the one before
    `ring`. Records that this scheduler kept on all of these are here. None: no record is."""
    next_ring: Register = Register()
    """The register of the next ring."""
    floor: Ballot = NO_BALLOT
    """The highest ballot of a forgotten tombstone. It stands for the promises of all records that
    are not here."""
    forgotten: Count = 0
    """The highest version of a forgotten tombstone."""


class Stored(NamedTuple):
    """A change that must be durable before the next answer leaves."""

    key: bytes
    value: bytes | None
    """None: the record is removed."""
    before: State | Register | None


class Replica:
    """The records and the ring at one scheduler."""

    def __init__(self, me: NodeId) -> None:
        self.me = me
        self.state = State()
        self.registers: dict[TaskId, Register] = {}
        self.unnamed: dict[TaskId, None] = {}
        """Records that were stored since `Names` has read them."""
        self.lost: set[NodeId] = set()
        """Members of the ring that have lost their disks."""
        self.newest_on_disk = 0
        """The highest version that the disk had at the start."""
        self._changes: list[Stored] = []
        self._sorted: list[TaskId] = []
        """The records by id, as they were when another scheduler last began to copy."""
        self._is_sorted = False
        """Whether no record has been added since."""

    @property
    def ring(self) -> VersionedRing:
        """The ring of this scheduler."""
        return self.state.ring

    # The disk

    def load(self, key: bytes, value: bytes) -> None:
        """Takes what the journal has, at the start."""
        if key == _STATE:
            self.state = decode(value, State, _MAX_STATE_BYTES)
        else:
            register = decode(value, Register)
            self.newest_on_disk = max(self.newest_on_disk, register.version)
            self._put(TaskId(key), register)

    def take_changes(self) -> list[Stored]:
        """What must be durable before the last answer leaves."""
        changes, self._changes = self._changes, []
        return changes

    def undo(self, changes: Sequence[Stored]) -> None:
        """Takes the last changes back, since the disk has refused them."""
        for key, _, before in reversed(changes):
            if isinstance(before, State):
                self.state = before
            elif before is None:
                self._remove(TaskId(key))
            else:
                self._put(TaskId(key), before)

    def _set(self, **fields: Any) -> None:
        before, self.state = self.state, replace(self.state, **fields)
        self._changes.append(Stored(_STATE, encode(self.state), before))

    def _store(self, key: TaskId, register: Register) -> None:
        if key == RING:
            self._set(next_ring=register)
            return
        self._changes.append(Stored(key, encode(register), self.registers.get(key)))
        self._put(key, register)

    def _drop(self, key: TaskId) -> None:
        if (before := self._remove(key)) is not None:
            self._changes.append(Stored(key, None, before))

    def _put(self, key: TaskId, register: Register) -> None:
        if register.value:
            self.unnamed[key] = None
        if key not in self.registers:
            self._is_sorted = False
        self.registers[key] = register

    def _remove(self, key: TaskId) -> Register | None:
        self.unnamed.pop(key, None)
        return self.registers.pop(key, None)

    # Messages

    def receive(self, message: Message, sender: NodeId) -> Message:
        """The answer to a message of a scheduler, also of this one."""
        match message:
            case RingExchangeRequest():
                self.meet(sender, message.ring)
                return RingExchangeResponse(ring=self.ring, is_ready=self.state.is_ready)
            case StateTransferRequest():
                return self._copy(message, sender)
        assert isinstance(message, PaxosReadRequest | PaxosPrepareRequest | PaxosAcceptRequest)
        if not self._is_on(message.ring):
            return PaxosResponse(ring=self.ring)
        answers: Iterable[RegisterResult]
        match message:
            case PaxosReadRequest(keys=keys):
                answers = map(self._read, keys)
            case PaxosPrepareRequest(keys=keys, ballot=ballot):
                answers = (self._prepare(key, ballot) for key in keys)
            case PaxosAcceptRequest(proposals=proposals, ballot=ballot):
                answers = (self._accept(one, ballot) for one in proposals)
        return PaxosResponse(answers=take_page(answers, _size_bytes))

    def _is_on(self, ring: VersionedRing) -> bool:
        self.adopt(ring)
        return ring.ring_id == self.ring.ring_id

    def find(self, key: bytes) -> Register:
        """What is stored of a record, or of the next ring."""
        if key == RING:
            return self.state.next_ring
        return self.registers.get(TaskId(key)) or Register(promised=self.state.floor)

    def _read(self, key: bytes) -> RegisterResult:
        return RegisterResult(self.is_ready(key), self.find(key))

    def _prepare(self, key: bytes, ballot: Ballot) -> RegisterResult:
        known = self.find(key)
        if not self.is_ready(key) or ballot <= known.promised:
            return RegisterResult(False, Register(promised=known.promised))
        promised = Register(ballot, known.accepted, known.version, known.value)
        self._store(TaskId(key), promised)
        return RegisterResult(True, promised)

    def _accept(self, proposal: Proposal, ballot: Ballot) -> RegisterResult:
        key = TaskId(proposal.key)
        known = self.find(key)
        if not self.is_ready(key) or ballot < known.promised:
            return RegisterResult(False, Register(promised=known.promised))
        if proposal.value:
            self._store(key, Register(ballot, ballot, proposal.version, proposal.value))
        else:
            forgotten = max(self.state.forgotten, known.version)
            self._set(floor=max(self.state.floor, ballot), forgotten=forgotten)
            self._drop(key)
        return RegisterResult(True, Register(ballot, ballot))

    # Which records are here

    def is_ready(self, key: bytes) -> bool:
        """Whether this scheduler is a replica of the record, and knows all that it must know."""
        if key == RING:
            return True
        members = self.ring.members
        if self.state.is_ready:
            return self.me in replicas_of(members, key)
        return stays(self.me, key, self.state.since, members)

    def adopt(self, ring: VersionedRing) -> bool:
        """Takes a newer ring. From now on this scheduler refuses the old one. Returns whether it
        did.

        A ring of another lineage counts only if its new replicas copy from the present ring.
        Otherwise records could be lost. `Agreement` makes such a ring.

        After the loss of its disk, a scheduler takes no ring that names it. The other schedulers
        remove it from the ring first. Then the scheduler copies all records again.
        """
        mine = self.ring
        if ring.ring_id == mine.ring_id or not ring.number:
            return False
        if not mine.number and self.me in ring.members:
            return False
        is_next = ring.lineage == mine.lineage and ring.number > mine.number
        if not (is_next or not mine.number or mine.as_previous in ring.earlier):
            return False
        is_direct = ring.number == mine.number + 1 and {mine.as_previous, *mine.earlier}.issuperset(
            ring.earlier
        )
        since = () if self.state.is_ready else self.state.since
        since = (*since, mine.members) if is_direct and since is not None else None
        gains_nothing = (
            since == (mine.members,)
            and self.me in mine.members
            and set(mine.members) <= set(ring.members)
        )
        self._set(
            ring=ring,
            born=self.state.born or ring.number,
            is_ready=gains_nothing or self.me not in ring.members,
            since=since,
            next_ring=Register(),
        )
        self.lost.clear()
        if len(ring.earlier) < 2:
            self._tidy()
        return True

    def meet(self, other: NodeId, ring: VersionedRing) -> None:
        """Another scheduler shows its ring. If it is a member here and can never take this ring,
        its disk was lost, or is an old one."""
        self.adopt(ring)
        mine = self.ring
        can_take = ring.lineage == mine.lineage or ring.as_previous in mine.earlier
        if other in mine.members and not (ring.number and can_take):
            self.lost.add(other)

    def begin(self, lineage: bytes) -> None:
        """Makes the first ring of a cluster, with only this scheduler."""
        self._set(ring=VersionedRing(1, lineage, (self.me,)), born=1)

    def _tidy(self) -> None:
        """Removes records that no new replica can ask for."""
        groups = [self.ring.members, *(one.members for one in self.ring.earlier)]
        for key in list(self.registers):
            if not any(self.me in replicas_of(members, key) for members in groups):
                self._drop(key)

    def _copy(self, message: StateTransferRequest, asker: NodeId) -> StateTransferResponse:
        if not self._is_on(message.ring):
            return StateTransferResponse(ring=self.ring)
        members, earlier = self.ring.members, self.ring.earlier
        if not message.after and not self._is_sorted:
            # Records that others make from now on are known to two ready replicas.
            self._sorted, self._is_sorted = sorted(self.registers), True
        keys = self._sorted
        rows: list[TransferredRegister] = []
        size_bytes, start = 0, bisect_right(keys, message.after)
        scanned = keys[start : start + MAX_SCANNED]
        for at, key in enumerate(scanned):
            if (
                asker in replicas_of(members, key)
                and not stays(asker, key, message.since, members)
                and any(self.me in replicas_of(one.members, key) for one in earlier)
                and (found := self.registers.get(key)) is not None
                and found.version >= message.newer_than
            ):
                size_bytes += len(found.value) + ROW_BYTES
                if rows and size_bytes > MAX_RESPONSE_ROWS_BYTES:
                    return self._copied(rows, scanned[at - 1])
                rows.append(TransferredRegister(key, found.accepted, found.version, found.value))
        return self._copied(rows, scanned[-1] if start + len(scanned) < len(keys) else b"")

    def _copied(self, rows: list[TransferredRegister], until: bytes) -> StateTransferResponse:
        floor, forgotten = self.state.floor, self.state.forgotten
        return StateTransferResponse(
            rows=tuple(rows),
            until=until,
            floor=floor,
            forgotten=forgotten,
            born=self.state.born,
        )

    def take_copies(self, copies: Iterable[StateTransferResponse]) -> None:
        """All records that this scheduler lacked, as enough others store them. They replace what it
        had before."""
        found: dict[TaskId, list[Register]] = {}
        floor, forgotten = self.state.floor, self.state.forgotten
        for page in copies:
            floor, forgotten = max(floor, page.floor), max(forgotten, page.forgotten)
            for row in page.rows:
                one = Register(row.accepted, row.accepted, row.version, row.value)
                found.setdefault(TaskId(row.key), []).append(one)
        for key in [key for key in self.registers if not self.is_ready(key)]:
            if self.me in replicas_of(self.ring.members, key) and key not in found:
                self._drop(key)
        for key, registers in found.items():
            if not self.is_ready(key):
                best = _merged(registers)
                promised = max(self.find(key).promised, best.accepted)
                self._store(key, replace(best, promised=promised))
        self._set(is_ready=True, since=(), floor=floor, forgotten=forgotten)


def stays(
    node: NodeId, key: bytes, since: tuple[RingMembers, ...] | None, members: tuple[bytes, ...]
) -> bool:
    """Whether `node` was a replica of the record on all rings `since`, and is one among `members`.

    If there are fewer replicas than before, no old one counts. Otherwise the next death could lose
    a write that only the missing replica had.
    """
    if since is None:
        return False
    now = replicas_of(members, key)
    before = [replicas_of(ring, key) for ring in since]
    return node in now and all(node in one and len(one) <= len(now) for one in before)


def _merged(registers: Sequence[Register]) -> Register:
    """What counts of one record. After a partition, its history also names what lost."""
    best, *losers = ranked(registers)
    if len({one.value for one in registers}) == 1 or (value := value_of(best)) is None:
        return best
    # A replica that has copied earlier already has the longer history.
    same = [value_of(one) for one in registers if one.accepted == best.accepted]
    lines = {line.write_id: line for one in same if one is not None for line in one.history}
    for lost in map(value_of, losers):
        if lost is not None:
            lines |= {line.write_id: line for line in lost.history[-1:]}
    history = sorted(lines.values(), key=lambda line: line.version)[-MAX_HISTORY_ENTRIES:]
    return replace(best, value=encoded(replace(value, history=tuple(history))))


def _size_bytes(answer: RegisterResult) -> int:
    return len(answer.register.value) + ROW_BYTES
