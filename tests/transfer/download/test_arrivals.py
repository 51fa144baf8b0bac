"""Tests for tracking the pieces of running downloads."""

from __future__ import annotations

from gossipcache.protocol.bitmap import PieceSet
from gossipcache.transfer.download.runner import LivePieces
from tests.fakes.manifests import TASK


def test_live_pieces_are_reported_until_unregistered() -> None:
    arrivals = LivePieces()
    arrivals.register(TASK, PieceSet.empty(8))
    arrivals.add(TASK, 3)
    assert arrivals.get_bitmap(TASK) == 1 << 3
    arrivals.unregister(TASK)
    assert arrivals.get_bitmap(TASK) is None
