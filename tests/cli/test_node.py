"""Tests for the `node` commands."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from gossipcache.home.directory import Home
from tests.cli.conftest import RunCli
from tests.fakes.node import NODE_ID
from tests.fakes.served import FakeDaemon


def test_status_exits_4_when_node_is_stopped(run: RunCli, home: Home) -> None:
    result = run("--json", "node", "status")
    assert result.code == 4
    assert result.error["code"] == "unreachable"


def test_status_reports_node_id(run: RunCli, daemon: FakeDaemon) -> None:
    result = run("--json", "node", "status")
    assert (result.code, result.json["id"]) == (0, NODE_ID)


def test_status_shows_quota_usage_and_free_space(
    run: RunCli, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    status = replace(daemon.node.status(), store_bytes=2**30, quota_bytes=4 * 2**30)
    monkeypatch.setattr(daemon.node, "status", lambda: status)
    lines = run("node", "status").out.splitlines()
    fields = dict(line.split(maxsplit=1) for line in lines)
    assert fields["cache:"] == "0 files, 1.0 GiB used"
    assert fields["quota:"] == "4.0 GiB, 3.0 GiB free"
    assert fields["disk:"].endswith(" free")
    assert run("--json", "node", "status").json["disk_free_bytes"] > 0


def test_stop_is_idempotent(run: RunCli, daemon: FakeDaemon) -> None:
    assert run("--json", "node", "stop").json == {"stopped": True, "only_here": []}
    assert daemon.stopped.is_set()
    assert run("--json", "node", "stop").json == {"stopped": False, "only_here": []}


def test_restart_is_refused_when_node_runs_in_foreground(run: RunCli, daemon: FakeDaemon) -> None:
    result = run("node", "restart")
    assert result.code == 1
    assert "in the foreground" in result.err
    assert not daemon.stopped.is_set()


def test_stop_warns_about_sole_copies(run: RunCli, daemon: FakeDaemon) -> None:
    daemon.node.unreplicated_cids = [f"task-{number}" for number in range(22)]
    daemon.node.tasks["new", ""] = b"data"
    result = run("--json", "node", "stop")
    assert len(result.json["only_here"]) == 22
    assert result.json["only_here"][0] == {"cid": "task-0", "tag": "v1", "size": 1}
    warning, hint, timeout_warning = result.err.splitlines()
    assert warning.startswith("warning: only this node has task-0 (tag v1), task-1 (tag v1), ")
    assert "task-9 (tag v1) and 12 more" in warning
    assert hint.startswith("hint: ")
    assert "node drain" in hint
    assert timeout_warning.endswith(" 1 file")


def test_drain_stops_node_only_after_copying_all_files(run: RunCli, daemon: FakeDaemon) -> None:
    daemon.node.unreplicated_cids = ["x"]
    result = run("node", "drain")
    assert (result.code, daemon.stopped.is_set()) == (9, False)
    assert result.err.startswith("error: other nodes cannot take 'x'")
    daemon.node.unreplicated_cids = []
    result = run("node", "drain")
    assert result.out == "drained and stopped: copied 1 of 0 files (2.0 KiB)\n"
    assert daemon.stopped.is_set()
    assert run("node", "drain").code == 4
