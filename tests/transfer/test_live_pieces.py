"""Tests for tracking the pieces of running downloads."""

from gossipcache.model.ids import BlobId
from gossipcache.protocol.bitmap import PieceSet
from gossipcache.transfer.live_pieces import LivePieces

BLOB = BlobId(b"b" * 32)


def test_live_pieces_are_reported_until_unregistered() -> None:
    live_pieces = LivePieces()
    live_pieces.register(BLOB, PieceSet.empty(8))
    live_pieces.add(BLOB, 3)
    assert live_pieces.get_bitmap(BLOB) == 1 << 3
    live_pieces.unregister(BLOB)
    assert live_pieces.get_bitmap(BLOB) is None
