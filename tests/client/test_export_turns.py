"""Tests for exports to the same path, such as those of the ranks of a job."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from gossipcache.client.commands.export.command import build_export_request
from gossipcache.client.commands.export.turns import take_turn
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import TimedOut
from gossipcache.home.file_lock import FileLock
from gossipcache.model.path_filter import ALL_PATHS, PathFilter
from gossipcache.model.results import ExportResult, Progress
from gossipcache.requests import TaskQuery
from tests.embedded import EmbeddedDaemon

pytestmark = pytest.mark.slow

RANK_COUNT = 4
WEIGHTS = bytes(range(256)) * 2**13


@pytest.mark.parametrize(
    ("name", "options"),
    [("model", {}), ("model", {"include": "weights"}), ("model/weights", {}), ("file", {})],
)
def test_only_one_rank_writes_and_all_return_with_a_whole_output(
    daemon: EmbeddedDaemon, tmp_path: Path, name: str, options: dict[str, Any]
) -> None:
    (tmp_path / "model").mkdir()
    (tmp_path / "model/config").write_text("{}")
    (tmp_path / "model/weights").write_bytes(WEIGHTS)
    daemon.cache.import_file(tmp_path / "model")
    daemon.cache.import_bytes(WEIGHTS, "file")
    cache, output = daemon.add_peer().cache, tmp_path / "output"
    barrier = threading.Barrier(RANK_COUNT)

    def run_rank(_rank: int) -> ExportResult:
        barrier.wait()
        result = cache.export(name, output, **options)
        assert (output / "weights" if name == "model" else output).read_bytes() == WEIGHTS
        return result

    with ThreadPoolExecutor(RANK_COUNT) as pool:
        results = list(pool.map(run_rank, range(RANK_COUNT)))
    assert sum(result.added > 0 for result in results) == 1
    assert sorted(name for name in os.listdir(tmp_path) if "gossipcache" in name) == []


@pytest.mark.parametrize(
    ("rival", "path_filter"),
    [("file", ALL_PATHS), ("other", ALL_PATHS), ("other", PathFilter(exclude=("logs",)))],
)
def test_wait_for_another_export_has_a_reason_and_an_end(
    daemon: EmbeddedDaemon, tmp_path: Path, rival: str, path_filter: PathFilter
) -> None:
    daemon.cache.import_bytes(b"content", "file")
    output = tmp_path / "output"
    reports: list[Progress] = []
    request = build_export_request(TaskQuery(rival), str(output), path_filter=path_filter)
    with take_turn(ControlClient(daemon.home), request, None):
        with pytest.raises(TimedOut):
            daemon.cache.export("file", output, timeout_s=0.9, progress=reports.append)
        daemon.cache.export("file", tmp_path / "other")
    assert str(output) in reports[0].waits_for


def test_export_that_has_waited_for_its_turn_keeps_out_the_next(
    daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first export removes the lock file that the second has already opened."""
    daemon.cache.import_bytes(b"content", "file")
    client, acquire = ControlClient(daemon.home), FileLock.acquire
    request = build_export_request(TaskQuery("file"), str(tmp_path / "output"))
    with ExitStack() as first:

        def finish_first_and_acquire(lock: FileLock, timeout_s: float) -> bool:
            first.close()
            return acquire(lock, timeout_s)

        first.enter_context(take_turn(client, request, None))
        monkeypatch.setattr(FileLock, "acquire", finish_first_and_acquire)
        with take_turn(client, request, None), pytest.raises(TimedOut):
            daemon.cache.export("file", request.path, timeout_s=0.4)
