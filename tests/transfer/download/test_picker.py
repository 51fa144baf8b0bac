import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossipcache.model.ids import NodeId
from gossipcache.protocol.swarm import NO_CROSS_ZONE_PLAN, CrossZonePlan
from gossipcache.transfer.download.picker import PiecePicker

A, B, C = (NodeId(bytes([byte]) * 16) for byte in b"abc")


def make_picker(total: int) -> PiecePicker:
    return PiecePicker(total, random.Random(1))


def bitmap(*pieces: int) -> int:
    return sum(1 << index for index in pieces)


def test_picker_is_sequential_for_complete_parent() -> None:
    picker = make_picker(4)
    picker.add_parent_pieces(A, picker.all_pieces)
    assert [picker.pick(A) for _ in range(5)] == [0, 1, 2, 3, None]


def test_picker_chooses_rarest_piece_first() -> None:
    picker = make_picker(4)
    picker.add_parent_pieces(A, bitmap(0, 1, 2))
    picker.add_parent_pieces(B, bitmap(0, 1))
    picker.add_parent_pieces(C, bitmap(0))
    assert [picker.pick(A) for _ in range(3)] == [2, 1, 0]


def test_picker_breaks_ties_by_most_recent_announcement() -> None:
    picker = make_picker(8)
    picker.add_parent_pieces(A, bitmap(3, 6))
    picker.add_parent_pieces(B, bitmap(0, 6))
    picker.add_parent_pieces(A, bitmap(5))
    picker.add_parent_pieces(A, bitmap(1))
    assert [picker.pick(A) for _ in range(4)] == [1, 5, 3, 6]


def test_second_announcement_does_not_make_piece_recent() -> None:
    chosen = set()
    for seed in range(20):
        picker = PiecePicker(8, random.Random(seed))
        picker.add_parent_pieces(A, bitmap(3))
        picker.add_parent_pieces(A, bitmap(5))
        picker.add_parent_pieces(B, bitmap(3, 5))
        chosen.add(picker.pick(A))
    assert chosen == {5}


def test_removing_parent_clears_super_seeding_state() -> None:
    picker = make_picker(4)
    picker.mark_super_seeding(A)
    picker.remove_parent(A)
    picker.add_parent_pieces(A, bitmap(1))
    assert not picker.is_super_seeding(A)
    assert [picker.can_serve(A, index) for index in range(3)] == [False, True, False]


def test_piece_missing_from_all_partial_parents_is_rarest() -> None:
    picker = make_picker(8)
    picker.add_parent_pieces(A, picker.all_pieces)
    picker.add_parent_pieces(B, bitmap(0, 1, 2, 3, 4, 5, 6))
    assert picker.pick(A) == 7


def test_choice_from_partial_parent_is_randomized() -> None:
    choices = set()
    for seed in range(20):
        picker = PiecePicker(64, random.Random(seed))
        picker.add_parent_pieces(A, picker.all_pieces & ~1)
        choices.add(picker.pick(A))
    assert len(choices) > 5


def test_removed_parent_does_not_affect_rarity() -> None:
    picker = make_picker(2)
    picker.add_parent_pieces(A, picker.all_pieces)
    picker.add_parent_pieces(B, bitmap(0))
    picker.remove_parent(B)
    picker.add_parent_pieces(C, bitmap(1))
    assert picker.pick(A) == 0
    assert picker.pick(B) is None


def test_pieces_are_scarce_when_partial_parents_have_few_left() -> None:
    picker = make_picker(8)
    picker.add_parent_pieces(A, bitmap(0, 1, 2))
    assert not picker.has_few_useful_pieces(A)
    picker.pick(A)
    assert picker.has_few_useful_pieces(A)
    picker.add_parent_pieces(A, bitmap(3, 4, 5))
    assert not picker.has_few_useful_pieces(A)
    picker.add_parent_pieces(B, bitmap(3))
    assert picker.has_few_useful_pieces(A), "two parents have five pieces to give"
    picker.add_parent_pieces(B, picker.all_pieces)
    assert not picker.has_few_useful_pieces(B), "it has everything already"


def test_unrequested_piece_is_picked_before_in_flight_piece() -> None:
    picker = make_picker(3)
    picker.add_parent_pieces(A, picker.all_pieces)
    assert picker.pick(A) == 0
    picker.release_piece(0, is_in_flight=True)
    assert picker.pick(A) == 1
    picker.release_piece(0)
    assert picker.pick(A) == 0


def test_cross_zone_parent_serves_only_own_stripes_missing_from_zone() -> None:
    picker = make_picker(18)
    picker.set_cross_zone_plan(CrossZonePlan(parents=(A,), stripes=0b11))
    picker.add_parent_pieces(A, picker.all_pieces & ~1)
    picker.add_parent_pieces(B, bitmap(9))
    assert {picker.pick(A) for _ in range(5)} == {1, 8, 16, 17, None}
    assert picker.pick(B) == 9


def test_cross_zone_super_seeder_serves_suggested_piece_outside_stripe() -> None:
    picker = make_picker(18)
    picker.set_cross_zone_plan(CrossZonePlan(parents=(A,), stripes=0b1))
    picker.mark_super_seeding(A)
    picker.add_parent_pieces(A, bitmap(5))
    assert picker.pick(A) == 5
    assert picker.pick_unsuggested(A) in (0, 8, 16)


def test_have_update_is_sent_when_suggestions_are_nearly_exhausted() -> None:
    picker = make_picker(18)
    for parent in (A, B):
        picker.mark_super_seeding(parent)
    picker.add_parent_pieces(A, bitmap(0, 1, 2, 3))
    picker.add_parent_pieces(B, bitmap(3, 4))
    assert [picker.pick(B), picker.pick(B)] == [3, 4]
    assert [picker.pick(A), picker.pop_unreported_pieces(A)] == [0, 0], (
        "two more are to be asked for"
    )
    assert [picker.pick(A), picker.pop_unreported_pieces(A)] == [1, bitmap(3, 4)]
    assert [picker.pick(A), picker.pop_unreported_pieces(A)] == [2, 0], "it knows"
    assert picker.pop_unreported_pieces(B) == 0, "nobody gave what it suggested"
    picker.release_piece(4)
    assert picker.pick(A) == 4, "it was not to suggest it, and gives it"


def test_unassigned_parent_remains_cross_zone() -> None:
    picker = make_picker(18)
    picker.set_cross_zone_plan(CrossZonePlan(parents=(A,), stripes=0b1))
    picker.add_parent_pieces(A, bitmap(0, 1))
    picker.set_cross_zone_plan(NO_CROSS_ZONE_PLAN)
    assert picker.pick(A) is None


def test_released_piece_is_picked_again_unless_present() -> None:
    picker = make_picker(2)
    picker.add_parent_pieces(A, picker.all_pieces)
    assert picker.pick(A) == 0
    picker.release_piece(0)
    assert picker.pick(A, exclude=bitmap(0)) == 1
    assert picker.pick(A) == 0
    picker.mark_present(bitmap(0, 1))
    picker.release_piece(0)
    assert picker.pick(A) is None
    assert picker.missing == 0


def test_reclaimed_piece_is_not_picked_again() -> None:
    picker = make_picker(2)
    picker.add_parent_pieces(A, picker.all_pieces)
    assert picker.pick(A) == 0
    picker.release_piece(0)
    assert [picker.reclaim_pieces(0b1), picker.reclaim_pieces(0b1)] == [True, False]
    assert [picker.pick(A), picker.pick(A)] == [1, None]


def test_can_serve_respects_bitmap_and_zone_stripes() -> None:
    picker = make_picker(16)
    picker.set_cross_zone_plan(CrossZonePlan(parents=(B,), stripes=0b10))
    for parent in (A, B):
        picker.add_parent_pieces(parent, bitmap(1, 2, 9))
    for parent, pieces in ((A, {1, 2, 9}), (B, {1, 9})):
        assert {index for index in range(16) if picker.can_serve(parent, index)} == pieces


def test_withdrawn_piece_is_picked_only_from_other_parents() -> None:
    picker = make_picker(1)
    picker.add_parent_pieces(A, picker.all_pieces)
    picker.add_parent_pieces(B, picker.all_pieces)
    picker.remove_parent_piece(A, 0)
    assert not picker.can_serve(A, 0)
    assert picker.pick(A) is None
    assert picker.pick(B) == 0


@pytest.mark.slow
@given(
    holdings=st.lists(st.integers(0, 2**24 - 1), min_size=1, max_size=5),
    present=st.integers(0, 2**24 - 1),
    seed=st.integers(0, 99),
)
def test_every_available_piece_is_picked_exactly_once(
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


def test_priority_piece_crosses_zones_only_when_missing_from_zone() -> None:
    picker = make_picker(16)
    picker.set_cross_zone_plan(CrossZonePlan(parents=(A,), stripes=0b0001))
    picker.add_parent_pieces(A, picker.all_pieces)
    picker.add_parent_pieces(B, bitmap(2))
    picker.priority = bitmap(2, 3)
    assert picker.find_priority_piece(B) == 2
    assert picker.find_priority_piece(A) == 3
    picker.mark_super_seeding(B)
    assert picker.find_priority_piece(A) is None, "B has all pieces"
    picker.priority = bitmap(8)
    assert picker.find_priority_piece(A) == 8, "this piece is in our cross-zone stripe"
