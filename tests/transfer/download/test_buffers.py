"""Tests for the piece buffer pool shared by all downloads on a node."""

from __future__ import annotations

from gossipcache.transfer.download.runner import PieceBufferPool

PIECE = 2**20


def buffers() -> PieceBufferPool:
    return PieceBufferPool(limit_bytes=8 * PIECE)


def test_finished_download_releases_its_buffer_budget() -> None:
    shared = buffers()
    for _ in range(3):
        with shared.track_download(), shared.track_download():
            assert shared.budget_per_download(PIECE) == 4
    with shared.track_download():
        assert shared.budget_per_download(PIECE) == 8


def test_pool_retains_at_most_one_download_budget_of_buffers() -> None:
    shared = buffers()
    with shared.track_download():
        taken = [shared.acquire(PIECE) for _ in range(9)]
        for buffer in taken:
            shared.release(buffer)
        again = [shared.acquire(PIECE) for _ in range(9)]
        assert sum(any(one is other for other in taken) for one in again) == 8


def test_buffers_are_reused_only_while_download_runs() -> None:
    shared = buffers()
    with shared.track_download():
        buffer = shared.acquire(PIECE)
        shared.release(buffer)
        assert shared.acquire(PIECE) is buffer
        shared.release(buffer)
    assert shared.acquire(PIECE) is not buffer
