"""The buffers that all downloads of a node share."""

from __future__ import annotations

from gossipcache.transfer.download.runner import Buffers

PIECE = 2**20


def buffers() -> Buffers:
    return Buffers(limit_bytes=8 * PIECE)


def test_a_download_that_ended_gives_its_share_back() -> None:
    shared = buffers()
    for _ in range(3):
        with shared.download(), shared.download():
            assert shared.share(PIECE) == 4
    with shared.download():
        assert shared.share(PIECE) == 8


def test_no_more_buffers_are_kept_than_a_download_may_use() -> None:
    shared = buffers()
    with shared.download():
        taken = [shared.take(PIECE) for _ in range(9)]
        for buffer in taken:
            shared.give(buffer)
        again = [shared.take(PIECE) for _ in range(9)]
        assert sum(any(one is other for other in taken) for one in again) == 8


def test_buffers_are_kept_while_a_download_runs() -> None:
    shared = buffers()
    with shared.download():
        buffer = shared.take(PIECE)
        shared.give(buffer)
        assert shared.take(PIECE) is buffer
        shared.give(buffer)
    assert shared.take(PIECE) is not buffer
