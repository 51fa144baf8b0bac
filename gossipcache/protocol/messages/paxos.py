"""Messages between schedulers about the records of tasks, and about the ring.

Each record is a register on three schedulers (CASPaxos: Rystsov, 2018). Each request carries the
numbered ring of the sender. A scheduler with a newer ring refuses, and answers with its ring; one
with an older ring takes the newer one first. The next ring is a register too, on all schedulers of
the present one. Only schedulers may send these messages.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from gossipcache.model.ids import TASK_ID_BYTES
from gossipcache.protocol.codec import CompactRecord, Message
from gossipcache.protocol.manifest import Count, NodeIdBytes, TaskIdBytes
from gossipcache.protocol.messages.records import MAX_TASKS_PER_MESSAGE, EncodedRecord

MAX_PREVIOUS_RINGS = 16
MAX_SCHEDULERS = 1000

Lineage = Annotated[bytes, Meta(max_length=8)]
RegisterKey = Annotated[bytes, Meta(max_length=TASK_ID_BYTES)]
"""The id of a task. Empty: the next ring, which is agreed on like a record."""
RegisterKeys = Annotated[tuple[RegisterKey, ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)]
RingMembers = Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_SCHEDULERS)]


class Ballot(CompactRecord, frozen=True, order=True):
    """The number of a proposal. Higher ones win. `ring` and `lineage` name the ring of the
    proposer. `proposer` is a random name that a scheduler takes at each start."""

    ring: Count = 0
    counter: Count = 0
    proposer: Annotated[bytes, Meta(max_length=8)] = b""
    lineage: Lineage = b""


NO_BALLOT = Ballot()


class PreviousRing(CompactRecord, frozen=True):
    """A ring from which new replicas must still copy."""

    number: Count
    lineage: Lineage
    members: RingMembers


class VersionedRing(CompactRecord, frozen=True):
    """The schedulers on which the cluster agreed.

    A majority of one ring decides on the next one, which has the same `lineage`. A ring that was
    made without a majority begins a new lineage. `earlier`: the rings from which new replicas
    copy, the last one first.
    """

    number: Count = 0
    lineage: Lineage = b""
    members: RingMembers = ()
    earlier: Annotated[tuple[PreviousRing, ...], Meta(max_length=MAX_PREVIOUS_RINGS)] = ()

    @property
    def ring_id(self) -> tuple[int, bytes]:
        """Tells this ring from all others. Also the order of foreign rings."""
        return self.number, self.lineage

    @property
    def as_previous(self) -> PreviousRing:
        """This ring, as its successors name it."""
        return PreviousRing(self.number, self.lineage, self.members)


NO_RING = VersionedRing()


class Register(CompactRecord, frozen=True):
    """What a scheduler stores of one record. `version` is the version of the value. An empty value
    means that there is no record."""

    promised: Ballot = NO_BALLOT
    accepted: Ballot = NO_BALLOT
    version: Count = 0
    value: EncodedRecord = b""


class PaxosReadRequest(Message, frozen=True, kw_only=True, tag="read_registers"):
    """What do you store of these records? Answered by `PaxosResponse`, as the next two."""

    ring: VersionedRing
    keys: RegisterKeys


class PaxosPrepareRequest(Message, frozen=True, kw_only=True, tag="prepare_registers"):
    """Promise to accept nothing below `ballot`, and say what you store."""

    ring: VersionedRing
    keys: RegisterKeys
    ballot: Ballot


class Proposal(CompactRecord, frozen=True):
    """A value to accept. An empty one removes an old tombstone."""

    key: RegisterKey
    version: Count
    value: EncodedRecord


class PaxosAcceptRequest(Message, frozen=True, kw_only=True, tag="accept_registers"):
    """Store these values, unless you have promised a higher ballot."""

    ring: VersionedRing
    ballot: Ballot
    proposals: Annotated[tuple[Proposal, ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)]


class RegisterResult(CompactRecord, frozen=True):
    """The answer for one record. Not `is_ok`: this scheduler has not copied the record yet, or has
    promised the ballot in `register`."""

    is_ok: bool
    register: Register


class PaxosResponse(Message, frozen=True, kw_only=True, tag="registers_answer"):
    """Answers for the first records of the request, as many as fit. Or only `ring`, if the sender
    has another one. `wall_s`: its clock, in seconds since 1970."""

    ring: VersionedRing | None = None
    answers: Annotated[tuple[RegisterResult, ...], Meta(max_length=MAX_TASKS_PER_MESSAGE)] = ()
    wall_s: Count = 0


class StateTransferRequest(Message, frozen=True, kw_only=True, tag="copy_registers"):
    """A new replica asks for its records, those after `after` by id. Answered by `StateTransferResponse`.
    The receiver has left its old ring before it answers. Records that the asker kept on all rings
    `since` are not asked for, nor those of versions below `newer_than`."""

    ring: VersionedRing
    since: Annotated[tuple[RingMembers, ...], Meta(max_length=MAX_PREVIOUS_RINGS)] | None = None
    newer_than: Count = 0
    after: Annotated[bytes, Meta(max_length=TASK_ID_BYTES)] = b""


class TransferredRegister(CompactRecord, frozen=True):
    """One record as its scheduler stores it."""

    key: TaskIdBytes
    accepted: Ballot
    version: Count
    value: EncodedRecord


class StateTransferResponse(Message, frozen=True, kw_only=True, tag="registers_copied"):
    """Records by id. `until`: ask again from here on; empty if these were the last ones.
    The last three fields are those of `AcceptorState` in `dht/records/acceptor.py`."""

    ring: VersionedRing | None = None
    rows: tuple[TransferredRegister, ...] = ()
    until: Annotated[bytes, Meta(max_length=TASK_ID_BYTES)] = b""
    floor: Ballot = NO_BALLOT
    forgotten: Count = 0
    born: Count = 0


class RingExchangeRequest(Message, frozen=True, kw_only=True, tag="greet"):
    """My ring is this. Answered by `RingExchangeResponse`."""

    ring: VersionedRing


class RingExchangeResponse(Message, frozen=True, kw_only=True, tag="greeted"):
    """The ring of the receiver. `is_ready`: it has copied all its records."""

    ring: VersionedRing
    is_ready: bool
