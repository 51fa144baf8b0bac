"""Tests that an export outlasts the loss of its only holder, on each route."""

import time
from functools import partial
from pathlib import Path

import pytest

from gossipcache.model.results import Progress
from tests.e2e.cluster import (
    LARGE_FILE_BYTES,
    MANY_SMALL_PIECES,
    THROTTLED_RATE,
    BackgroundCall,
    create_cluster,
    random_file,
    wait_until,
)

NO_PROGRESS_TIMEOUT_S = 3
SETTINGS = {"GOSSIPCACHE_TRANSFER_NO_PROGRESS_TIMEOUT_S": str(NO_PROGRESS_TIMEOUT_S)}


@pytest.mark.slow
@pytest.mark.parametrize("route", ["fetch", "ranges", "stream"])
def test_export_continues_when_only_holder_returns(tmp_path: Path, route: str) -> None:
    (tmp_path / "model").mkdir()
    source = random_file(tmp_path / "model" / "weights", LARGE_FILE_BYTES)
    output = tmp_path / "out"
    events: list[Progress] = []
    with (
        create_cluster(tmp_path / "nodes", MANY_SMALL_PIECES | SETTINGS) as cluster,
        output.open("wb") as file,
    ):
        holder, child = cluster.start(2)
        holder.import_file(source.parent, "model")
        holder.import_file(source, "weights")
        holder.limit(upload_rate=THROTTLED_RATE)
        name = "model/weights" if route == "ranges" else "weights"
        target = Path(f"/dev/fd/{file.fileno()}") if route == "stream" else output
        export = BackgroundCall(
            partial(child.export, name, target, overwrite=True, on_progress=events.append)
        )
        wait_until(
            lambda: any(event.sources for event in events) or output.stat().st_size > 0,
            "data arrives",
        )
        holder.kill()
        wait_until(lambda: holder.name in events[-1].waits_for, "it names the holder")
        time.sleep(NO_PROGRESS_TIMEOUT_S)
        cluster.restart(holder)
        export.result()
    assert output.read_bytes() == source.read_bytes()
