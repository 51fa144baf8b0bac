"""Tests for the `doctor` command."""

from __future__ import annotations

import socket

import pytest
from msgspec.structs import replace

from gossipcache.cli.doctor import DoctorFinding, format_report
from gossipcache.home.directory import Home
from gossipcache.model.results import JoinFailure
from tests.cli.conftest import RunCli
from tests.fakes.served import FakeDaemon


def test_doctor_suggests_node_start_when_node_is_stopped(run: RunCli, home: Home) -> None:
    result = run("--json", "doctor")
    assert result.code == 1
    checks = {check["check"]: check for check in result.json["checks"]}
    assert checks["disk"]["ok"]
    assert not checks["node"]["ok"]
    assert "node start" in checks["node"]["hint"]


def test_doctor_passes_when_node_is_healthy(run: RunCli, daemon: FakeDaemon) -> None:
    result = run("--json", "doctor")
    assert [check["check"] for check in result.json["checks"] if not check["ok"]] == []
    assert not daemon.node.tasks, "the test file was not deleted"


def test_report_summarizes_passes_when_cluster_is_large() -> None:
    clocks = [DoctorFinding(f"clock node-{number}", number != 7, "0.0 s") for number in range(800)]
    assert list(format_report([DoctorFinding("key", True, "mode 0600"), *clocks])) == [
        "ok   key: mode 0600",
        "ok   clock: 799 nodes passed",
        "FAIL clock node-7: 0.0 s",
    ]


def test_doctor_checks_holders_and_last_export_of_task(run: RunCli, daemon: FakeDaemon) -> None:
    daemon.node.tasks["x", "v1"] = b"data"
    result = run("--json", "doctor", "-i", "x", "-t", "v1")
    assert result.code == 1
    checks = {check["check"]: check for check in result.json["checks"]}
    assert checks["task x"]["detail"].startswith("4 B, blake3:")
    assert checks["scheduler fake 127.0.0.1:1"]["ok"]
    assert checks["content on fake 127.0.0.1:1"]["detail"] == "complete copy"
    assert checks["content on gone 127.0.0.1:2"]["detail"] == "it is offline"
    assert checks["last export"]["detail"].endswith("gone has the only copy")


def test_doctor_detects_clock_skew(run: RunCli, daemon: FakeDaemon) -> None:
    daemon.node.skews_s = (0.5, -90.0)
    result = run("--json", "doctor")
    assert result.code == 1
    near, far = [check for check in result.json["checks"] if check["check"] == "clock far"]
    assert (near["ok"], far["ok"]) == (True, False)
    assert far["detail"].startswith("90.0 s behind")
    assert "NTP" in far["hint"]


def test_doctor_continues_after_failed_request(run: RunCli, daemon: FakeDaemon) -> None:
    daemon.node.skews_s = None
    result = run("doctor")
    assert result.code == 1
    assert "FAIL clocks: no clock answers" in result.out
    assert "ok   round trip" in result.out


def test_members_and_doctor_report_join_failures(run: RunCli, daemon: FakeDaemon) -> None:
    daemon.node.known_problems = (
        JoinFailure("key_in_use", "two nodes have one key", "remove one"),
    )
    members = run("members")
    assert members.code == 0
    assert members.err == "warning: two nodes have one key\nhint: remove one\n"
    checks = {item["check"]: item for item in run("--json", "doctor").json["checks"]}
    assert checks["cluster"]["detail"] == "two nodes have one key"


def test_doctor_reports_member_state_without_claiming_udp_works(
    run: RunCli, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    (own,) = daemon.node.members()
    other = replace(own, id="cd" * 16, name="other")
    monkeypatch.setattr(daemon.node, "members", lambda: (own, other))
    assert "ok   member other 127.0.0.1:1: alive\n" in run("doctor").out


def test_doctor_connects_to_each_seed(run: RunCli, home: Home) -> None:
    home.prepare()
    with socket.create_server(("127.0.0.1", 0)) as open_port, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        reachable, gone = (f"127.0.0.1:{item.getsockname()[1]}" for item in (open_port, closed))
        home.config_path.write_text(f'join = ["{reachable}", "{gone}"]')
        checks = {item["check"]: item for item in run("--json", "doctor").json["checks"]}
    assert checks[f"seed {reachable}"]["ok"]
    assert not checks[f"seed {gone}"]["ok"]
