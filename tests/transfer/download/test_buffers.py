"""The buffers that all downloads of a node share."""

from __future__ import annotations

from gossipcache.transfer.download.runner import PieceBufferPool

PIECE = 2**20


def buffers() -> PieceBufferPool:
    return PieceBufferPool(limit_bytes=8 * PIECE)


def test_a_download_that_ended_gives_its_share_back() -> None:
    shared = buffers()
    for _ in range(3):
        with shared.track_download(), shared.track_download():
            assert shared.budget_per_download(PIECE) == 4
    with shared.track_download():
        assert shared.budget_per_download(PIECE) == 8


def test_no_more_buffers_are_kept_than_a_download_may_use() -> None:
    shared = buffers()
    with shared.track_download():
        taken = [shared.acquire(PIECE) for _ in range(9)]
        for buffer in taken:
            shared.release(buffer)
        again = [shared.acquire(PIECE) for _ in range(9)]
        assert sum(any(one is other for other in taken) for one in again) == 8


def test_buffers_are_kept_while_a_download_runs() -> None:
    shared = buffers()
    with shared.track_download():
        buffer = shared.acquire(PIECE)
        shared.release(buffer)
        assert shared.acquire(PIECE) is buffer
        shared.release(buffer)
    assert shared.acquire(PIECE) is not buffer
