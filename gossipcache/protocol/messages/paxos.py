"""Consensus between schedulers on task records and ring membership.

Each record is a CASPaxos register (Rystsov, 2018) replicated on three schedulers. Every request
carries the sender's versioned ring. A receiver with a newer ring rejects the request and returns
that ring; one with an older ring adopts the sender's first. The next ring is also a register,
replicated on all schedulers of the current ring. Only schedulers may send these messages.
"""

from typing import Annotated

from msgspec import Meta

from gossipcache.model.ids import TASK_ID_BYTES, TaskId
from gossipcache.protocol.codec import CompactRecord, Count, Message, NodeIdBytes
from gossipcache.protocol.manifest import TaskIdBytes
from gossipcache.protocol.messages.records import Batch, EncodedRecord, Epoch

MAX_PREVIOUS_RINGS = 16
MAX_SCHEDULERS = 1000
MAX_FINGERPRINTS = 512
FINGERPRINT_BYTES = 8

RegisterKey = Annotated[TaskId, Meta(max_length=TASK_ID_BYTES)]
"""A task ID, or empty for the register that holds the next ring."""
RegisterKeys = Batch[RegisterKey]
Cursor = Annotated[bytes, Meta(max_length=TASK_ID_BYTES)]
"""A task ID that delimits a range of records, or empty for no limit."""
Fingerprint = Annotated[bytes, Meta(max_length=FINGERPRINT_BYTES)]
"""A hash of a `TransferredRegister`."""
RingMembers = Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_SCHEDULERS)]


class Ballot(CompactRecord, frozen=True, order=True):
    """A Paxos proposal number. Higher ballots take precedence.

    `epoch` and `ring` identify the proposer's ring. `proposer` is a random ID that a scheduler
    chooses at startup.
    """

    epoch: Epoch = 0
    ring: Count = 0
    counter: Count = 0
    proposer: Annotated[bytes, Meta(max_length=8)] = b""


NO_BALLOT = Ballot()


class PreviousRing(CompactRecord, frozen=True):
    """A superseded ring from which new replicas still have to transfer state."""

    number: Count
    members: RingMembers
    is_forced: bool = False
    """Whether `members` are the survivors of an earlier epoch, all of whose records are needed."""


class VersionedRing(CompactRecord, frozen=True):
    """The agreed set of schedulers.

    A majority of each ring chooses its successor, which inherits its `epoch`. `earlier` lists the
    rings from which new replicas transfer state, most recent first.
    """

    number: Count = 0
    epoch: Epoch = 0
    members: RingMembers = ()
    earlier: Annotated[tuple[PreviousRing, ...], Meta(max_length=MAX_PREVIOUS_RINGS)] = ()

    @property
    def ring_id(self) -> tuple[int, int]:
        """The ring's unique ID. A higher one supersedes a lower one."""
        return self.epoch, self.number

    @property
    def as_previous(self) -> PreviousRing:
        """This ring as an entry in a successor's `earlier` list."""
        return PreviousRing(self.number, self.members)


NO_RING = VersionedRing()


class Register(CompactRecord, frozen=True, gc=False):
    """An acceptor's state for one record. `value` is empty if the record does not exist."""

    promised: Ballot = NO_BALLOT
    accepted: Ballot = NO_BALLOT
    version: Count = 0
    value: EncodedRecord = b""


class PaxosReadRequest(Message, frozen=True, kw_only=True, tag="read_registers"):
    """A request to read registers without making a promise. The response is `PaxosResponse`."""

    ring: VersionedRing
    keys: RegisterKeys


class PaxosPrepareRequest(Message, frozen=True, kw_only=True, tag="prepare_registers"):
    """Paxos phase 1: a request to promise `ballot` and return the registers.

    The response is `PaxosResponse`.
    """

    ring: VersionedRing
    keys: RegisterKeys
    ballot: Ballot


class Proposal(CompactRecord, frozen=True):
    """A proposed value for one register. An empty value purges an old tombstone.

    It also discards a newer write that did not reach a quorum. So `forgotten` says which version is
    the highest that has really been purged. Without it, that is the replica's own version.
    """

    key: RegisterKey
    version: Count
    value: EncodedRecord
    forgotten: Count | None = None


class PaxosAcceptRequest(Message, frozen=True, kw_only=True, tag="accept_registers"):
    """Paxos phase 2: a request to accept values unless a higher ballot has been promised.

    The response is `PaxosResponse`.
    """

    ring: VersionedRing
    ballot: Ballot
    proposals: Batch[Proposal]


class RegisterResult(CompactRecord, frozen=True):
    """An acceptor's result for one register.

    `is_ok` is false if the acceptor is still waiting for state transfer of the record, or has
    promised a competing ballot, which is returned in `register`.
    """

    is_ok: bool
    register: Register


class PaxosResponse(Message, frozen=True, kw_only=True, tag="registers_answer"):
    """The per-register results, in request order, truncated to fit in one message.

    If the responder is on a different ring, it returns `ring` instead. `wall_s` is its Unix time.
    `forgotten` is the highest version that it knows to have been purged. `has_waited` means that
    it has waited for read leases, so that the round trip says nothing about its load.
    """

    ring: VersionedRing | None = None
    answers: Batch[RegisterResult] = ()
    wall_s: Count = 0
    forgotten: Count = 0
    has_waited: bool = False


class StateTransferRequest(Message, frozen=True, kw_only=True, tag="copy_registers"):
    """A replica's request for a page of its records with task IDs in the range (`after`, `until`].

    The receiver leaves its old ring before it responds. It omits records that the requester
    replicated on all of the rings in `since`, and those whose fingerprint is in `known`.
    """

    ring: VersionedRing
    since: Annotated[tuple[RingMembers, ...], Meta(max_length=MAX_PREVIOUS_RINGS)] | None = None
    after: Cursor = b""
    until: Cursor = b""
    known: Annotated[tuple[Fingerprint, ...], Meta(max_length=MAX_FINGERPRINTS)] = ()


class TransferredRegister(CompactRecord, frozen=True, gc=False):
    """One record in a state transfer."""

    key: TaskIdBytes
    accepted: Ballot
    version: Count
    value: EncodedRecord


class StateTransferResponse(Message, frozen=True, kw_only=True, tag="registers_copied"):
    """A page of records in task ID order.

    `until` is the cursor for the next request, and is empty on the last page. `floor` is the
    highest ballot of any purge, `forgotten` is the highest purged version, and `born` is the number
    of the responder's first ring. `matches` has a flag for each of the request's fingerprints,
    which is set if that record belongs to the page and was omitted from `rows`.
    """

    ring: VersionedRing | None = None
    rows: tuple[TransferredRegister, ...] = ()
    matches: Annotated[tuple[bool, ...], Meta(max_length=MAX_FINGERPRINTS)] = ()
    until: Cursor = b""
    floor: Ballot = NO_BALLOT
    forgotten: Count = 0
    born: Count = 0


class RingExchangeRequest(Message, frozen=True, kw_only=True, tag="greet"):
    """A request to compare rings. `is_leaving` asks the receiver to remove the sender."""

    ring: VersionedRing
    is_leaving: bool = False


class RingExchangeResponse(Message, frozen=True, kw_only=True, tag="greeted"):
    """The responder's ring.

    `is_ready` means that the responder has finished state transfer, and `born` is the number of its
    first ring.
    """

    ring: VersionedRing
    is_ready: bool
    born: Count = 0
    is_leaving: bool = False
