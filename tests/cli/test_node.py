"""Tests for the `node` commands."""

from __future__ import annotations

import os

from gossipcache.home.directory import Home
from tests.cli.conftest import RunCli
from tests.embedded import EmbeddedDaemon


def test_status_exits_4_when_node_is_stopped(run: RunCli, home: Home) -> None:
    result = run("--json", "node", "status")
    assert result.code == 4
    assert result.error["code"] == "unreachable"


def test_status_reports_node_id(run: RunCli, daemon: EmbeddedDaemon) -> None:
    result = run("--json", "node", "status")
    assert (result.code, result.json["id"]) == (0, daemon.node_id)


def test_status_shows_quota_usage_and_free_space(run: RunCli, home: Home) -> None:
    with EmbeddedDaemon(home, {"store.quota_bytes": "4MiB"}) as daemon:
        daemon.put("x", os.urandom(2**20))
        lines = run("node", "status").out.splitlines()
        assert run("--json", "node", "status").json["disk_free_bytes"] > 0
    fields = dict(line.split(maxsplit=1) for line in lines)
    assert fields["cache:"] == "1 file, 1.0 MiB used"
    assert fields["quota:"] == "4.0 MiB, 3.0 MiB free"
    assert fields["disk:"].endswith(" free")


def test_stop_is_idempotent(run: RunCli, daemon: EmbeddedDaemon) -> None:
    assert run("--json", "node", "stop").json == {"stopped": True, "only_here": []}
    assert daemon.stopped.wait(10)
    assert run("--json", "node", "stop").json == {"stopped": False, "only_here": []}


def test_restart_is_refused_when_node_runs_in_foreground(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    result = run("--json", "node", "restart")
    assert (result.code, result.error["code"]) == (1, "home_in_use")
    assert not daemon.stopped.is_set()


def test_stop_warns_about_sole_copies(run: RunCli, daemon: EmbeddedDaemon) -> None:
    daemon.add_peer().put("shared", b"data")
    daemon.put("shared", b"data")
    daemon.put("only", b"1")
    result = run("--json", "node", "stop")
    assert result.json["only_here"] == [{"cid": "only", "tag": "", "size": 1}]
    warning, hint = result.err.splitlines()
    assert warning.startswith("warning: ")
    assert "node drain" in hint


def test_drain_stops_node_only_after_copying_all_files(run: RunCli, daemon: EmbeddedDaemon) -> None:
    daemon.put("x", b"data")
    assert run("node", "drain", "--force").code != 0
    assert not daemon.stopped.is_set()
    peer = daemon.add_peer()
    assert run("node", "drain", "--force").code == 0
    assert [task.cid for task in peer.cache.tasks()] == ["x"]
    assert daemon.stopped.wait(10)
    assert run("node", "drain").code == 4
