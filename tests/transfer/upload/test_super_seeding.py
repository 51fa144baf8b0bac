"""How a complete parent spreads its pieces over several children."""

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


def test_a_child_that_is_still_alone_when_it_has_the_first_pieces_hears_of_more_at_once() -> None:
    made = seeding(ANNE)
    first = made.next_offer(ANNE)
    assert first.bit_count() == OFFER_BATCH_PIECES
    answer(made, ANNE, first)
    assert made.next_offer(ANNE) == EVERYTHING & ~first
    assert made.has_offered_all(ANNE)


def test_who_comes_first_of_several_does_not_hear_of_everything() -> None:
    made = seeding(ANNE)
    first = made.next_offer(ANNE)
    made.add_child(BERT)
    answer(made, ANNE, first)
    assert made.next_offer(ANNE).bit_count() == OFFER_BATCH_PIECES
    assert not made.has_offered_all(ANNE)


def test_what_a_child_that_was_alone_asks_for_is_not_offered_to_others() -> None:
    made = seeding(ANNE)
    answer(made, ANNE, made.next_offer(ANNE))
    made.next_offer(ANNE)
    made.add_child(BERT)
    ask_for_all(made, ANNE, 0b11110000)
    assert made.next_offer(BERT) == 0b111100000000


def test_a_child_that_connects_anew_is_told_on_though_its_old_channel_ends_later() -> None:
    made = seeding(ANNE, BERT)
    first = made.next_offer(ANNE)
    ask_for_all(made, ANNE, first)
    made.add_child(ANNE)  # The old channel is half-open, and ends now.
    made.finish_request(ANNE, lost=0)
    made.remove_child(ANNE)
    assert made.has_child(ANNE)
    assert made.next_offer(ANNE)
    assert any(made.next_offer(ANNE) for _ in range(MAX_IDLE_POLLS)), (
        "no request of the new channel is open"
    )
    made.remove_child(ANNE)
    assert not made.has_child(ANNE)


def test_several_children_hear_of_different_pieces() -> None:
    made = seeding(ANNE, BERT, start=2)
    assert [made.next_offer(ANNE), made.next_offer(BERT)] == [0b111100, 0b1111000000]


def test_who_has_asked_for_what_it_knows_hears_of_more() -> None:
    made = seeding(ANNE, BERT)
    first = made.next_offer(ANNE)
    assert [made.record_request(ANNE, index) for index in range(OFFER_BATCH_PIECES)] == [
        False,
        False,
        True,
        True,
    ]
    assert made.next_offer(ANNE) == first << OFFER_BATCH_PIECES


def test_who_asks_for_nothing_of_what_it_knows_is_left_to_that_for_a_while() -> None:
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


def test_who_has_from_others_what_it_knows_hears_of_what_it_has_not() -> None:
    made = seeding(ANNE, BERT)
    assert made.next_offer(ANNE) == 0b1111
    assert not made.record_have(ANNE, 0b11)
    assert made.record_have(ANNE, 0b110100)
    assert made.next_offer(ANNE) == 0b1111000000
    assert made.next_offer(BERT) == 0b110000 | 0b11 << 10


def test_what_a_child_has_from_others_it_does_not_give_back_when_it_is_gone() -> None:
    made = seeding(ANNE, BERT, CARL)
    told = made.next_offer(BERT)
    made.record_have(ANNE, EVERYTHING)
    assert made.next_offer(ANNE) == 0
    made.remove_child(ANNE)
    assert not made.next_offer(CARL) & told


def test_who_has_all_from_others_is_told_of_nothing() -> None:
    made = seeding(ANNE)
    made.record_have(ANNE, EVERYTHING)
    assert made.has_offered_all(ANNE)
    assert not made.record_have(BERT, EVERYTHING), "it does not follow"


def test_who_waits_for_what_it_asked_for_hears_of_nothing_new() -> None:
    made = seeding(ANNE, BERT)
    made.next_offer(ANNE)
    made.record_request(ANNE, 0)
    assert [made.next_offer(ANNE) for _ in range(2 * MAX_IDLE_POLLS)] == [0] * (2 * MAX_IDLE_POLLS)


def test_what_was_offered_in_vain_is_offered_to_others() -> None:
    made = seeding(ANNE, BERT, CARL)
    made.next_offer(ANNE)
    made.record_request(ANNE, 0)
    made.remove_child(ANNE)
    assert made.next_offer(BERT) == 0b1111


def test_once_each_piece_was_asked_for_several_children_are_left_to_each_other() -> None:
    made = seeding(ANNE, BERT)
    told = {ANNE: 0, BERT: 0}
    for _ in range(PIECES):
        for child in (ANNE, BERT):
            told[child] |= (news := made.next_offer(child))
            answer(made, child, news)
    assert told[ANNE] | told[BERT] == EVERYTHING
    assert not told[ANNE] & told[BERT]


def test_what_a_child_that_is_gone_got_last_is_offered_again() -> None:
    made = seeding(ANNE, BERT, CARL)
    answer(made, ANNE, EVERYTHING)
    assert made.next_offer(BERT) == 0
    made.remove_child(ANNE)
    assert made.next_offer(BERT) == 0b1111 << PIECES - RECENT_REQUESTS_TRACKED


def test_what_was_lost_with_a_channel_is_offered_again() -> None:
    made = seeding(ANNE, BERT)
    answer(made, ANNE, EVERYTHING)
    made.finish_request(ANNE, lost=3)
    assert made.next_offer(BERT) == 0b1000


def test_who_comes_when_each_piece_went_out_and_is_alone_hears_of_all() -> None:
    made = seeding(ANNE, BERT)
    answer(made, ANNE, EVERYTHING)
    made.remove_child(ANNE)
    made.next_offer(BERT)
    answer(made, BERT, 0b1111)
    for _ in range(PIECES):
        answer(made, BERT, made.next_offer(BERT))
    assert made.has_offered_all(BERT)


def test_a_child_whom_nobody_else_helps_gets_all_in_the_end() -> None:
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


def test_it_is_over_when_nobody_follows_any_more() -> None:
    made = seeding(ANNE)
    made.remove_child(ANNE)
    made.remove_child(ANNE)
    assert made.is_idle
    assert not made.has_child(ANNE)
    assert made.next_offer(ANNE) == 0


def test_what_a_slow_child_waits_for_is_offered_to_others_when_all_else_is_out() -> None:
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


def test_a_parent_that_is_always_a_moment_late_goes_on_elsewhere() -> None:
    made = seeding(ANNE)
    late = made.next_offer(ANNE)
    made.record_have(ANNE, late)
    after = made.next_offer(ANNE)
    assert after == 0b1111 << 6, "not with the pieces that come next"
