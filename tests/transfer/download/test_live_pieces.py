"""Tests for tracking the pieces of running downloads."""

from __future__ import annotations

from gossipcache.protocol.bitmap import PieceSet
from gossipcache.transfer.download.runner import LivePieces
from tests.fakes.manifests import TASK


def test_live_pieces_are_reported_until_unregistered() -> None:
    live_pieces = LivePieces()
    live_pieces.register(TASK, PieceSet.empty(8))
    live_pieces.add(TASK, 3)
    assert live_pieces.get_bitmap(TASK) == 1 << 3
    live_pieces.unregister(TASK)
    assert live_pieces.get_bitmap(TASK) is None
