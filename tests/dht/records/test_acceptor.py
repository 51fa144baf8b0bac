"""Tests for the Paxos acceptor."""

import pytest

from gossipcache.dht.records import acceptor as replica_module
from gossipcache.dht.records.acceptor import Acceptor, StateTransfer
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.paxos import (
    Ballot,
    PaxosAcceptRequest,
    PaxosPrepareRequest,
    PaxosReadRequest,
    PaxosResponse,
    PreviousRing,
    Proposal,
    RegisterResult,
    RingExchangeRequest,
    StateTransferRequest,
    StateTransferResponse,
    VersionedRing,
)

ME, OTHER = NodeId(b"a" * 16), NodeId(b"b" * 16)
EPOCH = 7
KEY = TaskId(b"k" * 32)


def make_sole_acceptor() -> Acceptor:
    """Create an acceptor that is the only member of its ring."""
    replica = Acceptor(ME)
    replica.bootstrap_ring(EPOCH)
    return replica


def send_request(replica: Acceptor, message: Message) -> RegisterResult:
    """Handle a request and return the result for its first key."""
    response = replica.handle_request(message, ME)
    assert isinstance(response, PaxosResponse)
    return response.answers[0]


def ballot(counter: int) -> Ballot:
    return Ballot(EPOCH, 1, counter)


def prepare(replica: Acceptor, counter: int) -> RegisterResult:
    return send_request(
        replica, PaxosPrepareRequest(ring=replica.ring, keys=(KEY,), ballot=ballot(counter))
    )


def accept(replica: Acceptor, counter: int, value: bytes) -> RegisterResult:
    proposal = Proposal(KEY, counter, value)
    message = PaxosAcceptRequest(ring=replica.ring, ballot=ballot(counter), proposals=(proposal,))
    return send_request(replica, message)


def run_transfer(new: Acceptor, *sources: Acceptor) -> list[StateTransferResponse]:
    """Copy the records of `sources` to `new`, and return the pages."""
    transfer, pages = StateTransfer(new.ring), []
    for source in sources:
        while source.me not in transfer.finished:
            after = transfer.cursors.get(source.me, b"")
            request, keys = new.build_transfer_request(transfer, after)
            page = source.handle_request(request, new.me)
            assert isinstance(page, StateTransferResponse)
            transfer.add_page(source.me, page, keys)
            pages.append(page)
    new.install_transferred_records(transfer)
    return pages


def restart(replica: Acceptor) -> Acceptor:
    """Create an acceptor from the changes that `replica` has made."""
    again = Acceptor(replica.me)
    for key, value, _ in replica.pop_pending_writes():
        assert value is not None
        again.load_journal_entry(key, value)
    return again


def test_promise_rejects_lower_ballots() -> None:
    replica = make_sole_acceptor()
    assert prepare(replica, 5).is_ok
    assert not prepare(replica, 5).is_ok
    assert not accept(replica, 4, b"old").is_ok
    assert accept(replica, 5, b"new").is_ok
    assert prepare(replica, 6).register.value == b"new"


def test_promises_and_values_survive_restart() -> None:
    replica = make_sole_acceptor()
    prepare(replica, 5)
    accept(replica, 5, b"value")
    again = restart(replica)
    assert again.ring == replica.ring
    assert not accept(again, 4, b"old").is_ok
    assert (
        send_request(again, PaxosReadRequest(ring=again.ring, keys=(KEY,))).register.value
        == b"value"
    )


def test_late_accept_does_not_resurrect_purged_record() -> None:
    replica = make_sole_acceptor()
    accept(replica, 5, b"value")
    assert accept(replica, 6, b"").is_ok
    assert KEY not in replica.registers
    assert not accept(replica, 5, b"late").is_ok
    assert replica.state.max_purged_version == 5


def test_request_on_old_ring_is_rejected_with_current_ring() -> None:
    replica = make_sole_acceptor()
    old = replica.ring
    later = VersionedRing(2, EPOCH, (ME, OTHER), (old.as_previous,))
    replica.handle_request(RingExchangeRequest(ring=later), OTHER)
    assert replica.ring == later
    response = replica.handle_request(PaxosReadRequest(ring=old, keys=(KEY,)), OTHER)
    assert response == PaxosResponse(ring=later)


def test_empty_acceptor_rejects_ring_that_already_includes_it() -> None:
    replica = Acceptor(ME)
    assert not replica.adopt_ring(VersionedRing(4, EPOCH, (ME, OTHER)))
    assert replica.adopt_ring(VersionedRing(5, EPOCH, (OTHER,)))
    assert replica.state.first_ring_number == 5


@pytest.mark.parametrize("is_survivor", [False, True])
def test_acceptor_keeps_records_in_higher_epoch_only_when_survivor(is_survivor: bool) -> None:
    replica = make_sole_acceptor()
    accept(replica, 1, b"value")
    survivors = (ME, OTHER) if is_survivor else (OTHER,)
    ring = VersionedRing(2, EPOCH + 1, survivors, (PreviousRing(1, survivors, is_forced=True),))
    assert replica.adopt_ring(ring)
    assert (KEY in replica.registers) == is_survivor


def test_acceptor_ignores_ring_when_its_epoch_is_lower() -> None:
    assert not make_sole_acceptor().adopt_ring(VersionedRing(99, EPOCH - 1, (OTHER,)))


@pytest.mark.parametrize(("records", "scanned"), [(300, 5000), (6, 1), (6, 5)])
def test_state_transfer_copies_all_records_in_pages(
    records: int, scanned: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_module, "MAX_SCANNED_PER_PAGE", scanned)
    old = make_sole_acceptor()
    for number in range(records):
        key = TaskId(number.to_bytes(32, "little"))
        proposal = Proposal(key, 1, bytes(1000))
        message = PaxosAcceptRequest(ring=old.ring, ballot=ballot(1), proposals=(proposal,))
        old.handle_request(message, ME)
    first = old.ring
    ring = VersionedRing(2, EPOCH, (ME, OTHER), (first.as_previous,))
    new = Acceptor(OTHER)
    new.adopt_ring(first)
    new.adopt_ring(ring)
    assert not new.state.is_ready
    assert len(run_transfer(new, old)) > 1
    assert new.registers.keys() == old.registers.keys()
    assert new.state.is_ready


def test_state_transfer_does_not_rewrite_unchanged_record() -> None:
    replica = make_sole_acceptor()
    accept(replica, 1, b"value")
    replica.adopt_ring(VersionedRing(3, EPOCH, (ME,), (replica.ring.as_previous,)))
    assert not replica.can_vote_on(KEY)
    replica.pop_pending_writes()
    assert [page.rows for page in run_transfer(replica, replica)] == [()]
    assert KEY not in {write.key for write in replica.pop_pending_writes()}
    assert replica.get_register(KEY).value == b"value"


def test_state_transfer_continues_when_source_restarts_between_pages() -> None:
    old = make_sole_acceptor()
    accept(old, 1, b"value")
    ring = VersionedRing(2, EPOCH, (ME, OTHER), (old.ring.as_previous,))
    page = restart(old).handle_request(StateTransferRequest(ring=ring, after=b"a"), OTHER)
    assert isinstance(page, StateTransferResponse)
    assert [row.key for row in page.rows] == [KEY]


def test_removed_scheduler_does_not_resurrect_purged_record() -> None:
    removed, other = make_sole_acceptor(), Acceptor(OTHER)
    accept(removed, 1, b"purged since")
    without = VersionedRing(5, EPOCH, (OTHER,), (PreviousRing(4, (OTHER,)),))
    rejoined = VersionedRing(6, EPOCH, (ME, OTHER), (without.as_previous,))
    for ring in (without, rejoined):
        removed.adopt_ring(ring)
    removed = restart(removed)
    assert KEY in removed.registers
    assert not removed.can_vote_on(KEY)
    other.adopt_ring(VersionedRing(4, EPOCH, ()))
    # The ring changes again before the transfer, which makes the removed scheduler a source.
    latest = VersionedRing(7, EPOCH, (ME, OTHER), (rejoined.as_previous, without.as_previous))
    for replica in (other, removed):
        replica.adopt_ring(latest)
        run_transfer(replica, other, removed)
        assert KEY not in replica.registers
