"""Tests for super-seeding, in which a complete parent offers each child different pieces."""

from __future__ import annotations

from gossipcache.model.ids import NodeId
from gossipcache.transfer.upload.super_seeding import (
    MAX_IGNORED_OFFER_POLLS,
    MAX_RECENT_REQUESTS,
    OFFER_BATCH_PIECES,
    SLOW_REQUEST_THRESHOLD_PER_CHILD,
    SuperSeeder,
)

PIECES = 16
EVERYTHING = (1 << PIECES) - 1
ANNE, BERT, CARL = (NodeId(name * 16) for name in (b"a", b"b", b"c"))


def make_seeder(*children: NodeId, start: int = 0) -> SuperSeeder:
    seeder = SuperSeeder(PIECES, start)
    for child in children:
        seeder.add_child(child)
    return seeder


def request_pieces(seeder: SuperSeeder, child: NodeId, pieces: int) -> None:
    for index in range(PIECES):
        if pieces >> index & 1:
            seeder.record_request(child, index)


def serve_pieces(seeder: SuperSeeder, child: NodeId, pieces: int) -> None:
    request_pieces(seeder, child, pieces)
    for _ in range(pieces.bit_count()):
        seeder.finish_request(child)


def test_sole_child_is_offered_everything_after_first_batch() -> None:
    seeder = make_seeder(ANNE)
    first = seeder.next_offer(ANNE)
    assert first.bit_count() == OFFER_BATCH_PIECES
    serve_pieces(seeder, ANNE, first)
    assert seeder.next_offer(ANNE) == EVERYTHING & ~first
    assert seeder.has_offered_all(ANNE)


def test_first_child_gets_only_next_batch_when_second_joins() -> None:
    seeder = make_seeder(ANNE)
    first = seeder.next_offer(ANNE)
    seeder.add_child(BERT)
    serve_pieces(seeder, ANNE, first)
    assert seeder.next_offer(ANNE).bit_count() == OFFER_BATCH_PIECES
    assert not seeder.has_offered_all(ANNE)


def test_pieces_requested_by_formerly_sole_child_are_not_offered_again() -> None:
    seeder = make_seeder(ANNE)
    serve_pieces(seeder, ANNE, seeder.next_offer(ANNE))
    seeder.next_offer(ANNE)
    seeder.add_child(BERT)
    request_pieces(seeder, ANNE, 0b11110000)
    assert seeder.next_offer(BERT) == 0b111100000000


def test_reconnected_child_keeps_getting_offers_after_old_channel_closes() -> None:
    seeder = make_seeder(ANNE, BERT)
    first = seeder.next_offer(ANNE)
    request_pieces(seeder, ANNE, first)
    seeder.add_child(ANNE)  # The old, half-open channel closes only after the reconnect.
    seeder.finish_request(ANNE, lost=0)
    seeder.remove_child(ANNE)
    assert seeder.has_child(ANNE)
    assert seeder.next_offer(ANNE)
    assert any(seeder.next_offer(ANNE) for _ in range(MAX_IGNORED_OFFER_POLLS)), (
        "no request of the new channel is open"
    )
    seeder.remove_child(ANNE)
    assert not seeder.has_child(ANNE)


def test_children_are_offered_disjoint_pieces() -> None:
    seeder = make_seeder(ANNE, BERT, start=2)
    assert [seeder.next_offer(ANNE), seeder.next_offer(BERT)] == [0b111100, 0b1111000000]


def test_child_gets_new_offer_after_requesting_previous_one() -> None:
    seeder = make_seeder(ANNE, BERT)
    first = seeder.next_offer(ANNE)
    assert [seeder.record_request(ANNE, index) for index in range(OFFER_BATCH_PIECES)] == [
        False,
        False,
        True,
        True,
    ]
    assert seeder.next_offer(ANNE) == first << OFFER_BATCH_PIECES


def test_idle_child_gets_new_offer_only_after_several_polls() -> None:
    seeder = make_seeder(ANNE, BERT)
    first = seeder.next_offer(ANNE)
    offered = [seeder.next_offer(ANNE) for _ in range(2 * MAX_IGNORED_OFFER_POLLS)]
    silence = [0] * (MAX_IGNORED_OFFER_POLLS - 1)
    assert offered == [
        *silence,
        first << OFFER_BATCH_PIECES,
        *silence,
        first << 2 * OFFER_BATCH_PIECES,
    ]


def test_offer_skips_pieces_child_obtained_elsewhere() -> None:
    seeder = make_seeder(ANNE, BERT)
    assert seeder.next_offer(ANNE) == 0b1111
    assert not seeder.record_have(ANNE, 0b11)
    assert seeder.record_have(ANNE, 0b110100)
    assert seeder.next_offer(ANNE) == 0b1111000000
    assert seeder.next_offer(BERT) == 0b110000 | 0b11 << 10


def test_removing_child_does_not_release_pieces_it_obtained_elsewhere() -> None:
    seeder = make_seeder(ANNE, BERT, CARL)
    offered = seeder.next_offer(BERT)
    seeder.record_have(ANNE, EVERYTHING)
    assert seeder.next_offer(ANNE) == 0
    seeder.remove_child(ANNE)
    assert not seeder.next_offer(CARL) & offered


def test_complete_child_gets_no_offers() -> None:
    seeder = make_seeder(ANNE)
    seeder.record_have(ANNE, EVERYTHING)
    assert seeder.has_offered_all(ANNE)
    assert not seeder.record_have(BERT, EVERYTHING), "it does not follow"


def test_child_with_pending_request_gets_no_offers() -> None:
    seeder = make_seeder(ANNE, BERT)
    seeder.next_offer(ANNE)
    seeder.record_request(ANNE, 0)
    assert [seeder.next_offer(ANNE) for _ in range(2 * MAX_IGNORED_OFFER_POLLS)] == [0] * (
        2 * MAX_IGNORED_OFFER_POLLS
    )


def test_unserved_offers_are_reassigned_when_child_leaves() -> None:
    seeder = make_seeder(ANNE, BERT, CARL)
    seeder.next_offer(ANNE)
    seeder.record_request(ANNE, 0)
    seeder.remove_child(ANNE)
    assert seeder.next_offer(BERT) == 0b1111


def test_each_piece_is_offered_to_only_one_active_child() -> None:
    seeder = make_seeder(ANNE, BERT)
    offered = {ANNE: 0, BERT: 0}
    for _ in range(PIECES):
        for child in (ANNE, BERT):
            offered[child] |= (offer := seeder.next_offer(child))
            serve_pieces(seeder, child, offer)
    assert offered[ANNE] | offered[BERT] == EVERYTHING
    assert not offered[ANNE] & offered[BERT]


def test_recent_pieces_of_departed_child_are_offered_again() -> None:
    seeder = make_seeder(ANNE, BERT, CARL)
    serve_pieces(seeder, ANNE, EVERYTHING)
    assert seeder.next_offer(BERT) == 0
    seeder.remove_child(ANNE)
    assert seeder.next_offer(BERT) == 0b1111 << PIECES - MAX_RECENT_REQUESTS


def test_lost_piece_is_offered_again() -> None:
    seeder = make_seeder(ANNE, BERT)
    serve_pieces(seeder, ANNE, EVERYTHING)
    seeder.finish_request(ANNE, lost=3)
    assert seeder.next_offer(BERT) == 0b1000


def test_last_remaining_child_is_offered_all_pieces() -> None:
    seeder = make_seeder(ANNE, BERT)
    serve_pieces(seeder, ANNE, EVERYTHING)
    seeder.remove_child(ANNE)
    seeder.next_offer(BERT)
    serve_pieces(seeder, BERT, 0b1111)
    for _ in range(PIECES):
        serve_pieces(seeder, BERT, seeder.next_offer(BERT))
    assert seeder.has_offered_all(BERT)


def test_child_without_other_sources_is_eventually_offered_all_pieces() -> None:
    seeder = make_seeder(ANNE, BERT)
    seeder.next_offer(BERT)
    offered = 0
    for _ in range(2 * PIECES):
        pieces = seeder.next_offer(ANNE)
        offered |= pieces
        request_pieces(seeder, ANNE, pieces)
        for _ in range(pieces.bit_count()):
            seeder.finish_request(ANNE)
    assert offered == EVERYTHING


def test_seeder_is_idle_after_last_child_leaves() -> None:
    seeder = make_seeder(ANNE)
    seeder.remove_child(ANNE)
    seeder.remove_child(ANNE)
    assert seeder.is_idle
    assert not seeder.has_child(ANNE)
    assert seeder.next_offer(ANNE) == 0


def test_pieces_pending_at_slow_child_are_offered_again_once() -> None:
    seeder = make_seeder(ANNE, BERT)
    slow = seeder.next_offer(ANNE)
    request_pieces(seeder, ANNE, slow)
    serve_pieces(seeder, BERT, EVERYTHING & ~slow)
    assert seeder.next_offer(BERT) == 0
    for _ in range(3 * SLOW_REQUEST_THRESHOLD_PER_CHILD):
        seeder.finish_request(BERT)
    assert seeder.next_offer(BERT) == slow
    seeder.add_child(CARL)
    assert seeder.next_offer(CARL) == 0, "once is enough"


def test_seeder_skips_ahead_when_child_already_has_its_offer() -> None:
    seeder = make_seeder(ANNE)
    late = seeder.next_offer(ANNE)
    seeder.record_have(ANNE, late)
    after = seeder.next_offer(ANNE)
    assert after == 0b1111 << 6, "not with the pieces that come next"
