"""Tests that totals and listings of a large store are right, and do not visit all of it."""

import os
from pathlib import Path
from unittest.mock import patch

import pytest

from gossipcache.node.space import usage as usage_module
from gossipcache.transfer.store.catalog import Catalog
from tests.embedded import EmbeddedDaemon

pytestmark = pytest.mark.slow

MIB = 2**20


def test_running_totals_agree_with_measurement(daemon: EmbeddedDaemon, tmp_path: Path) -> None:
    peer = daemon.add_peer()
    for name, size in (("cached", 2 * MIB), ("small", 5000), ("partial", 40 * MIB)):
        daemon.put(name, os.urandom(size))
    for name in ("own", "own", "deleted"):
        peer.put(name, os.urandom(MIB + 1))
    peer.put("packed", b"small")
    peer.cache.copy("own", "same")
    peer.cache.delete("deleted")
    (tmp_path / "linked").write_bytes(os.urandom(MIB))
    peer.cache.import_file(tmp_path / "linked", "linked", link=True)
    peer.cache.get("cached")
    peer.put("also imported", peer.cache.read("small"))
    with peer.cache.open("partial", whole=False) as file:
        file.read(1)

    measured = peer.cache.usage("own")
    with patch.object(usage_module, "MAX_MEASURED_TASKS", 0):
        estimated = peer.cache.usage("own")
    assert [(row.name, row.reason) for row in estimated.rows] == [
        (row.name, row.reason) for row in measured.rows
    ]
    assert estimated.total_bytes == pytest.approx(measured.total_bytes, rel=0.02)
    for reason in ("imported", "cached", "previous", "checkout"):
        assert estimated.by_reason[reason] == measured.by_reason[reason], reason


def test_status_and_prefix_read_few_rows_when_store_is_large(daemon: EmbeddedDaemon) -> None:
    count, cache = usage_module.MAX_MEASURED_TASKS + 1, daemon.cache
    source = daemon.home.path.parent / "source"
    source.write_text("1")
    cache.import_files((source, f"data/{number}") for number in range(count))
    daemon.put("other/one", b"2")
    with patch.object(
        Catalog, "get_references", autospec=True, side_effect=Catalog.get_references
    ) as get_references:
        assert cache.status().disk is not None
        assert [entry.name for entry in cache.list("other/", local=True)] == ["other/one"]
        assert [row.name for row in cache.usage("other/").rows] == ["other/one"]
    assert get_references.call_count < count / 10
