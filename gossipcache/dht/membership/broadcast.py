"""The queue of news that travels in datagrams.

Writes datagrams: the header, news about the recipient, then other news.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable

from gossipcache.dht.membership.effects import Effect, SendDatagram
from gossipcache.dht.membership.member import Member
from gossipcache.dht.membership.table import MemberTable
from gossipcache.model.ids import Address, NodeId
from gossipcache.protocol.messages.membership import Accusation, Datagram
from gossipcache.protocol.signing import Signed

GOSSIP_PERIODS = 0.2
"""The time between gossip rounds, in probe intervals."""
MAX_DATAGRAM_BYTES = 1400
"""Small enough to avoid IP fragmentation on most networks."""
RECORD_OVERHEAD_BYTES = 1 + 3 + 34 + 66
"""What a signed record adds to its payload: array head, length, key and signature."""
ACCUSATION_BYTES = 1 + 17 + 9 + 8 + 17 + 66
_MAX_SKIPS = 8
_RETRANSMIT_FACTOR = 4
_SENT_PER_ECHO = 2
"""An item heard from others counts as at least this many transmissions. So they cannot silence a
node."""


def retransmit_limit(live_count: int) -> int:
    """How many times a node sends one item so that `live_count` members hear it (SWIM, 4.1)."""
    return math.ceil(_RETRANSMIT_FACTOR * math.log10(live_count + 1))


def size_of(item: Signed | Accusation) -> int:
    """The most bytes that `item` takes in a datagram."""
    if isinstance(item, Signed):
        return len(item.payload) + RECORD_OVERHEAD_BYTES
    return ACCUSATION_BYTES


class _Entry:
    __slots__ = ("echoes", "item", "order", "replaced", "size", "slot", "subject", "transmits")

    def __init__(
        self, subject: NodeId, slot: bytes, item: Signed | Accusation, size: int, order: int
    ) -> None:
        self.subject = subject
        self.slot = slot
        self.item = item
        self.size = size
        self.order = order
        self.transmits = 0
        self.echoes = 0
        self.replaced = False


class BroadcastQueue:
    """News by member: the newest record, and the accusations against it.

    The item with the fewest transmissions goes first, among equals the newer one. An item is
    dropped after `retransmit_limit` transmissions, or when newer news replaces it. If others are
    heard to send the same item, up to a third of the transmissions is left to them (feedback, as in
    Demers et al., 1987).
    """

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, _Entry]] = []
        self._entries: dict[Signed | Accusation, _Entry] = {}
        self._by_subject: dict[NodeId, dict[bytes, _Entry]] = {}
        self.count = 0
        """The number of waiting items."""
        self._order = 0

    def __len__(self) -> int:
        return self.count

    def has_record_of(self, subject: NodeId) -> bool:
        """Whether the record of `subject` still waits for transmissions."""
        return b"" in self._by_subject.get(subject, {})

    def add_record(self, subject: NodeId, record: Signed) -> None:
        """Adds a new record. All waiting news about this member is void."""
        self.drop(subject)
        self._add(subject, b"", record)

    def add_accusation(self, accusation: Accusation) -> None:
        """Adds an accusation. It replaces a weaker one by the same accuser."""
        self._add(NodeId(accusation.subject), accusation.accuser, accusation)

    def drop(self, subject: NodeId) -> None:
        """Removes all news about `subject`."""
        for entry in self._by_subject.pop(subject, {}).values():
            self._void(entry)

    def keep_only(self, subject: NodeId) -> None:
        """Removes all news about others."""
        for other in [each for each in self._by_subject if each != subject]:
            self.drop(other)

    def drop_suspicions(self, subject: NodeId) -> None:
        """Removes suspicions against `subject`, since its death is proven."""
        for entry in list(self._by_subject.get(subject, {}).values()):
            if isinstance(entry.item, Accusation) and entry.item.verdict != "dead":
                self._remove(entry)

    def hears(self, item: Signed | Accusation) -> bool:
        """Another node has sent `item`. Returns whether it waits here too, and so is not new."""
        entry = self._entries.get(item)
        if entry is None:
            return False
        if (entry.echoes + 1) * (_SENT_PER_ECHO + 1) <= entry.transmits + 1:
            entry.echoes += 1
            entry.transmits += 1
        return True

    def take(self, room_bytes: int, limit: int) -> tuple[list[Signed], list[Accusation]]:
        """As many items as fit into `free_window_bytes`. Each counts as transmitted."""
        records: list[Signed] = []
        accusations: list[Accusation] = []
        taken: list[_Entry] = []
        skipped: list[_Entry] = []
        while self._heap and room_bytes >= ACCUSATION_BYTES and len(skipped) < _MAX_SKIPS:
            entry = heapq.heappop(self._heap)[2]
            if entry.replaced:
                continue
            if entry.size > room_bytes:
                skipped.append(entry)
                continue
            room_bytes -= entry.size
            taken.append(entry)
            if isinstance(entry.item, Signed):
                records.append(entry.item)
            else:
                accusations.append(entry.item)
        for entry in skipped:
            self._push(entry)
        for entry in taken:
            entry.transmits += 1
            if entry.transmits < limit:
                self._push(entry)
            else:
                self._remove(entry)
        return records, accusations

    def _add(self, subject: NodeId, slot: bytes, item: Signed | Accusation) -> None:
        slots = self._by_subject.setdefault(subject, {})
        if (old := slots.get(slot)) is not None:
            self._void(old)
        self._order += 1
        entry = _Entry(subject, slot, item, size_of(item), self._order)
        slots[slot] = self._entries[item] = entry
        self.count += 1
        self._push(entry)

    def _push(self, entry: _Entry) -> None:
        heapq.heappush(self._heap, (entry.transmits, -entry.order, entry))

    def _remove(self, entry: _Entry) -> None:
        slots = self._by_subject[entry.subject]
        del slots[entry.slot]
        if not slots:
            del self._by_subject[entry.subject]
        self._void(entry)

    def _void(self, entry: _Entry) -> None:
        entry.replaced = True
        del self._entries[entry.item]
        self.count -= 1


SEAL_OVERHEAD_BYTES = 72
"""What sealing adds to a datagram (`gossipcache.net.datagram_crypto`)."""
HEADER_BYTES = 112
"""More than any datagram takes without its gossip."""


class DatagramWriter:
    """Fills each datagram with gossip, up to its size limit."""

    def __init__(
        self,
        cluster_id: bytes,
        table: MemberTable,
        queue: BroadcastQueue,
        proofs: Callable[[NodeId], tuple[Accusation, ...]],
        emit: Callable[[Effect], None],
    ) -> None:
        self._room_bytes = MAX_DATAGRAM_BYTES - SEAL_OVERHEAD_BYTES - HEADER_BYTES
        self._cluster_id = cluster_id
        self._table = table
        self._queue = queue
        self._proofs = proofs
        self._emit = emit

    def post(
        self,
        kind: Callable[..., Datagram],
        address: Address,
        recipient: Member | None,
        *,
        records: tuple[Signed, ...] = (),
        **fields: object,
    ) -> None:
        """Sends a datagram of `kind`, with `records` first. If the recipient is suspect or dead, it
        gets its own record and the accusations, so that it can refute them (Lifeguard's buddy
        system)."""
        accusations: tuple[Accusation, ...] = ()
        if recipient is not None and recipient.state in ("suspect", "dead"):
            records += (recipient.record,)
            accusations = self._proofs(recipient.node_id)[:2]
        # Each item is sent a few times only, so none is sent to unknown nodes.
        if recipient is not None and self._queue.count:
            room_bytes = self._room_bytes - ACCUSATION_BYTES * len(accusations)
            room_bytes -= sum(size_of(record) for record in records)
            news = self._queue.take(room_bytes, retransmit_limit(self._table.live_count))
            records += tuple(news[0])
            accusations += tuple(news[1])
        message = kind(
            cluster_id=self._cluster_id,
            sender=self._table.me.node_id,
            records=records,
            accusations=accusations,
            **fields,
        )
        key = None if recipient is None else recipient.public_key
        self._emit(SendDatagram(address, message, key))
