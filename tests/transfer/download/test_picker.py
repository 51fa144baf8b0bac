from __future__ import annotations

import random

from hypothesis import given
from hypothesis import strategies as st

from gossipcache.model.ids import NodeId
from gossipcache.protocol.swarm import NO_CROSS_ZONE_PLAN, CrossZonePlan
from gossipcache.transfer.download.picker import PiecePicker

A, B, C = (NodeId(bytes([byte]) * 16) for byte in b"abc")


def picker_of(total: int) -> PiecePicker:
    return PiecePicker(total, random.Random(1))


def bitmap(*pieces: int) -> int:
    return sum(1 << index for index in pieces)


def test_takes_pieces_of_complete_parents_in_order() -> None:
    picker = picker_of(4)
    picker.add_parent_pieces(A, picker.all_pieces)
    assert [picker.pick(A) for _ in range(5)] == [0, 1, 2, 3, None]


def test_takes_the_rarest_piece_first() -> None:
    picker = picker_of(4)
    picker.add_parent_pieces(A, bitmap(0, 1, 2))
    picker.add_parent_pieces(B, bitmap(0, 1))
    picker.add_parent_pieces(C, bitmap(0))
    assert [picker.pick(A) for _ in range(3)] == [2, 1, 0]


def test_of_equally_rare_pieces_takes_what_it_heard_of_last() -> None:
    picker = picker_of(8)
    picker.add_parent_pieces(A, bitmap(3, 6))
    picker.add_parent_pieces(B, bitmap(0, 6))
    picker.add_parent_pieces(A, bitmap(5))
    picker.add_parent_pieces(A, bitmap(1))
    assert [picker.pick(A) for _ in range(4)] == [1, 5, 3, 6]


def test_an_old_piece_is_no_news_when_another_parent_has_it_too() -> None:
    chosen = set()
    for seed in range(20):
        picker = PiecePicker(8, random.Random(seed))
        picker.add_parent_pieces(A, bitmap(3))
        picker.add_parent_pieces(A, bitmap(5))
        picker.add_parent_pieces(B, bitmap(3, 5))
        chosen.add(picker.pick(A))
    assert chosen == {5}


def test_a_parent_that_offered_its_pieces_can_come_back_with_fewer() -> None:
    picker = picker_of(4)
    picker.mark_super_seeding(A)
    picker.remove_parent(A)
    picker.add_parent_pieces(A, bitmap(1))
    assert not picker.is_super_seeding(A)
    assert [picker.can_serve(A, index) for index in range(3)] == [False, True, False]


def test_what_no_partial_parent_has_is_rarest() -> None:
    picker = picker_of(8)
    picker.add_parent_pieces(A, picker.all_pieces)
    picker.add_parent_pieces(B, bitmap(0, 1, 2, 3, 4, 5, 6))
    assert picker.pick(A) == 7


def test_children_of_partial_parents_differ_in_their_choice() -> None:
    choices = set()
    for seed in range(20):
        picker = PiecePicker(64, random.Random(seed))
        picker.add_parent_pieces(A, picker.all_pieces & ~1)
        choices.add(picker.pick(A))
    assert len(choices) > 5


def test_a_parent_that_left_no_longer_counts() -> None:
    picker = picker_of(2)
    picker.add_parent_pieces(A, picker.all_pieces)
    picker.add_parent_pieces(B, bitmap(0))
    picker.remove_parent(B)
    picker.add_parent_pieces(C, bitmap(1))
    assert picker.pick(A) == 0
    assert picker.pick(B) is None


def test_pieces_are_scarce_while_few_of_those_that_partial_parents_have_are_to_be_asked_for() -> (
    None
):
    picker = picker_of(8)
    picker.add_parent_pieces(A, bitmap(0, 1, 2))
    assert not picker.is_scarce(A)
    picker.pick(A)
    assert picker.is_scarce(A)
    picker.add_parent_pieces(A, bitmap(3, 4, 5))
    assert not picker.is_scarce(A)
    picker.add_parent_pieces(B, bitmap(3))
    assert picker.is_scarce(A), "two parents have five pieces to give"
    picker.add_parent_pieces(B, picker.all_pieces)
    assert not picker.is_scarce(B), "it has everything already"


def test_what_nobody_was_asked_for_comes_before_what_may_still_arrive() -> None:
    picker = picker_of(3)
    picker.add_parent_pieces(A, picker.all_pieces)
    assert picker.pick(A) == 0
    picker.release(0, is_in_flight=True)
    assert picker.pick(A) == 1
    picker.release(0)
    assert picker.pick(A) == 0


def test_of_a_parent_in_another_zone_only_the_own_shares_are_asked_that_are_not_near() -> None:
    picker = picker_of(18)
    picker.set_cross_zone_plan(CrossZonePlan(parents=(A,), stripes=0b11))
    picker.add_parent_pieces(A, picker.all_pieces & ~1)
    picker.add_parent_pieces(B, bitmap(9))
    assert {picker.pick(A) for _ in range(5)} == {1, 8, 16, 17, None}
    assert picker.pick(B) == 9


def test_a_parent_in_another_zone_gives_what_it_offers() -> None:
    picker = picker_of(18)
    picker.set_cross_zone_plan(CrossZonePlan(parents=(A,), stripes=0b1))
    picker.mark_super_seeding(A)
    picker.add_parent_pieces(A, bitmap(5))
    assert picker.pick(A) == 5
    assert picker.pick_unoffered(A) in (0, 8, 16)


def test_one_that_offers_hears_what_others_gave_of_it_once_little_is_left_to_ask_it_for() -> None:
    picker = picker_of(18)
    for parent in (A, B):
        picker.mark_super_seeding(parent)
    picker.add_parent_pieces(A, bitmap(0, 1, 2, 3))
    picker.add_parent_pieces(B, bitmap(3, 4))
    assert [picker.pick(B), picker.pick(B)] == [3, 4]
    assert [picker.pick(A), picker.take_have_update(A)] == [0, 0], "two more are to be asked for"
    assert [picker.pick(A), picker.take_have_update(A)] == [1, bitmap(3, 4)]
    assert [picker.pick(A), picker.take_have_update(A)] == [2, 0], "it knows"
    assert picker.take_have_update(B) == 0, "nobody gave what it offered"
    picker.release(4)
    assert picker.pick(A) == 4, "it was not to offer it, and gives it"


def test_a_parent_stays_in_another_zone_when_it_is_not_assigned_any_more() -> None:
    picker = picker_of(18)
    picker.set_cross_zone_plan(CrossZonePlan(parents=(A,), stripes=0b1))
    picker.add_parent_pieces(A, bitmap(0, 1))
    picker.set_cross_zone_plan(NO_CROSS_ZONE_PLAN)
    assert picker.pick(A) is None


def test_a_released_piece_is_to_be_had_again_unless_it_is_there() -> None:
    picker = picker_of(2)
    picker.add_parent_pieces(A, picker.all_pieces)
    assert picker.pick(A) == 0
    picker.release(0)
    assert picker.pick(A, exclude=bitmap(0)) == 1
    assert picker.pick(A) == 0
    picker.mark_present(bitmap(0, 1))
    picker.release(0)
    assert picker.pick(A) is None
    assert picker.missing == 0


def test_a_piece_that_is_expected_again_is_not_asked_of_others() -> None:
    picker = picker_of(2)
    picker.add_parent_pieces(A, picker.all_pieces)
    assert picker.pick(A) == 0
    picker.release(0)
    assert [picker.reclaim(0), picker.reclaim(0)] == [True, False]
    assert [picker.pick(A), picker.pick(A)] == [1, None]


def test_a_parent_gives_the_pieces_it_has_and_in_another_zone_only_those_of_the_share() -> None:
    picker = picker_of(16)
    picker.set_cross_zone_plan(CrossZonePlan(parents=(B,), stripes=0b10))
    for parent in (A, B):
        picker.add_parent_pieces(parent, bitmap(1, 2, 9))
    for parent, pieces in ((A, {1, 2, 9}), (B, {1, 9})):
        assert {index for index in range(16) if picker.can_serve(parent, index)} == pieces


def test_a_withdrawn_piece_is_asked_of_others_only() -> None:
    picker = picker_of(1)
    picker.add_parent_pieces(A, picker.all_pieces)
    picker.add_parent_pieces(B, picker.all_pieces)
    picker.remove_parent_piece(A, 0)
    assert not picker.can_serve(A, 0)
    assert picker.pick(A) is None
    assert picker.pick(B) == 0


@given(
    holdings=st.lists(st.integers(0, 2**24 - 1), min_size=1, max_size=5),
    present=st.integers(0, 2**24 - 1),
    seed=st.integers(0, 99),
)
def test_every_piece_that_somebody_has_is_claimed_once(
    holdings: list[int], present: int, seed: int
) -> None:
    picker = PiecePicker(24, random.Random(seed))
    picker.mark_present(present)
    nodes = [NodeId(bytes([number]) * 16) for number in range(len(holdings))]
    for node, pieces in zip(nodes, holdings, strict=True):
        picker.add_parent_pieces(node, pieces)
    claimed: list[int] = []
    for node, pieces in zip(nodes, holdings, strict=True):
        while (index := picker.pick(node)) is not None:
            assert pieces >> index & 1
            claimed.append(index)
    union = 0
    for pieces in holdings:
        union |= pieces
    assert len(set(claimed)) == len(claimed)
    assert bitmap(*claimed) == union & ~present


def test_readers_get_pieces_of_other_zones_only_if_no_parent_in_this_zone_has_them() -> None:
    picker = picker_of(16)
    picker.set_cross_zone_plan(CrossZonePlan(parents=(A,), stripes=0b0001))
    picker.add_parent_pieces(A, picker.all_pieces)
    picker.add_parent_pieces(B, bitmap(2))
    picker.priority = bitmap(2, 3)
    assert picker.find_priority_piece(B) == 2
    assert picker.find_priority_piece(A) == 3
    picker.mark_super_seeding(B)
    assert picker.find_priority_piece(A) is None, "B has all pieces"
    picker.priority = bitmap(8)
    assert picker.find_priority_piece(A) == 8, "this piece is to cross the border in any case"
