"""Tie a scheduler's grants to its acceptor and its journal."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio

from gossipcache.dht.records.acceptor import NEXT_RING_KEY, Acceptor
from gossipcache.dht.records.name_table import NameTable
from gossipcache.dht.records.read_leases.grantor import LeaseGrantor, Lessee
from gossipcache.dht.records.task_record import decode_record
from gossipcache.dht.records.wal import WriteAheadLog
from gossipcache.errors import NoSpace
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.paxos import (
    PaxosAcceptRequest,
    RingExchangeRequest,
    StateTransferRequest,
    VersionedRing,
)
from gossipcache.protocol.messages.read_leases import ReadLeaseResponse


@dataclass
class LeaseServer:
    """Decides what a request contradicts, and keeps the grants in force across a restart.

    After a recall, act before the next checkpoint, at which a new lease could be granted.
    """

    grantor: LeaseGrantor
    acceptor: Acceptor
    log: WriteAheadLog
    names: NameTable
    wall_time: Callable[[], float]

    def on_journal_loaded(self) -> None:
        if self.acceptor.state.may_have_leases:
            self.grantor.assume_forgotten_grants()

    async def grant(self, lessee: Lessee, subtree: str) -> ReadLeaseResponse:
        """Grant or renew a lease. The acceptor must be ready to vote. Raises `Busy`."""
        ring = self.acceptor.ring
        response = ReadLeaseResponse(
            grant_id=self.grantor.grant(lessee, subtree, ring.ring_id),
            ring=ring,
            is_vacant=self.names.is_vacant(subtree),
            wall_s=int(self.wall_time()),
        )
        if lessee.node != self.acceptor.me:  # Our own leases end with this process.
            self.acceptor.set_may_have_leases(True)
        await self.log.commit()
        return response

    async def recall_for_request(self, message: Message) -> bool:
        """End the leases that a scheduler's request contradicts, and return whether that waited."""
        match message:
            case PaxosAcceptRequest():
                return await self._recall(message.ring, partial(self._iter_changed_names, message))
            case StateTransferRequest() | RingExchangeRequest():
                return await self._recall(message.ring, tuple)
        return False  # A read or a promise lets nothing else be committed.

    async def recall_for_offers(self, names: list[str]) -> None:
        await self._recall(self.acceptor.ring, lambda: names)

    async def _recall(
        self, ring: VersionedRing, iter_changed_names: Callable[[], Iterable[str]]
    ) -> bool:
        has_waited = trio.current_time() < self.grantor.forgotten_until
        if has_waited:
            await trio.sleep_until(self.grantor.forgotten_until)
        # Both the ring and the registers may change while we wait.
        while await self.grantor.recall(
            max(ring.ring_id, self.acceptor.ring.ring_id), iter_changed_names()
        ):
            has_waited = True
        return has_waited

    def _iter_changed_names(self, message: PaxosAcceptRequest) -> Iterator[str]:
        """Yield the names that get another value. A purge changes no answer."""
        for proposal in message.proposals:
            is_repair = proposal.value == self.acceptor.get_register(proposal.key).value
            if is_repair or proposal.key == NEXT_RING_KEY:
                continue
            record = decode_record(proposal.value)
            if record is not None:
                yield record.last_manifest.manifest.cid

    async def expire(self) -> None:
        """Purge old grants, and note in the journal when the next start need not wait."""
        self.grantor.purge()
        if self.grantor.is_bound or self.log.fault or not self.acceptor.state.may_have_leases:
            return
        self.acceptor.set_may_have_leases(False)
        with suppress(NoSpace, OSError):  # The log reports a fault itself.
            await self.log.commit()
