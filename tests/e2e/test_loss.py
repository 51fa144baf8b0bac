"""Tests that a loss and a full cache are explained, on real processes."""

import random
import re
from pathlib import Path

import pytest

from gossipcache.errors import NoSpace
from gossipcache.schedule.shortages import ANNOUNCEMENT_WAIT_S
from gossipcache.testing import cluster as start_cluster
from tests.e2e.cluster import LIMIT_S, create_cluster, wait_until
from tests.embedded import read_metrics

pytestmark = pytest.mark.slow

MIB = 2**20


def test_doctor_warns_while_holder_is_off_and_fails_once_it_is_forgotten(tmp_path: Path) -> None:
    with create_cluster(tmp_path) as cluster:
        first, second, holder = cluster.start(3)
        (tmp_path / "file").write_bytes(b"data")
        holder.import_file(tmp_path / "file", "run/shard-7")
        wait_until(
            lambda: len(re.findall(r"\d+% of ", first.run("status").stdout)) == 3,
            "status shows how full each machine is",
        )

        holder.run("node", "stop")
        wait_until(lambda: "run/shard-7" in first.run("status").stderr, "status warns")
        doctor = first.run("doctor")
        assert "warn copies: 1 file has" in doctor.stdout
        assert "FAIL cluster" not in doctor.stdout

        first.run("cluster", "forget", "-y", holder.name)
        for node in (first, second):
            wait_until(lambda node=node: "is lost" in node.run("status").stderr, "status says lost")
            doctor = node.run("doctor")
            assert doctor.returncode == 1
            assert "FAIL cluster: 1 file is lost" in doctor.stdout
        metrics = read_metrics(first.home) + read_metrics(second.home)
        assert metrics.count("gossipcache_entries_without_copy 1.0") == 1

        second.run("delete", "run/shard-7")
        wait_until(lambda: "run/shard-7" not in first.run("status").stderr, "the warning ends")


def test_status_warns_of_name_whose_first_live_replica_missed_the_import(tmp_path: Path) -> None:
    with create_cluster(tmp_path) as cluster:
        witness, absent, holder = cluster.start(3)
        name = cluster.find_cid_for_replicas(holder, absent, witness)
        (tmp_path / "file").write_bytes(b"data")
        absent.run("node", "stop")
        holder.import_file(tmp_path / "file", name)
        holder.run("node", "stop")
        cluster.restart(absent)
        wait_until(
            lambda: "gossipcache_entries_without_copy 1.0" in read_metrics(absent.home),
            "the replica that was absent reports the name",
            timeout_s=LIMIT_S + 2 * ANNOUNCEMENT_WAIT_S,
        )
        wait_until(lambda: name in witness.run("status").stderr, "status warns")


def test_no_space_error_names_what_fills_cache(tmp_path: Path) -> None:
    generate = random.Random(1).randbytes
    with start_cluster(2, {"store.quota_bytes": "8MiB"}) as (alice, bob):

        def refuse() -> NoSpace:
            with pytest.raises(NoSpace) as refusal:
                bob.import_bytes(generate(4 * MIB), "refused")
            return refusal.value

        alice.import_bytes(generate(5 * MIB), "copied", copies=2)
        error = refuse()
        assert "required copies" in error.message
        assert "delete" not in error.hint
        alice.delete("copied")

        alice.import_bytes(generate(5 * MIB), "pinned")
        bob.pin("pinned")
        assert "gossipcache unpin" in refuse().hint
        bob.unpin("pinned")
        alice.delete("pinned")

        bob.import_bytes(generate(5 * MIB), "own")
        assert "gossipcache delete" in refuse().hint
        bob.delete("own")

        (tmp_path / "data").mkdir()
        for number in range(20):
            (tmp_path / "data" / str(number)).write_bytes(generate(MIB // 2))
        alice.import_file(tmp_path / "data", "data", spread=True)
        error = refuse()
        assert "spread" in error.message
        assert "delete" not in error.hint
