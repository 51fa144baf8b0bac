"""Tests for super-seeding, in which a complete parent offers each child different pieces."""

from __future__ import annotations

from gossipcache.model.ids import NodeId
from gossipcache.transfer.upload.super_seeding import (
    MAX_IDLE_POLLS,
    OFFER_BATCH_PIECES,
    RECENT_REQUESTS_TRACKED,
    SLOW_CHILD_ROUNDS,
    SuperSeeder,
)

PIECES = 16
EVERYTHING = (1 << PIECES) - 1
ANNE, BERT, CARL = (NodeId(name * 16) for name in (b"a", b"b", b"c"))


def seeding(*children: NodeId, start: int = 0) -> SuperSeeder:
    made = SuperSeeder(PIECES, start)
    for child in children:
        made.add_child(child)
    return made


def ask_for_all(made: SuperSeeder, child: NodeId, pieces: int) -> None:
    for index in range(PIECES):
        if pieces >> index & 1:
            made.record_request(child, index)


def answer(made: SuperSeeder, child: NodeId, pieces: int) -> None:
    ask_for_all(made, child, pieces)
    for _ in range(pieces.bit_count()):
        made.finish_request(child)


def test_sole_child_is_offered_everything_after_first_batch() -> None:
    made = seeding(ANNE)
    first = made.next_offer(ANNE)
    assert first.bit_count() == OFFER_BATCH_PIECES
    answer(made, ANNE, first)
    assert made.next_offer(ANNE) == EVERYTHING & ~first
    assert made.has_offered_all(ANNE)


def test_first_child_gets_only_next_batch_when_second_joins() -> None:
    made = seeding(ANNE)
    first = made.next_offer(ANNE)
    made.add_child(BERT)
    answer(made, ANNE, first)
    assert made.next_offer(ANNE).bit_count() == OFFER_BATCH_PIECES
    assert not made.has_offered_all(ANNE)


def test_pieces_requested_by_formerly_sole_child_are_not_offered_again() -> None:
    made = seeding(ANNE)
    answer(made, ANNE, made.next_offer(ANNE))
    made.next_offer(ANNE)
    made.add_child(BERT)
    ask_for_all(made, ANNE, 0b11110000)
    assert made.next_offer(BERT) == 0b111100000000


def test_reconnected_child_keeps_getting_offers_after_old_channel_closes() -> None:
    made = seeding(ANNE, BERT)
    first = made.next_offer(ANNE)
    ask_for_all(made, ANNE, first)
    made.add_child(ANNE)  # The old, half-open channel closes only after the reconnect.
    made.finish_request(ANNE, lost=0)
    made.remove_child(ANNE)
    assert made.has_child(ANNE)
    assert made.next_offer(ANNE)
    assert any(made.next_offer(ANNE) for _ in range(MAX_IDLE_POLLS)), (
        "no request of the new channel is open"
    )
    made.remove_child(ANNE)
    assert not made.has_child(ANNE)


def test_children_are_offered_disjoint_pieces() -> None:
    made = seeding(ANNE, BERT, start=2)
    assert [made.next_offer(ANNE), made.next_offer(BERT)] == [0b111100, 0b1111000000]


def test_child_gets_new_offer_after_requesting_previous_one() -> None:
    made = seeding(ANNE, BERT)
    first = made.next_offer(ANNE)
    assert [made.record_request(ANNE, index) for index in range(OFFER_BATCH_PIECES)] == [
        False,
        False,
        True,
        True,
    ]
    assert made.next_offer(ANNE) == first << OFFER_BATCH_PIECES


def test_idle_child_gets_new_offer_only_after_several_polls() -> None:
    made = seeding(ANNE, BERT)
    first = made.next_offer(ANNE)
    told = [made.next_offer(ANNE) for _ in range(2 * MAX_IDLE_POLLS)]
    silence = [0] * (MAX_IDLE_POLLS - 1)
    assert told == [
        *silence,
        first << OFFER_BATCH_PIECES,
        *silence,
        first << 2 * OFFER_BATCH_PIECES,
    ]


def test_offer_skips_pieces_child_obtained_elsewhere() -> None:
    made = seeding(ANNE, BERT)
    assert made.next_offer(ANNE) == 0b1111
    assert not made.record_have(ANNE, 0b11)
    assert made.record_have(ANNE, 0b110100)
    assert made.next_offer(ANNE) == 0b1111000000
    assert made.next_offer(BERT) == 0b110000 | 0b11 << 10


def test_removing_child_does_not_release_pieces_it_obtained_elsewhere() -> None:
    made = seeding(ANNE, BERT, CARL)
    told = made.next_offer(BERT)
    made.record_have(ANNE, EVERYTHING)
    assert made.next_offer(ANNE) == 0
    made.remove_child(ANNE)
    assert not made.next_offer(CARL) & told


def test_complete_child_gets_no_offers() -> None:
    made = seeding(ANNE)
    made.record_have(ANNE, EVERYTHING)
    assert made.has_offered_all(ANNE)
    assert not made.record_have(BERT, EVERYTHING), "it does not follow"


def test_child_with_pending_request_gets_no_offers() -> None:
    made = seeding(ANNE, BERT)
    made.next_offer(ANNE)
    made.record_request(ANNE, 0)
    assert [made.next_offer(ANNE) for _ in range(2 * MAX_IDLE_POLLS)] == [0] * (2 * MAX_IDLE_POLLS)


def test_unserved_offers_are_reassigned_when_child_leaves() -> None:
    made = seeding(ANNE, BERT, CARL)
    made.next_offer(ANNE)
    made.record_request(ANNE, 0)
    made.remove_child(ANNE)
    assert made.next_offer(BERT) == 0b1111


def test_each_piece_is_offered_to_only_one_active_child() -> None:
    made = seeding(ANNE, BERT)
    told = {ANNE: 0, BERT: 0}
    for _ in range(PIECES):
        for child in (ANNE, BERT):
            told[child] |= (news := made.next_offer(child))
            answer(made, child, news)
    assert told[ANNE] | told[BERT] == EVERYTHING
    assert not told[ANNE] & told[BERT]


def test_recent_pieces_of_departed_child_are_offered_again() -> None:
    made = seeding(ANNE, BERT, CARL)
    answer(made, ANNE, EVERYTHING)
    assert made.next_offer(BERT) == 0
    made.remove_child(ANNE)
    assert made.next_offer(BERT) == 0b1111 << PIECES - RECENT_REQUESTS_TRACKED


def test_lost_piece_is_offered_again() -> None:
    made = seeding(ANNE, BERT)
    answer(made, ANNE, EVERYTHING)
    made.finish_request(ANNE, lost=3)
    assert made.next_offer(BERT) == 0b1000


def test_last_remaining_child_is_offered_all_pieces() -> None:
    made = seeding(ANNE, BERT)
    answer(made, ANNE, EVERYTHING)
    made.remove_child(ANNE)
    made.next_offer(BERT)
    answer(made, BERT, 0b1111)
    for _ in range(PIECES):
        answer(made, BERT, made.next_offer(BERT))
    assert made.has_offered_all(BERT)


def test_child_without_other_sources_is_eventually_offered_all_pieces() -> None:
    made = seeding(ANNE, BERT)
    made.next_offer(BERT)
    heard = 0
    for _ in range(2 * PIECES):
        pieces = made.next_offer(ANNE)
        heard |= pieces
        ask_for_all(made, ANNE, pieces)
        for _ in range(pieces.bit_count()):
            made.finish_request(ANNE)
    assert heard == EVERYTHING


def test_seeder_is_idle_after_last_child_leaves() -> None:
    made = seeding(ANNE)
    made.remove_child(ANNE)
    made.remove_child(ANNE)
    assert made.is_idle
    assert not made.has_child(ANNE)
    assert made.next_offer(ANNE) == 0


def test_pieces_pending_at_slow_child_are_offered_again_once() -> None:
    made = seeding(ANNE, BERT)
    slow = made.next_offer(ANNE)
    ask_for_all(made, ANNE, slow)
    answer(made, BERT, EVERYTHING & ~slow)
    assert made.next_offer(BERT) == 0
    for _ in range(3 * SLOW_CHILD_ROUNDS):
        made.finish_request(BERT)
    assert made.next_offer(BERT) == slow
    made.add_child(CARL)
    assert made.next_offer(CARL) == 0, "once is enough"


def test_seeder_skips_ahead_when_child_already_has_its_offer() -> None:
    made = seeding(ANNE)
    late = made.next_offer(ANNE)
    made.record_have(ANNE, late)
    after = made.next_offer(ANNE)
    assert after == 0b1111 << 6, "not with the pieces that come next"
