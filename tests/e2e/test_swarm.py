"""Readers find each other again after their scheduler has been unresponsive."""

from functools import partial
from pathlib import Path

import pytest

from tests.e2e.cluster import (
    LARGE_FILE_BYTES,
    MANY_SMALL_PIECES,
    BackgroundCall,
    create_cluster,
    random_file,
    throttle_uploads,
    wait_until,
)

pytestmark = pytest.mark.slow


def test_source_sends_about_one_copy_when_owner_pauses(tmp_path: Path) -> None:
    with create_cluster(tmp_path, MANY_SMALL_PIECES) as cluster:
        source, owner, reader = cluster.start(3)
        name = cluster.find_cid_for_replicas(owner)
        source.import_file(random_file(tmp_path / "model", LARGE_FILE_BYTES), name, copies=1)
        with throttle_uploads(source):
            owner.freeze()
            exports = [BackgroundCall(partial(reader.export, name, tmp_path / "first"))]
            wait_until(lambda: source.metric("sent_bytes_piece") > 0, "another replica has helped")
            owner.thaw()
            exports.append(BackgroundCall(partial(owner.export, name, tmp_path / "second")))
            wait_until(lambda: owner.metric("sent_bytes_piece") > 0, "the owner serves the reader")
            source.limit(upload_rate="1MiB/s")
            for export in exports:
                export.result()
        assert source.metric("sent_bytes_piece") < 1.5 * LARGE_FILE_BYTES
