"""Tests for the piece buffer pool shared by all downloads on a node."""

from __future__ import annotations

from gossipcache.transfer.download.runner import PieceBufferPool

PIECE = 2**20


def make_pool() -> PieceBufferPool:
    return PieceBufferPool(limit_bytes=8 * PIECE)


def test_finished_download_releases_its_buffer_budget() -> None:
    pool = make_pool()
    for _ in range(3):
        with pool.track_download(), pool.track_download():
            assert pool.max_buffers_per_download(PIECE) == 4
    with pool.track_download():
        assert pool.max_buffers_per_download(PIECE) == 8


def test_pool_retains_at_most_one_download_budget_of_buffers() -> None:
    pool = make_pool()
    with pool.track_download():
        acquired = [pool.acquire(PIECE) for _ in range(9)]
        for buffer in acquired:
            pool.release(buffer)
        again = [pool.acquire(PIECE) for _ in range(9)]
        assert sum(any(one is other for other in acquired) for one in again) == 8


def test_buffers_are_reused_only_while_download_runs() -> None:
    pool = make_pool()
    with pool.track_download():
        buffer = pool.acquire(PIECE)
        pool.release(buffer)
        assert pool.acquire(PIECE) is buffer
        pool.release(buffer)
    assert pool.acquire(PIECE) is not buffer
