"""Tests for the `doctor` command."""

import shutil
import socket
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from gossipcache.cli.doctor import DoctorFinding, format_report
from gossipcache.errors import TimedOut
from gossipcache.home.directory import Home
from gossipcache.model.results import ClockOffset
from gossipcache.requests import StatusRequest
from tests.cli.conftest import RunCli
from tests.embedded import DOWNLOADED_BYTES, EmbeddedDaemon
from tests.fakes.nesting import allow_nested_names


def test_doctor_suggests_node_start_when_node_is_stopped(run: RunCli, home: Home) -> None:
    result = run("--json", "doctor")
    assert result.code == 1
    checks = {check["check"]: check for check in result.json["checks"]}
    assert checks["disk"]["ok"]
    assert not checks["node"]["ok"]
    assert "node start" in checks["node"]["hint"]


@pytest.mark.slow
def test_doctor_passes_when_node_is_healthy(run: RunCli, daemon: EmbeddedDaemon) -> None:
    result = run("--json", "doctor")
    assert [check["check"] for check in result.json["checks"] if not check["ok"]] == []
    assert not daemon.read_all(), "the test file was not deleted"


@pytest.mark.parametrize("change", [{"build": "0" * 16}, {"pid": "of another type"}])
def test_doctor_suggests_restart_when_node_has_another_version(
    run: RunCli, daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch, change: dict[str, str]
) -> None:
    decode = StatusRequest.decode_result
    monkeypatch.setattr(StatusRequest, "decode_result", lambda body: decode(body | change))
    (failure,) = [check for check in run("--json", "doctor").json["checks"] if not check["ok"]]
    assert "node restart" in failure["hint"]


def test_import_and_doctor_suggest_restart_when_store_was_removed(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    shutil.rmtree(daemon.node.services.store.files.directory)
    assert "node restart" in run("--json", "import", __file__).error["hint"]
    checks = {check["check"]: check for check in run("--json", "doctor").json["checks"]}
    assert "node restart" in checks["round trip"]["hint"]


def test_report_summarizes_passes_when_cluster_is_large() -> None:
    clocks = [DoctorFinding(f"clock node-{number}", number != 7, "0.0 s") for number in range(800)]
    assert list(format_report([DoctorFinding("key", True, "mode 0600"), *clocks])) == [
        "ok   key: mode 0600",
        "ok   clock: 799 nodes passed",
        "FAIL clock node-7: 0.0 s",
    ]


@pytest.mark.slow
def test_doctor_checks_holders_and_last_export_of_task(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    peer = daemon.add_peer()
    peer.put("x", bytes(DOWNLOADED_BYTES), "v1")
    peer_address = peer.node.address
    peer.stop()
    assert run("export", "x", "-t", "v1", str(tmp_path / "out"), "--timeout", "500ms").code != 0
    result = run("--json", "doctor", "-i", "x", "-t", "v1")
    assert result.code == 1
    passed = {check["check"]: check["ok"] for check in result.json["checks"]}
    assert not passed["entry x"]
    assert passed[f"scheduler main {daemon.node.address}"]
    assert not passed[f"content on peer {peer_address}"]
    assert not passed["last export"]


@pytest.mark.slow
def test_doctor_detects_clock_skew(
    run: RunCli, daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    offsets = [ClockOffset("ab" * 16, "far", skew_s, 0.01) for skew_s in (0.5, -90.0)]
    monkeypatch.setattr(
        daemon.node.services.health, "measure_clock_skews", AsyncMock(return_value=offsets)
    )
    result = run("--json", "doctor")
    assert result.code == 1
    near, far = [check for check in result.json["checks"] if check["check"] == "clock far"]
    assert (near["ok"], far["ok"]) == (True, False)
    assert far["detail"].startswith("90.0 s behind")
    assert "NTP" in far["hint"]


@pytest.mark.slow
def test_doctor_continues_after_failed_request(
    run: RunCli, daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    measure = AsyncMock(side_effect=TimedOut("no clock answers"))
    monkeypatch.setattr(daemon.node.services.health, "measure_clock_skews", measure)
    result = run("doctor")
    assert result.code == 1
    assert "FAIL clocks: no clock answers" in result.out
    assert "ok   round trip" in result.out


@pytest.mark.slow
def test_members_and_doctor_report_join_failures(run: RunCli, home: Home) -> None:
    with EmbeddedDaemon(home, {"join": ("127.0.0.1:1",)}):
        members = run("members")
        checks = run("--json", "doctor").json["checks"]
    assert members.code == 0
    assert members.err.startswith("warning: ")
    assert "127.0.0.1:1" in members.err
    assert any("127.0.0.1:1" in check["detail"] for check in checks if check["check"] == "cluster")


@pytest.mark.slow
def test_doctor_reports_member_state_without_claiming_udp_works(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    peer = daemon.add_peer()
    assert f"ok   member peer {peer.node.address}: alive\n" in run("doctor").out


def test_doctor_connects_to_each_seed(run: RunCli, home: Home) -> None:
    home.prepare()
    with socket.create_server(("127.0.0.1", 0)) as open_port, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        reachable, gone = (f"127.0.0.1:{item.getsockname()[1]}" for item in (open_port, closed))
        home.config_path.write_text(f'join = ["{reachable}", "{gone}"]')
        checks = {item["check"]: item for item in run("--json", "doctor").json["checks"]}
    assert checks[f"seed {reachable}"]["ok"]
    assert not checks[f"seed {gone}"]["ok"]


@pytest.mark.slow
def test_doctor_lists_names_that_hide_files(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    def list_warnings() -> list[dict[str, str]]:
        checks = run("--json", "doctor").json["checks"]
        return [check for check in checks if check["check"].startswith("name ")]

    (tmp_path / "model").mkdir()
    (tmp_path / "model/config").write_bytes(b"first")
    assert run("import", str(tmp_path / "model")).code == 0
    with allow_nested_names():
        for name, tag in [("model/config", ""), ("model/config", "v1"), ("model-2/config", "")]:
            assert run("import", "-i", name, "-t", tag, str(tmp_path / "model/config")).code == 0

    (warning,) = list_warnings()

    assert warning["check"] == "name 'model/config'"
    assert warning["hint"].endswith(" delete model/config'")
    assert run("delete", "model/config").code == 0
    assert list_warnings() == []
