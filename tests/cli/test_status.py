"""Tests for `status`, and that every byte on the disk is accounted for and can be freed."""

import os
import subprocess
from pathlib import Path

import pytest

from gossipcache import Cache
from gossipcache.errors import NodeUnreachable, NoSpace
from gossipcache.home.directory import Home
from gossipcache.home.node_lock import is_locked
from tests.cli.conftest import RunCli
from tests.e2e.cluster import wait_until
from tests.embedded import EmbeddedDaemon

MIB = 2**20


@pytest.fixture
def crowded(daemon: EmbeddedDaemon, tmp_path: Path) -> EmbeddedDaemon:
    """Return the second of two nodes, which stores content for most of the reasons."""
    peer = daemon.add_peer()
    for name, size in (("cached", 2 * MIB), ("pinned", MIB), ("partial", 40 * MIB)):
        daemon.put(name, os.urandom(size))
    for _ in range(2):
        peer.put("own", os.urandom(MIB))
    peer.put("packed", b"small")
    peer.cache.copy("own", "same")
    (tmp_path / "linked").write_bytes(os.urandom(MIB))
    peer.cache.import_file(tmp_path / "linked", "linked", link=True)
    for name in ("cached", "pinned", "packed"):
        peer.cache.get(name)
    peer.cache.pin("pinned")
    with peer.cache.open("partial", whole=False) as file:
        file.read(1)
    return peer


def measure_with_du(path: Path) -> int:
    return int(subprocess.check_output(["du", "-sB1", path]).split()[0])


@pytest.mark.slow
def test_usage_adds_up_to_du(crowded: EmbeddedDaemon) -> None:
    # The node may write in the background, but then it does so between the two runs of du.
    for _ in range(10):
        before = measure_with_du(crowded.home.path)
        usage = crowded.cache.usage()
        if measure_with_du(crowded.home.path) == before:
            break
    assert usage.total_bytes == before
    assert sum(row.disk_bytes for row in usage.rows) == sum(usage.by_reason.values()) == before
    sizes = {(row.name, row.reason): row.disk_bytes // MIB for row in usage.rows}
    assert sizes["own", "imported"] + sizes["same", "imported"] == 1
    assert sizes["own", "previous"] == sizes["linked", "imported"] == 1
    assert (sizes["cached", "cached"], sizes["cached", "checkout"]) == (2, 0)
    assert sizes["partial", "partial"] < 40


@pytest.mark.slow
def test_gc_all_leaves_only_imported_and_pinned_files(crowded: EmbeddedDaemon) -> None:
    kept = crowded.cache.get("pinned")
    crowded.cache.gc(all=True, dry_run=True)
    assert "cached" in [task.name for task in crowded.cache.list(local=True)]
    crowded.cache.gc(all=True)
    rows = [row for row in crowded.cache.usage().rows if row.reason not in ("metadata", "checkout")]
    assert [(row.name, row.reason) for row in rows if row.reason != "partial"] == [
        ("linked", "imported"),
        ("own", "imported"),
        ("packed", "imported"),
        ("pinned", "cached"),
        ("same", "imported"),
    ]
    assert kept.exists()


@pytest.mark.slow
def test_gc_all_keeps_download_when_it_is_last_copy(daemon: EmbeddedDaemon) -> None:
    peer = daemon.add_peer()
    daemon.put("model", os.urandom(MIB))
    peer.cache.read("model")
    daemon.cache.delete("model", local=True, force=True)
    # `read` can return while the node still uses the blob, and `gc` skips what is in use.
    wait_until(lambda: peer.cache.gc(all=True).kept_last_copies == 1, "gc to keep the copy")
    assert [task.name for task in peer.cache.list(local=True)] == ["model"]


@pytest.mark.slow
def test_gc_all_counts_previous_versions(crowded: EmbeddedDaemon) -> None:
    assert crowded.cache.gc().removed_previous_versions == 0
    assert crowded.cache.gc(all=True, dry_run=True).removed_previous_versions == 1
    assert crowded.cache.gc(all=True).removed_previous_versions == 1


@pytest.mark.slow
def test_gc_all_reports_too_few_copies_when_file_needs_two(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    daemon.add_peer().cache.import_bytes(os.urandom(MIB), "model", copies=2)
    assert "kept 1 file with too few copies" in run("gc", "--all").out


@pytest.mark.slow
def test_history_is_not_restorable_when_gc_removed_last_copy(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    peer = daemon.add_peer()
    for _ in range(2):
        daemon.put("model", os.urandom(MIB))
    wait_until(lambda: peer.cache.history("model").is_restorable, "the copy is announced")
    assert "including 1 previous version" in run("gc", "--all").out
    assert "restorable" not in run("history", "model").out
    wait_until(lambda: not peer.cache.history("model").is_restorable, "the removal is announced")


@pytest.mark.slow
def test_status_shows_members_and_content_when_all_is_well(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    daemon.add_peer()
    daemon.put("model", os.urandom(MIB))
    result = run("status")
    assert (result.code, result.err) == (0, "")
    for word in ("main", "peer", "1.0 MiB  imported"):
        assert word in result.out


def test_status_agrees_with_local_listing(run: RunCli, daemon: EmbeddedDaemon) -> None:
    daemon.put("model", os.urandom(MIB))
    [row] = run("--json", "ls", "--local", "model").json["rows"]
    assert run("--json", "status").json["disk"]["by_reason"]["imported"] == row["disk_bytes"]


@pytest.mark.slow
def test_status_warns_when_pinned_file_does_not_fit(daemon: EmbeddedDaemon) -> None:
    peer = daemon.add_peer()
    daemon.put("model", os.urandom(2 * MIB))
    peer.node.services.store.quota.limit_bytes = MIB
    with pytest.raises(NoSpace):
        peer.cache.pin("model")
    # There is nothing to warn about during the node's next attempt.
    wait_until(lambda: "'model'" in str(peer.cache.status().problems), "the warning")


def test_status_does_not_start_node(run: RunCli, home: Home) -> None:
    assert run("status").code == 4
    with pytest.raises(NodeUnreachable):
        Cache(home.path).status()
    assert not is_locked(home)


def test_status_is_unreachable_when_node_is_stopped(run: RunCli, home: Home) -> None:
    result = run("--json", "status")
    assert (result.code, result.error["code"]) == (4, "unreachable")


def test_status_shows_details_only_when_verbose(run: RunCli, home: Home) -> None:
    with EmbeddedDaemon(home, {"store.quota_bytes": "4MiB"}) as daemon:
        daemon.put("x", os.urandom(MIB))
        assert daemon.node_id not in run("status").out
        details = run("status", "-v").out.split("\n\n")[-1]
        fields = dict(line.split(maxsplit=1) for line in details.splitlines())
        assert fields["id:"] == daemon.node_id
    assert fields["cache:"] == "1 file, 1.0 MiB used"
    assert fields["quota:"] == "4.0 MiB, 3.0 MiB free"


def test_status_json_has_details_under_node(run: RunCli, daemon: EmbeddedDaemon) -> None:
    node = run("--json", "status").json["node"]
    assert (node["id"], node["pid"]) == (daemon.node_id, os.getpid())
    assert (node["control"], node["chosen"]) == (str(daemon.home.control_path), "home")
    assert (node["degraded"], node["problems"], node["outputs"]) == (False, [], 0)
    assert node["disk_free_bytes"] > 0


def test_status_shows_what_must_stay_and_what_may_go(daemon: EmbeddedDaemon, run: RunCli) -> None:
    peer = daemon.add_peer()
    peer.put("spare", os.urandom(2 * MIB))
    daemon.put("own", os.urandom(MIB))
    daemon.cache.read("spare")

    def has_both_parts() -> bool:
        status = daemon.cache.status()
        cache = status.caches[status.node.id]
        return (cache.kept_bytes, cache.evictable_bytes) == (MIB, 2 * MIB)

    wait_until(has_both_parts, "the figures of this machine")
    header, *rows = run("status").out.splitlines()
    assert header.split()[-4:] == ["MUST", "STAY", "MAY", "GO"]
    (row,) = (row for row in rows if "this machine" in row)
    assert row.split()[-4:] == ["1.0", "MiB", "2.0", "MiB"]
