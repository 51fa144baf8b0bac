"""Tests for the wait between two faults that erase a disk."""

from pathlib import Path

import pytest

from gossipcache.errors import NodeUnreachable
from tests.faults.client import RecordingClient
from tests.faults.history import History, Stopwatch
from tests.faults.injection import FAULT_KINDS
from tests.faults.testbed import open_testbed
from tests.faults.workload import Workload


@pytest.mark.soak
@pytest.mark.parametrize("fault", ["wipe-data", "wipe-home"])
def test_wait_for_repair_returns_when_unacknowledged_import_is_lost(
    tmp_path: Path, fault: str
) -> None:
    with open_testbed(tmp_path, 3, {}, use_namespaces=False) as testbed:
        testbed.create_cluster()
        testbed.wait_for_recovery()
        survivor, victim, _ = testbed.hosts
        victim.cache.import_bytes(b"not in the history", "entry-0")
        with FAULT_KINDS[fault].inject(testbed, [victim]):
            pass
        testbed.wait_for_recovery()
        client = RecordingClient(survivor, History(seed=0), Stopwatch(), tmp_path)
        Workload([client], seed=0, think_time_s=0).wait_for_repair()
        with pytest.raises(NodeUnreachable):
            survivor.cache.stat("entry-0")
