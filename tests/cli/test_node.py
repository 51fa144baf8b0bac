"""Tests for the `node` commands."""

import pytest

from tests.cli.conftest import RunCli
from tests.embedded import EmbeddedDaemon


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


@pytest.mark.slow
def test_stop_warns_about_sole_copies(run: RunCli, daemon: EmbeddedDaemon) -> None:
    daemon.add_peer().put("shared", b"data")
    daemon.put("shared", b"data")
    daemon.put("only", b"1")
    result = run("--json", "node", "stop")
    assert result.json["only_here"] == [{"name": "only", "tag": "", "size": 1}]
    warning, hint = result.err.splitlines()
    assert warning.startswith("warning: ")
    assert "node drain" in hint


@pytest.mark.slow
def test_drain_stops_node_only_after_copying_all_files(run: RunCli, daemon: EmbeddedDaemon) -> None:
    daemon.put("x", b"data")
    assert run("node", "drain", "--force").code != 0
    assert not daemon.stopped.is_set()
    peer = daemon.add_peer()
    assert run("node", "drain", "--force").code == 0
    assert [task.name for task in peer.cache.list(local=True)] == ["x"]
    assert daemon.stopped.wait(10)
    assert run("node", "drain").code == 4
