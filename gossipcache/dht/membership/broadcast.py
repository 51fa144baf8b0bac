"""Queue membership updates and piggyback them on outgoing datagrams."""

import heapq
import math
from collections.abc import Callable
from dataclasses import dataclass

from gossipcache.dht.membership.effects import SendDatagram, SwimEffect
from gossipcache.dht.membership.member import Member
from gossipcache.dht.membership.table import MemberTable
from gossipcache.model.ids import Address, NodeId
from gossipcache.protocol.messages.membership import Accusation, Datagram
from gossipcache.protocol.signing import Signed

GOSSIP_PERIOD_INTERVALS = 0.2
"""The time between gossip rounds, in probe intervals."""
MAX_GOSSIP_BACKLOG = 24
"""Above this many updates (a mass join, a healed partition), push/pull converges faster than gossip
because it transfers only the difference."""
MAX_DATAGRAM_BYTES = 1400
"""Small enough to avoid IP fragmentation on most networks."""
ENCRYPTION_OVERHEAD_BYTES = 72
"""The bytes that `gossipcache.net.datagram_crypto` adds to each datagram."""
MAX_HEADER_BYTES = 112
"""An upper bound on the size of a datagram that carries no updates."""
_GOSSIP_CAPACITY_BYTES = MAX_DATAGRAM_BYTES - ENCRYPTION_OVERHEAD_BYTES - MAX_HEADER_BYTES
RECORD_OVERHEAD_BYTES = 1 + 3 + 34 + 66
"""The CBOR array header, payload length, key and signature of a signed record."""
ACCUSATION_BYTES = 1 + 17 + 9 + 8 + 17 + 66
_MAX_OVERSIZED_UPDATES_SKIPPED = 8
_RETRANSMIT_FACTOR = 4
_MIN_TRANSMITS_PER_DUPLICATE = 2
"""Limits how far received duplicates can reduce the number of times that we send an update."""


def retransmit_limit(live_count: int) -> int:
    """Return how many times to send an update in a cluster of this size (SWIM, section 4.1)."""
    return math.ceil(_RETRANSMIT_FACTOR * math.log10(live_count + 1))


def max_encoded_size(item: Signed | Accusation) -> int:
    """Return an upper bound on the encoded size of `item`, in bytes."""
    if isinstance(item, Signed):
        return len(item.payload) + RECORD_OVERHEAD_BYTES
    return ACCUSATION_BYTES


@dataclass(slots=True, eq=False)
class _QueuedUpdate:
    subject: NodeId
    slot: bytes
    item: Signed | Accusation
    size: int
    order: int
    transmits: int = 0
    echoes: int = 0
    replaced: bool = False


class BroadcastQueue:
    """The updates waiting to be gossiped: each member's latest record and its accusations.

    As in memberlist's TransmitLimitedQueue, the least transmitted update goes first and ties go to
    the newest. An update is dropped after `retransmit_limit` transmissions or when superseded.
    Duplicates received from other nodes can replace up to a third of the transmissions (rumor
    mongering with feedback, Demers et al., 1987).
    """

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, _QueuedUpdate]] = []
        self._entries: dict[Signed | Accusation, _QueuedUpdate] = {}
        self._by_subject: dict[NodeId, dict[bytes, _QueuedUpdate]] = {}
        self.count = 0
        """The number of queued updates."""
        self._order = 0

    @property
    def is_backlogged(self) -> bool:
        """Whether more than `MAX_GOSSIP_BACKLOG` updates are queued."""
        return self.count > MAX_GOSSIP_BACKLOG

    def has_record(self, subject: NodeId) -> bool:
        """Return whether a record of `subject` is still queued."""
        return b"" in self._by_subject.get(subject, {})

    def add_record(self, subject: NodeId, record: Signed) -> None:
        """Queue a record, superseding all queued updates about the same member."""
        self.discard(subject)
        self._enqueue_update(subject, b"", record)

    def add_accusation(self, accusation: Accusation) -> None:
        """Queue an accusation, superseding an earlier one by the same accuser."""
        self._enqueue_update(accusation.subject, accusation.accuser, accusation)

    def discard(self, subject: NodeId) -> None:
        """Remove all queued updates about `subject`."""
        for entry in self._by_subject.pop(subject, {}).values():
            self._invalidate_entry(entry)

    def discard_all_except(self, subject: NodeId) -> None:
        for other in [node for node in self._by_subject if node != subject]:
            self.discard(other)

    def discard_suspicions(self, subject: NodeId) -> None:
        """Remove the "suspect" accusations against `subject`, keeping the "dead" ones."""
        for entry in list(self._by_subject.get(subject, {}).values()):
            if isinstance(entry.item, Accusation) and entry.item.verdict != "dead":
                self._remove_entry(entry)

    def record_duplicate(self, item: Signed | Accusation) -> bool:
        """Return whether a received update is already queued, and if so, credit a transmission."""
        entry = self._entries.get(item)
        if entry is None:
            return False
        if (entry.echoes + 1) * (_MIN_TRANSMITS_PER_DUPLICATE + 1) <= entry.transmits + 1:
            entry.echoes += 1
            entry.transmits += 1
        return True

    def take_updates(
        self, available_bytes: int, max_transmits: int
    ) -> tuple[list[Signed], list[Accusation]]:
        """Select updates that fit in `available_bytes`, and count them as transmitted."""
        records: list[Signed] = []
        accusations: list[Accusation] = []
        selected: list[_QueuedUpdate] = []
        skipped: list[_QueuedUpdate] = []
        while (
            self._heap
            and available_bytes >= ACCUSATION_BYTES
            and len(skipped) < _MAX_OVERSIZED_UPDATES_SKIPPED
        ):
            entry = heapq.heappop(self._heap)[2]
            if entry.replaced:
                continue
            if entry.size > available_bytes:
                skipped.append(entry)
                continue
            available_bytes -= entry.size
            selected.append(entry)
            if isinstance(entry.item, Signed):
                records.append(entry.item)
            else:
                accusations.append(entry.item)
        for entry in skipped:
            self._push_to_heap(entry)
        for entry in selected:
            entry.transmits += 1
            if entry.transmits < max_transmits:
                self._push_to_heap(entry)
            else:
                self._remove_entry(entry)
        return records, accusations

    def _enqueue_update(self, subject: NodeId, slot: bytes, item: Signed | Accusation) -> None:
        slots = self._by_subject.setdefault(subject, {})
        old = slots.get(slot)
        if old is not None:
            self._invalidate_entry(old)
        self._order += 1
        entry = _QueuedUpdate(subject, slot, item, max_encoded_size(item), self._order)
        slots[slot] = self._entries[item] = entry
        self.count += 1
        self._push_to_heap(entry)

    def _push_to_heap(self, entry: _QueuedUpdate) -> None:
        heapq.heappush(self._heap, (entry.transmits, -entry.order, entry))

    def _remove_entry(self, entry: _QueuedUpdate) -> None:
        slots = self._by_subject[entry.subject]
        del slots[entry.slot]
        if not slots:
            del self._by_subject[entry.subject]
        self._invalidate_entry(entry)

    def _invalidate_entry(self, entry: _QueuedUpdate) -> None:
        entry.replaced = True
        del self._entries[entry.item]
        self.count -= 1
        if not self.count:
            # Only `take_updates` pops invalidated entries, and a peer hardly ever calls it.
            self._heap.clear()


@dataclass
class DatagramWriter:
    """A builder for outgoing datagrams, which fills their spare space with queued updates."""

    cluster_id: bytes
    table: MemberTable
    queue: BroadcastQueue
    get_accusations: Callable[[NodeId], tuple[Accusation, ...]]
    emit: Callable[[SwimEffect], None]

    def send(
        self,
        message_type: Callable[..., Datagram],
        address: Address,
        recipient: Member | None,
        *,
        records: tuple[Signed, ...] = (),
        is_gossip_round: bool = False,
        **fields: object,
    ) -> None:
        """Emit a datagram that carries `records`, followed by as many updates as fit.

        A suspect or dead recipient is also sent its own record and the accusations against it, so
        that it can refute them (Lifeguard's buddy system).

        A backlog of updates is sent only in gossip rounds, whose rate is fixed. Probes and replies
        multiply when many members fail, and a backlog would fill every one of them.
        """
        accusations: tuple[Accusation, ...] = ()
        if recipient is not None and recipient.state in ("suspect", "dead"):
            records += (recipient.record,)
            accusations = self.get_accusations(recipient.node_id)[:2]
        available_bytes = _GOSSIP_CAPACITY_BYTES - ACCUSATION_BYTES * len(accusations)
        available_bytes -= sum(max_encoded_size(record) for record in records)
        while available_bytes < 0:
            available_bytes += max_encoded_size(records[0])
            records = records[1:]
        # Transmissions are limited, so spend them only on schedulers, which pass updates on.
        is_to_scheduler = recipient is not None and recipient.is_scheduler
        may_carry_updates = is_gossip_round or not self.queue.is_backlogged
        if self.queue.count and is_to_scheduler and may_carry_updates:
            broadcasts = self.queue.take_updates(
                available_bytes, retransmit_limit(self.table.live_count)
            )
            records += tuple(broadcasts[0])
            accusations += tuple(broadcasts[1])
        message = message_type(
            cluster_id=self.cluster_id,
            sender=self.table.me.node_id,
            records=records,
            accusations=accusations,
            **fields,
        )
        key = None if recipient is None else recipient.public_key
        self.emit(SendDatagram(address, message, key))
