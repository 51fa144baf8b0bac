"""What a running download has got."""

from __future__ import annotations

from gossipcache.protocol.bitmap import PieceSet
from gossipcache.transfer.download.runner import Arrivals
from tests.fakes.manifests import TASK


def test_what_came_in_is_told_until_the_download_ends() -> None:
    arrivals = Arrivals()
    arrivals.begin(TASK, PieceSet.empty(8))
    arrivals.add(TASK, 3)
    assert arrivals.pieces(TASK) == 1 << 3
    arrivals.end(TASK)
    assert arrivals.pieces(TASK) is None
