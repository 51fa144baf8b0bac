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
from gossipcache.protocol.messages.records import MAX_TASKS, Value

MAX_EARLIER = 16
MAX_SCHEDULERS = 1000

Lineage = Annotated[bytes, Meta(max_length=8)]
Key = Annotated[bytes, Meta(max_length=TASK_ID_BYTES)]
"""The id of a task. Empty: the next ring, which is agreed on like a record."""
Keys = Annotated[tuple[Key, ...], Meta(max_length=MAX_TASKS)]
Members = Annotated[tuple[NodeIdBytes, ...], Meta(max_length=MAX_SCHEDULERS)]


class Ballot(CompactRecord, frozen=True, order=True):
    """The number of a proposal. Higher ones win. `ring` and `lineage` name the ring of the
    proposer. `proposer` is a random name that a scheduler takes at each start."""

    ring: Count = 0
    counter: Count = 0
    proposer: Annotated[bytes, Meta(max_length=8)] = b""
    lineage: Lineage = b""


NO_BALLOT = Ballot()


class FormerRing(CompactRecord, frozen=True):
    """A ring from which new replicas must still copy."""

    number: Count
    lineage: Lineage
    members: Members


class NumberedRing(CompactRecord, frozen=True):
    """The schedulers on which the cluster agreed.

    A majority of one ring decides on the next one, which has the same `lineage`. A ring that was
    made without a majority begins a new lineage. `earlier`: the rings from which new replicas
    copy, the last one first.
    """

    number: Count = 0
    lineage: Lineage = b""
    members: Members = ()
    earlier: Annotated[tuple[FormerRing, ...], Meta(max_length=MAX_EARLIER)] = ()

    @property
    def name(self) -> tuple[int, bytes]:
        """Tells this ring from all others. Also the order of foreign rings."""
        return self.number, self.lineage

    @property
    def former(self) -> FormerRing:
        """This ring, as its successors name it."""
        return FormerRing(self.number, self.lineage, self.members)


NO_RING = NumberedRing()


class Register(CompactRecord, frozen=True):
    """What a scheduler stores of one record. `version` is the version of the value. An empty value
    means that there is no record."""

    promised: Ballot = NO_BALLOT
    accepted: Ballot = NO_BALLOT
    version: Count = 0
    value: Value = b""


class ReadRegisters(Message, frozen=True, kw_only=True, tag="read_registers"):
    """What do you store of these records? Answered by `RegistersAnswer`, as the next two."""

    ring: NumberedRing
    keys: Keys


class PrepareRegisters(Message, frozen=True, kw_only=True, tag="prepare_registers"):
    """Promise to accept nothing below `ballot`, and say what you store."""

    ring: NumberedRing
    keys: Keys
    ballot: Ballot


class Proposal(CompactRecord, frozen=True):
    """A value to accept. An empty one removes an old tombstone."""

    key: Key
    version: Count
    value: Value


class AcceptRegisters(Message, frozen=True, kw_only=True, tag="accept_registers"):
    """Store these values, unless you have promised a higher ballot."""

    ring: NumberedRing
    ballot: Ballot
    proposals: Annotated[tuple[Proposal, ...], Meta(max_length=MAX_TASKS)]


class RegisterAnswer(CompactRecord, frozen=True):
    """The answer for one record. Not `is_ok`: this scheduler has not copied the record yet, or has
    promised the ballot in `register`."""

    is_ok: bool
    register: Register


class RegistersAnswer(Message, frozen=True, kw_only=True, tag="registers_answer"):
    """Answers for the first records of the request, as many as fit. Or only `ring`, if the sender
    has another one. `wall_s`: its clock, in seconds since 1970."""

    ring: NumberedRing | None = None
    answers: Annotated[tuple[RegisterAnswer, ...], Meta(max_length=MAX_TASKS)] = ()
    wall_s: Count = 0


class CopyRegisters(Message, frozen=True, kw_only=True, tag="copy_registers"):
    """A new replica asks for its records, those after `after` by id. Answered by `RegistersCopied`.
    The receiver has left its old ring before it answers. Records that the asker kept on all rings
    `since` are not asked for, nor those of versions below `newer_than`."""

    ring: NumberedRing
    since: Annotated[tuple[Members, ...], Meta(max_length=MAX_EARLIER)] | None = None
    newer_than: Count = 0
    after: Annotated[bytes, Meta(max_length=TASK_ID_BYTES)] = b""


class CopiedRegister(CompactRecord, frozen=True):
    """One record as its scheduler stores it."""

    key: TaskIdBytes
    accepted: Ballot
    version: Count
    value: Value


class RegistersCopied(Message, frozen=True, kw_only=True, tag="registers_copied"):
    """Records by id. `until`: ask again from here on; empty if these were the last ones.
    The last three fields are those of `State` in `dht/records/acceptor.py`."""

    ring: NumberedRing | None = None
    rows: tuple[CopiedRegister, ...] = ()
    until: Annotated[bytes, Meta(max_length=TASK_ID_BYTES)] = b""
    floor: Ballot = NO_BALLOT
    forgotten: Count = 0
    born: Count = 0


class Greet(Message, frozen=True, kw_only=True, tag="greet"):
    """My ring is this. Answered by `Greeted`."""

    ring: NumberedRing


class Greeted(Message, frozen=True, kw_only=True, tag="greeted"):
    """The ring of the receiver. `is_ready`: it has copied all its records."""

    ring: NumberedRing
    is_ready: bool
