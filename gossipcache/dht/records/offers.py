"""The writes that a scheduler serves for degraded records.

Holders offer their provisional manifests and tombstones, and the confirmed ones that a scheduler
lacks. Offers never enter a register and are not persisted. The durable state is in the holder's
store. An offer lasts for the whole outage, so the holder repeats it only to a scheduler that lacks
it, and replays it afterwards.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from gossipcache.dht.records.task_record import TaskRecord, decode_record_in_epoch, encode_record
from gossipcache.model.ids import NodeId, TaskId

REPLAY_PERIOD_S = 300.0
"""How long offers outlast an outage, in case the next one begins before they are replayed."""
MAX_TOTAL_BYTES = 2**30
"""Above this, each sender is limited to an equal quota."""
MAX_BYTES_PER_SENDER = 2**28


@dataclass(frozen=True, slots=True)
class _Offer:
    value: bytes
    """The encoded record, which takes a tenth of the memory."""
    epoch: int
    sender: NodeId


class OfferTable:
    """The merged offers for each task."""

    def __init__(self) -> None:
        self._offers: dict[TaskId, _Offer] = {}
        self._bytes_by_sender: Counter[NodeId] = Counter()
        self._total_bytes = 0

    def get(self, task_id: TaskId) -> TaskRecord | None:
        offer = self._offers.get(task_id)
        if offer is None:
            return None
        return decode_record_in_epoch(offer.value, offer.epoch, is_offered=True)

    def put(self, task_id: TaskId, record: TaskRecord, sender: NodeId) -> bool:
        """Add or replace an offer. Return False if the sender has used up its quota."""
        limit_bytes = MAX_BYTES_PER_SENDER
        if self._total_bytes >= MAX_TOTAL_BYTES:
            limit_bytes = min(limit_bytes, MAX_TOTAL_BYTES // len(self._bytes_by_sender))
        if self._bytes_by_sender[sender] >= limit_bytes:
            return False
        self.remove(task_id)
        offer = _Offer(encode_record(record), record.epoch, sender)
        self._offers[task_id] = offer
        self._charge(offer, 1)
        return True

    def remove_from(self, is_selected: Callable[[NodeId], bool]) -> list[TaskId]:
        """Remove the offers of the selected senders, and return their tasks."""
        senders = set(filter(is_selected, self._bytes_by_sender))
        if not senders:
            return []
        task_ids = [task_id for task_id, offer in self._offers.items() if offer.sender in senders]
        for task_id in task_ids:
            self.remove(task_id)
        return task_ids

    def remove(self, task_id: TaskId) -> None:
        offer = self._offers.pop(task_id, None)
        if offer is not None:
            self._charge(offer, -1)

    def _charge(self, offer: _Offer, sign: int) -> None:
        self._total_bytes += sign * len(offer.value)
        self._bytes_by_sender[offer.sender] += sign * len(offer.value)
        if not self._bytes_by_sender[offer.sender]:
            del self._bytes_by_sender[offer.sender]
