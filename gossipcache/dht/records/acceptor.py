"""The CASPaxos acceptor: one scheduler's replica of the records and of the ring.

This module does no I/O. After `handle_request`, the caller must persist `pop_pending_writes` before
it sends the response, or promises could be lost in a crash. A scheduler that loses its disk rejoins
under a new key.

An acceptor votes on a record only when it is *ready*, meaning that it was already a ready replica
of the record on the previous ring or has since copied it. This preserves quorum intersection across
ring changes.

A state transfer omits the records that the requester already has. That only compresses the pages:
a record counts as received if a source has an identical one, and any other is replaced or deleted,
so the outcome is that of a full copy. A scheduler that is removed from the ring keeps its records
for this comparison alone. Until a transfer has checked them, it neither votes on them nor passes
them on, which could resurrect a purged record.
"""

from bisect import bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import blake2b
from itertools import compress
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from gossipcache.dht.ring import RECORD_REPLICAS, Ring
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.codec import (
    MAX_RESPONSE_ROWS_BYTES,
    CompactRecord,
    Count,
    Message,
    decode,
    encode,
    take_response_page,
)
from gossipcache.protocol.messages.paxos import (
    FINGERPRINT_BYTES,
    MAX_FINGERPRINTS,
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

MAX_SCANNED_PER_PAGE = 5000
"""Limits how long one state transfer request can block the event loop."""
ROW_OVERHEAD_BYTES = 128
"""An upper bound on the encoded size of a response row, excluding its value."""
NEXT_RING_KEY = TaskId(b"")
"""The key of the register that holds the next ring. Every ring member is a replica of it."""
_STATE_KEY = b"state"
_MAX_STATE_BYTES = 2**20

_encode_register = msgspec.msgpack.Encoder().encode
_decode_register = msgspec.msgpack.Decoder(Register).decode


@lru_cache(maxsize=32)
def get_hash_ring(members: RingMembers) -> Ring:
    """Return the hash ring for `members`, cached because it is expensive to build."""
    return Ring(members)


def get_replicas(members: RingMembers, key: TaskId) -> tuple[NodeId, ...]:
    """Return the schedulers that store the record `key`, owner first."""
    ring = get_hash_ring(members)
    return ring.members if key == NEXT_RING_KEY else ring.replicas(key)


def quorum_size(group: Collection[object]) -> int:
    """Return the size of a majority of `group`."""
    return len(group) // 2 + 1


def pick_newest_register(registers: Iterable[Register]) -> Register:
    """Return the register with the highest accepted ballot."""
    return max(registers, key=lambda register: register.accepted, default=Register())


class AcceptorState(CompactRecord, frozen=True):
    """The persistent state of an acceptor, apart from the records themselves."""

    ring: VersionedRing = NO_RING
    first_ring_number: Count = 0
    """The number of the first ring stored on this disk. We have no data from earlier rings."""
    is_ready: bool = True
    """Whether we hold every record that `ring` assigns to us."""
    rings_since_ready: tuple[RingMembers, ...] | None = ()
    """The rings adopted since we were last ready, excluding `ring`.

    We still hold every record that all of these rings assigned to us. None means that we hold no
    usable records.
    """
    next_ring: Register = Register()
    ballot_floor: Ballot = NO_BALLOT
    """The highest ballot of any purge. It is the promised ballot of every absent record."""
    max_purged_version: Count = 0
    """The highest version of any purged record."""
    is_stale: bool = False
    """Whether our records date from before we were removed from the ring."""
    is_survivor: bool = False
    """Whether we were running when the other member of a ring of two went offline."""
    may_have_leases: bool = False
    """Whether another node may have a read lease from us, which outlives this process."""


@dataclass
class StateTransfer:
    """The progress of a state transfer, which stays valid for as long as `ring` is current.

    A source stops voting on earlier rings before it sends its first page, so the rest may be
    fetched at any later time.
    """

    ring: VersionedRing
    since: tuple[RingMembers, ...] | None = None
    cursors: dict[NodeId, bytes] = field(default_factory=dict)
    finished: dict[NodeId, int] = field(default_factory=dict)
    """The first ring number of each source that has sent its last page."""
    rows: dict[TaskId, TransferredRegister] = field(default_factory=dict)
    """The newest received version of each record that differs from ours."""
    matched: set[TaskId] = field(default_factory=set)
    """The records of which a source has the same version as we do."""
    ballot_floor: Ballot = NO_BALLOT
    max_purged_version: int = 0

    def add_page(self, source: NodeId, page: StateTransferResponse, keys: Sequence[TaskId]) -> None:
        """Add the response to a request that had the fingerprints of `keys`."""
        self.matched.update(compress(keys, page.matches))
        for row in page.rows:
            if self.rows.setdefault(row.key, row).accepted < row.accepted:
                self.rows[row.key] = row
        self.ballot_floor = max(self.ballot_floor, page.floor)
        self.max_purged_version = max(self.max_purged_version, page.forgotten)
        self.cursors[source] = page.until
        if not page.until:
            self.finished[source] = page.born


class PendingWrite(NamedTuple):
    """A change that must be made durable before the next response is sent."""

    key: bytes
    value: bytes | None
    """The new value, or None to delete the key."""
    previous: AcceptorState | bytes | None


class RegisterTable(Mapping[TaskId, Register]):
    """Registers that are decoded on access, so that they share their memory with the journal."""

    def __init__(self) -> None:
        self.encoded: dict[TaskId, bytes] = {}

    def __getitem__(self, key: TaskId) -> Register:
        return _decode_register(self.encoded[key])

    def __contains__(self, key: object) -> bool:
        return key in self.encoded

    def __iter__(self) -> Iterator[TaskId]:
        return iter(self.encoded)

    def __len__(self) -> int:
        return len(self.encoded)


class Acceptor:
    """The registers and the ring of one scheduler, held in memory."""

    def __init__(self, me: NodeId) -> None:
        self.me = me
        self.state = AcceptorState()
        self.registers = RegisterTable()
        self.unprocessed_keys: dict[TaskId, None] = {}
        """The keys written since `NameTable` last processed them."""
        self.wiped_members: set[NodeId] = set()
        """The ring members known to have lost their data."""
        self.leaving_members: set[NodeId] = set()
        """The schedulers that have asked to be removed from the ring, possibly including us."""
        self.reset_count = 0
        """How often `reset` has been called."""
        self._pending_writes: list[PendingWrite] = []
        self._sorted_keys: list[TaskId] = []
        """A sorted snapshot of the keys, taken when a state transfer starts."""
        self._is_sorted = False
        """Whether `_sorted_keys` still contains every key."""

    @property
    def ring(self) -> VersionedRing:
        """The ring that this acceptor has adopted."""
        return self.state.ring

    def set_survivor(self, is_survivor: bool) -> None:
        if is_survivor != self.state.is_survivor:
            self._update_state(is_survivor=is_survivor)

    def set_may_have_leases(self, may_have_leases: bool) -> None:
        if may_have_leases != self.state.may_have_leases:
            self._update_state(may_have_leases=may_have_leases)

    # Persistence

    def load_journal_entry(self, key: bytes, value: bytes) -> None:
        """Restore one journal entry at startup."""
        if key == _STATE_KEY:
            self.state = decode(value, AcceptorState, _MAX_STATE_BYTES)
        else:
            self._set_in_memory(TaskId(key), value)

    @property
    def has_pending_writes(self) -> bool:
        return bool(self._pending_writes)

    def pop_pending_writes(self) -> list[PendingWrite]:
        """Return and clear the changes that have yet to be persisted."""
        changes, self._pending_writes = self._pending_writes, []
        return changes

    def roll_back(self, changes: Sequence[PendingWrite]) -> None:
        """Undo the most recent `changes`, after they could not be persisted."""
        for key, _, before in reversed(changes):
            if isinstance(before, AcceptorState):
                self.state = before
            elif before is None:
                self._remove_from_memory(TaskId(key))
            else:
                self._set_in_memory(TaskId(key), before)

    def _update_state(self, **fields: Any) -> None:
        before, self.state = self.state, replace(self.state, **fields)
        self._pending_writes.append(PendingWrite(_STATE_KEY, encode(self.state), before))

    def _store_register(self, key: TaskId, register: Register) -> None:
        if key == NEXT_RING_KEY:
            self._update_state(next_ring=register)
            return
        encoded = _encode_register(register)
        self._pending_writes.append(PendingWrite(key, encoded, self.registers.encoded.get(key)))
        self._set_in_memory(key, encoded)

    def _delete_register(self, key: TaskId) -> None:
        before = self._remove_from_memory(key)
        if before is not None:
            self._pending_writes.append(PendingWrite(key, None, before))

    def _set_in_memory(self, key: TaskId, encoded: bytes) -> None:
        known, value = self.registers.get(key), _decode_register(encoded).value
        if known is None:
            self._is_sorted = False
        if value and (known is None or known.value != value):
            self.unprocessed_keys[key] = None
        self.registers.encoded[key] = encoded

    def _remove_from_memory(self, key: TaskId) -> bytes | None:
        self.unprocessed_keys.pop(key, None)
        return self.registers.encoded.pop(key, None)

    # Paxos

    def handle_request(self, message: Message, sender: NodeId) -> Message:
        """Return the response to a request from any scheduler, including this one."""
        match message:
            case RingExchangeRequest():
                self.observe_ring(sender, message.ring)
                self.set_leaving(sender, message.is_leaving)
                return self.describe_ring()
            case StateTransferRequest():
                return self._handle_state_transfer(message, sender)
        assert isinstance(message, PaxosReadRequest | PaxosPrepareRequest | PaxosAcceptRequest)
        if not self._adopt_and_match_ring(message.ring):
            return PaxosResponse(ring=self.ring)
        results: Iterable[RegisterResult]
        match message:
            case PaxosReadRequest(keys=keys):
                results = map(self._read_register, keys)
            case PaxosPrepareRequest(keys=keys, ballot=ballot):
                results = (self._prepare_register(key, ballot) for key in keys)
            case PaxosAcceptRequest(proposals=proposals, ballot=ballot):
                results = (self._accept_proposal(proposal, ballot) for proposal in proposals)
        answers = take_response_page(results, _estimate_row_size)
        return PaxosResponse(answers=answers, forgotten=self.state.max_purged_version)

    def _adopt_and_match_ring(self, ring: VersionedRing) -> bool:
        """Adopt `ring` if it is newer, and return whether `ring` is now our current ring."""
        self.adopt_ring(ring)
        return ring.ring_id == self.ring.ring_id

    def get_register(self, key: TaskId) -> Register:
        """Return the stored register, or an empty one whose promised ballot is `ballot_floor`."""
        if key == NEXT_RING_KEY:
            return self.state.next_ring
        return self.registers.get(key) or Register(promised=self.state.ballot_floor)

    def _read_register(self, key: TaskId) -> RegisterResult:
        return RegisterResult(self.can_vote_on(key), self.get_register(key))

    def _prepare_register(self, key: TaskId, ballot: Ballot) -> RegisterResult:
        known = self.get_register(key)
        if not self.can_vote_on(key) or ballot <= known.promised:
            return RegisterResult(False, Register(promised=known.promised))
        promised = Register(ballot, known.accepted, known.version, known.value)
        self._store_register(key, promised)
        return RegisterResult(True, promised)

    def _accept_proposal(self, proposal: Proposal, ballot: Ballot) -> RegisterResult:
        key = proposal.key
        known = self.get_register(key)
        if not self.can_vote_on(key) or ballot < known.promised:
            return RegisterResult(False, Register(promised=known.promised))
        if proposal.value:
            self._store_register(key, Register(ballot, ballot, proposal.version, proposal.value))
        else:
            self._update_state(ballot_floor=max(self.state.ballot_floor, ballot))
            self.observe_purge(known.version if proposal.forgotten is None else proposal.forgotten)
            self._delete_register(key)
        return RegisterResult(True, Register(ballot, ballot))

    # Ring changes and state transfer

    def can_vote_on(self, key: TaskId) -> bool:
        """Return whether we are a replica of `key` and may vote on it."""
        if key == NEXT_RING_KEY:
            return True
        members = self.ring.members
        if self.state.is_ready:
            return self.me in get_replicas(members, key)
        return has_remained_replica(self.me, key, self.state.rings_since_ready, members)

    def describe_ring(self) -> RingExchangeResponse:
        return RingExchangeResponse(
            ring=self.ring,
            is_ready=self.state.is_ready,
            born=self.state.first_ring_number,
            is_leaving=self.me in self.leaving_members,
        )

    def set_leaving(self, node: NodeId, is_leaving: bool) -> None:
        if is_leaving:
            self.leaving_members.add(node)
        else:
            self.leaving_members.discard(node)

    def reset(self) -> None:
        """Discard the ring and all records, as if the disk had been wiped."""
        self._update_state(**asdict(AcceptorState()))
        for key in list(self.registers):
            self._delete_register(key)
        self.wiped_members.clear()
        self.reset_count += 1

    def adopt_ring(self, ring: VersionedRing) -> bool:
        """Switch to `ring` if it supersedes ours, and return whether we did.

        From then on, requests that carry the old ring are rejected. Our records are void in a
        higher epoch, unless we are one of the survivors that started it.

        A scheduler with an empty disk refuses any ring that lists it as a member. The other members
        must first remove and re-add the scheduler, which forces a full state transfer.
        """
        if ring.ring_id <= self.ring.ring_id:
            return False
        is_survivor = any(item.is_forced and self.me in item.members for item in ring.earlier)
        if self.ring.number and ring.epoch != self.ring.epoch and not is_survivor:
            self.reset()
        current = self.ring
        if not current.number and self.me in ring.members:
            return False
        is_direct = ring.ring_id == (current.epoch, current.number + 1)
        since = () if self.state.is_ready else self.state.rings_since_ready
        since = (*since, current.members) if is_direct and since is not None else None
        gains_nothing = (
            since == (current.members,)
            and self.me in current.members
            and set(current.members) <= set(ring.members)
        )
        self._update_state(
            ring=ring,
            first_ring_number=self.state.first_ring_number or ring.number,
            is_ready=gains_nothing or self.me not in ring.members,
            rings_since_ready=since,
            next_ring=Register(),
        )
        self.wiped_members.clear()
        if len(ring.earlier) < 2 and not any(item.is_forced for item in ring.earlier):
            self._delete_unassigned_records()
        return True

    def observe_ring(self, other: NodeId, ring: VersionedRing) -> None:
        """Process the ring reported by `other`, adopting it if it is newer.

        If `other` is a member of our ring but has none, its disk was wiped.
        """
        self.adopt_ring(ring)
        if other in self.ring.members and not ring.number:
            self.wiped_members.add(other)

    def observe_purge(self, version: int) -> None:
        """Note that a scheduler of this ring has purged a record at `version`."""
        if version > self.state.max_purged_version:
            self._update_state(max_purged_version=version)

    def bootstrap_ring(self, epoch: int) -> None:
        """Create the first ring of an epoch, with this scheduler as its only member."""
        self._update_state(ring=VersionedRing(1, epoch, (self.me,)), first_ring_number=1)

    def _delete_unassigned_records(self) -> None:
        """Delete the records that we neither replicate nor have to hand off."""
        groups = [self.ring.members, *(ring.members for ring in self.ring.earlier)]
        if any(map(self._replicates_all_records, groups)):
            return
        if self.me not in self.leaving_members and all(self.me not in group for group in groups):
            self._update_state(is_stale=True)  # We were declared dead, and are about to rejoin.
            return
        for key in list(self.registers):
            if not any(self.me in get_replicas(members, key) for members in groups):
                self._delete_register(key)

    def _replicates_all_records(self, members: RingMembers) -> bool:
        return self.me in members and len(members) <= RECORD_REPLICAS

    def _list_keys(self, after: bytes, until: bytes, limit: int) -> tuple[list[TaskId], bytes]:
        """Return the first keys of a range, and the cursor up to which they cover it."""
        # The snapshot may miss later records, but those reach a quorum of ready replicas.
        if not self._is_sorted and not (after and self._sorted_keys):
            self._sorted_keys, self._is_sorted = sorted(self.registers), True
        start = bisect_right(self._sorted_keys, after)
        end = bisect_right(self._sorted_keys, until) if until else len(self._sorted_keys)
        keys = self._sorted_keys[start : min(start + limit, end)]
        return keys, keys[-1] if start + limit < end else until

    def _iter_rows(
        self, keys: Iterable[TaskId], requester: NodeId, since: tuple[RingMembers, ...] | None
    ) -> Iterator[TransferredRegister]:
        """Yield the records among `keys` that `requester` has to copy."""
        members = self.ring.members
        for key in keys:
            if (
                requester in get_replicas(members, key)
                and not has_remained_replica(requester, key, since, members)
                and (register := self.registers.get(key)) is not None
            ):
                yield TransferredRegister(key, register.accepted, register.version, register.value)

    def build_transfer_request(
        self, transfer: StateTransfer, after: bytes
    ) -> tuple[StateTransferRequest, list[TaskId]]:
        """Return the request for the page after `after`, and the keys of its fingerprints."""
        keys, until = self._list_keys(after, b"", MAX_FINGERPRINTS)
        rows = list(self._iter_rows(keys, self.me, transfer.since))
        known = tuple(map(_compute_fingerprint, rows))
        request = StateTransferRequest(
            ring=transfer.ring, since=transfer.since, after=after, until=until, known=known
        )
        return request, [row.key for row in rows]

    def _handle_state_transfer(
        self, message: StateTransferRequest, requester: NodeId
    ) -> StateTransferResponse:
        if not self._adopt_and_match_ring(message.ring):
            return StateTransferResponse(ring=self.ring)
        keys, until = self._list_keys(message.after, message.until, MAX_SCANNED_PER_PAGE)
        held = (
            key
            for key in (() if self.state.is_stale else keys)
            if any(
                r.is_forced or self.me in get_replicas(r.members, key) for r in self.ring.earlier
            )
        )
        matches = dict.fromkeys(message.known, False)
        rows: list[TransferredRegister] = []
        size_bytes = len(message.known)
        for row in self._iter_rows(held, requester, message.since):
            if matches and (fingerprint := _compute_fingerprint(row)) in matches:
                matches[fingerprint] = True
                continue
            size_bytes += len(row.value) + ROW_OVERHEAD_BYTES
            if rows and size_bytes > MAX_RESPONSE_ROWS_BYTES:
                until = keys[bisect_right(keys, row.key) - 2]
                break
            rows.append(row)
        return StateTransferResponse(
            rows=tuple(rows),
            matches=tuple(matches[fingerprint] for fingerprint in message.known),
            until=until,
            floor=self.state.ballot_floor,
            forgotten=self.state.max_purged_version,
            born=self.state.first_ring_number,
        )

    def install_transferred_records(self, transfer: StateTransfer) -> list[TaskId]:
        """Store the records of a state transfer, become ready, and return the changed keys."""
        for key in [key for key in self.registers if key not in transfer.matched]:
            is_replica = self.me in get_replicas(self.ring.members, key)
            is_unchecked = self.state.is_stale or (is_replica and not self.can_vote_on(key))
            if is_unchecked and key not in transfer.rows:
                self._delete_register(key)
        changed: list[TaskId] = []
        for key, row in transfer.rows.items():
            known = self.get_register(key)
            is_outdated = key not in transfer.matched or known.accepted < row.accepted
            if is_outdated and not self.can_vote_on(key):
                promised = max(known.promised, row.accepted)
                self._store_register(key, Register(promised, row.accepted, row.version, row.value))
                changed.append(key)
        self._update_state(
            is_ready=True,
            is_stale=False,
            rings_since_ready=(),
            ballot_floor=max(self.state.ballot_floor, transfer.ballot_floor),
            max_purged_version=max(self.state.max_purged_version, transfer.max_purged_version),
        )
        return changed


def _compute_fingerprint(row: TransferredRegister) -> bytes:
    # A peer cannot craft a collision, because it never learns the random part of the ballot.
    return blake2b(_encode_register(row), digest_size=FINGERPRINT_BYTES).digest()


def has_remained_replica(
    node: NodeId, key: TaskId, since: tuple[RingMembers, ...] | None, members: RingMembers
) -> bool:
    """Return whether `node` is a replica of `key` on `members` and on every ring in `since`.

    If the replica set has shrunk, no replica qualifies. A write might have reached only the removed
    replica and one other, and the next failure would then lose it.
    """
    if since is None:
        return False
    current = get_replicas(members, key)
    before = [get_replicas(ring, key) for ring in since]
    return node in current and all(
        node in replicas and len(replicas) <= len(current) for replicas in before
    )


def _estimate_row_size(result: RegisterResult) -> int:
    return len(result.register.value) + ROW_OVERHEAD_BYTES
