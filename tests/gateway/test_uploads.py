"""Tests for the limit on unfinished uploads."""

import os
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from gossipcache.errors import Busy
from gossipcache.gateway.uploads import MAX_UPLOADS, MIN_EVICTED_IDLE_S, UploadManager


async def test_new_upload_displaces_only_one_that_has_been_idle(
    autojump_clock: MockClock,
) -> None:
    uploads = UploadManager(Mock(env=Mock(entropy=os.urandom)))
    oldest = uploads.start()
    await trio.sleep(MIN_EVICTED_IDLE_S / 2)
    others = [uploads.start() for _ in range(MAX_UPLOADS - 1)]
    with pytest.raises(Busy):
        uploads.start()
    assert uploads.find(oldest.id) is oldest

    await trio.sleep(MIN_EVICTED_IDLE_S / 2)
    uploads.start()
    assert uploads.find(oldest.id) is None
    assert all(uploads.find(upload.id) for upload in others)
