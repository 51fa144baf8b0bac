"""Tests that operators can see degraded records, conflicts and epochs, on real processes."""

import json
import time
from pathlib import Path

import pytest

from tests.control import call_api
from tests.e2e.cluster import Cluster, Node, create_cluster, wait_until
from tests.embedded import read_metrics

RING_HANDOFF_S = 3.0
"""Until the new ring has taken over, its records need the founder. No API reports that."""


def is_degraded(node: Node) -> bool | None:
    degraded: bool | None = call_api(node.client, "GET", "/v1/overview")["degraded"]
    return degraded


def create_conflict(cluster: Cluster, loser: Node, others: list[Node], cid: str) -> None:
    """Write `cid` on one of three schedulers while it is alone, and then on the other two."""
    path = cluster.directory / "conflict"
    wait_until(lambda: len(loser.ring(cid)["schedulers"]) == 3, "all have joined the ring")
    time.sleep(RING_HANDOFF_S)
    for node in others:
        node.kill()
    wait_until(lambda: is_degraded(loser) is True, "the records are degraded")
    path.write_bytes(b"minority")
    loser.import_file(path, cid)
    loser.kill()
    for node in others:
        cluster.restart(node)
    wait_until(lambda: is_degraded(others[0]) is False, "the records have a quorum")
    path.write_bytes(b"majority")
    others[0].import_file(path, cid)
    cluster.restart(loser)
    wait_until(lambda: loser.metric("write_conflicts") == 1, "the conflict copy exists")


@pytest.mark.soak
def test_status_doctor_log_and_metrics_report_conflict(tmp_path: Path) -> None:
    with create_cluster(tmp_path) as cluster:
        loser, *others = cluster.start(3)
        create_conflict(cluster, loser, others, "model")
        assert "'model' (tag conflict-" in loser.run("status").stderr
        assert "'model' (tag conflict-" in loser.run("doctor").stdout
        assert "kept under tag conflict-" in loser.home.log_path.read_text()
        assert "gossipcache_write_conflicts_total 1.0" in read_metrics(loser.home)


@pytest.mark.soak
def test_status_doctor_log_and_metrics_report_degraded_records_and_epoch(tmp_path: Path) -> None:
    with create_cluster(tmp_path) as cluster:
        scheduler, lost = cluster.start(2)
        peer = cluster.add("--role", "peer")
        (tmp_path / "file").write_bytes(b"data")
        peer.import_file(tmp_path / "file", "model")
        assert "records" not in peer.run("doctor").stdout

        lost.kill()
        wait_until(lambda: is_degraded(peer) is True, "the records are degraded")
        for node in (scheduler, peer):
            status = node.run("status", "-v")
            assert "degraded, because schedulers are offline (epoch 1)" in status.stdout
            assert status.stderr.count(f"cluster forget {lost.name}") == 1
            assert "FAIL records: degraded" in node.run("doctor").stdout
        assert "gossipcache_records_degraded 1.0" in read_metrics(scheduler.home)

        call_api(scheduler.client, "POST", "/v1/forget", body={"names": [lost.name]})
        wait_until(lambda: is_degraded(peer) is False, "the records have a quorum")
        assert "records" not in peer.run("status", "-v").stdout
        assert json.loads(peer.run("status", "--json").stdout)["node"]["epoch"] == 2
        assert "gossipcache_records_epoch 2.0" in read_metrics(scheduler.home)
        log = scheduler.home.log_path.read_text()
        assert "records are degraded" in log
        assert "the records are now in epoch 2" in log
