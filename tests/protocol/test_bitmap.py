import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossipcache.protocol.bitmap import (
    PieceSet,
    bitmap_to_runs,
    find_span,
    has_piece,
    indexes_to_bitmap,
    keep_first_piece,
    keep_pieces_from,
    keep_run_starts,
    runs_to_bitmap,
)
from gossipcache.protocol.messages.schedule import PieceRun

totals_and_pieces = st.integers(0, 70).flatmap(
    lambda total: st.tuples(
        st.just(total), st.sets(st.integers(0, max(total - 1, 0))) if total else st.just(set[int]())
    )
)


@pytest.mark.slow
@given(totals_and_pieces)
def test_piece_set_behaves_like_set(case: tuple[int, set[int]]) -> None:
    total, pieces = case
    have = PieceSet.empty(total).with_pieces(pieces)
    assert set(have) == pieces
    assert set(have.missing()) == set(range(total)) - pieces
    assert have.count == len(have) == len(pieces)
    assert have.complete == (len(pieces) == total)
    assert PieceSet.from_bytes(have.to_bytes(), total) == have
    assert have.without_pieces(pieces) == PieceSet.empty(total)
    assert have.with_pieces(range(total)) == PieceSet.full(total)


@pytest.mark.slow
@given(st.sets(st.integers(0, 69), min_size=1), st.integers(0, 70))
def test_bitmap_operations_match_those_of_sets(pieces: set[int], index: int) -> None:
    bitmap = indexes_to_bitmap(pieces, 70)
    later = {piece for piece in pieces if piece >= index}
    run_starts = {piece for piece in pieces if piece - 1 not in pieces}
    assert has_piece(bitmap, index) == (index in pieces)
    assert find_span(bitmap) == range(min(pieces), max(pieces) + 1)
    assert set(PieceSet(keep_first_piece(bitmap), 70)) == {min(pieces)}
    assert set(PieceSet(keep_pieces_from(bitmap, index), 70)) == later
    assert set(PieceSet(keep_run_starts(bitmap), 70)) == run_starts


def test_piece_set_of_empty_file_is_complete() -> None:
    assert PieceSet.empty(0).complete


def test_runs_round_trip_through_bitmap() -> None:
    runs = [PieceRun(0, 2), PieceRun(4, 1), PieceRun(7, 3)]
    assert bitmap_to_runs(0b11_1001_0011) == runs
    assert runs_to_bitmap(runs, 10) == 0b11_1001_0011
