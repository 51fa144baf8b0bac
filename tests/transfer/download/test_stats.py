"""Tests for the download statistics reported to schedulers."""

from gossipcache.model.ids import NodeId
from gossipcache.protocol.bitmap import PieceSet
from gossipcache.protocol.swarm import PieceReport
from gossipcache.transfer.download.progress import DownloadProgress
from gossipcache.transfer.download.runner import DownloadStats
from tests.fakes.manifests import PIECE, manifest_for, random_content

A, B = (NodeId(name * 16) for name in (b"a", b"b"))


def test_reports_cover_only_pieces_since_previous_report() -> None:
    stats = DownloadStats(manifest_for(random_content(3 * PIECE + 1)).manifest.blob)
    stats.record_received(A, 0, elapsed_s=0.5)
    stats.record_received(A, 3, elapsed_s=0.25)
    assert stats.pop_reports() == ([0, 3], (PieceReport(A, PIECE + 1, 0.75),))
    stats.record_received(B, 1, elapsed_s=1.0)
    assert stats.pop_reports() == ([1], (PieceReport(B, PIECE, 1.0),))
    assert stats.pop_reports() == ([], ())


def test_resumed_and_copied_pieces_count_as_done_and_resumed() -> None:
    stats = DownloadStats(manifest_for(random_content(3 * PIECE + 1)).manifest.blob)
    assert stats.build_progress() == DownloadProgress(0, {})
    stats.record_resumed(PieceSet.empty(4).with_pieces([0, 3]))
    stats.record_copied(1)
    stats.record_received(A, 2, elapsed_s=0.5)
    assert stats.build_progress() == DownloadProgress(3 * PIECE + 1, {A: PIECE})
    assert stats.resumed_bytes == 2 * PIECE + 1
    assert stats.pop_reports() == ([2], (PieceReport(A, PIECE, 0.5),))
