from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from gossipcache.protocol.bitmap import PieceSet, bitmap_to_runs, runs_to_bitmap
from gossipcache.protocol.messages.schedule import PieceRun

totals_and_pieces = st.integers(0, 70).flatmap(
    lambda total: st.tuples(
        st.just(total), st.sets(st.integers(0, max(total - 1, 0))) if total else st.just(set[int]())
    )
)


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


def test_piece_set_of_empty_file_is_complete() -> None:
    assert PieceSet.empty(0).complete


def test_runs_round_trip_through_bitmap() -> None:
    runs = [PieceRun(0, 2), PieceRun(4, 1), PieceRun(7, 3)]
    assert bitmap_to_runs(0b11_1001_0011) == runs
    assert runs_to_bitmap(runs, 10) == 0b11_1001_0011
