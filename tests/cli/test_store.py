"""Tests for `ls`, `pin`, `unpin`, `gc` and `verify`."""

import os
from unittest.mock import AsyncMock

import pytest

from gossipcache.model.results import CorruptTask, UncheckedTask, VerifyResult
from tests.cli.conftest import RunCli
from tests.embedded import DOWNLOADED_BYTES, EmbeddedDaemon


def test_ls_pin_unpin_gc_and_verify_call_node(run: RunCli, daemon: EmbeddedDaemon) -> None:
    daemon.put("x", b"data")
    assert run("--json", "ls").json["entries"][0]["name"] == "x"
    assert run("pin", "-i", "x").code == 0
    assert daemon.cache.list(local=True)[0].pinned
    assert run("unpin", "x").code == 0
    assert not daemon.cache.list(local=True)[0].pinned
    assert run("unpin", "none").code == 3
    assert run("pin", "none").code == 0
    assert run("--json", "gc", "--dry-run").json["dry_run"] is True
    assert run("--json", "verify").json["checked"] == 1


@pytest.mark.slow
def test_verify_prints_result_and_exits_6_when_corrupt(run: RunCli, daemon: EmbeddedDaemon) -> None:
    data = os.urandom(DOWNLOADED_BYTES)
    daemon.put("x", data)
    daemon.corrupt(data[:32])
    result = run("--json", "verify")
    assert result.code == 6
    assert [(task["name"], task["bad"]) for task in result.json["rotten"]] == [("x", [0])]


def test_verify_exit_code_prefers_corruption_to_read_error(
    run: RunCli, daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    unchecked = UncheckedTask("big", "v1", "00", "no_space", "No space left on device")
    corrupt = CorruptTask("bad", "v1", "00", (1, 2), False)
    for found, code in (((), 9), ((corrupt,), 6)):
        verify = AsyncMock(return_value=VerifyResult(2, found, (unchecked,)))
        monkeypatch.setattr(daemon.node.services.verifier, "verify", verify)
        result = run("verify")
        assert result.code == code
        assert unchecked.cause in result.out


def test_ls_filters_local_and_cluster_listing_by_prefix(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    daemon.put("b/1", b"12345", "v1")
    daemon.put("a", b"")
    daemon.put("b/2", b"1")
    assert [task["name"] for task in run("--json", "ls", "--local", "b/").json["entries"]] == [
        "b/1",
        "b/2",
    ]
    result = run("ls", "b/")
    assert result.code == 0
    header, first, second = result.out.splitlines()
    assert header.split() == ["NAME", "TAG", "SIZE", "COPIES", "NODES", "AGE", "PUBLISHER"]
    assert first.split()[:6] == ["b/1", "v1", "5", "B", "1", "main"]
    assert second.startswith("b/2")


def test_ls_totals_sum_by_first_folder_after_prefix(run: RunCli, daemon: EmbeddedDaemon) -> None:
    for name, size in {"run/1/a": 1, "run/1/b": 2, "run/2/a": 4, "run/log": 8, "x": 32}.items():
        daemon.put(name, bytes(size))
    daemon.put("run/1/a", bytes(16), "v1")

    def list_totals(*words):
        totals = run("--json", "ls", "--totals", *words).json["totals"]
        return [(total["name"], total["count"], total["size"]) for total in totals]

    assert list_totals() == [("x", 1, 32), ("run/", 5, 31)]
    assert list_totals("run") == [("run/", 5, 31)]
    assert list_totals("run/") == [("run/1/", 3, 19), ("run/log", 1, 8), ("run/2/", 1, 4)]
    assert list_totals("none/") == []
    rows = run("--json", "ls", "--local", "run/").json["rows"]
    assert list_totals("--local", "run") == [("run/", 5, sum(row["disk_bytes"] for row in rows))]


def test_ls_totals_print_largest_rows_and_sum_of_the_rest(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path
) -> None:
    for size in range(1, 24):
        (tmp_path / f"set/{size}").mkdir(parents=True)
        (tmp_path / f"set/{size}/file").write_bytes(bytes(size))
    daemon.cache.import_file(tmp_path / "set")

    _, first, *others, rest, total = run("ls", "--files", "--totals", "set").out.splitlines()

    assert first.split() == ["23/", "1", "23", "B"]
    assert len(others) == 19
    assert rest.split() == ["(3", "more)", "3", "6", "B"]
    assert total.split() == ["total", "23", "276", "B"]


def test_ls_totals_exit_7_when_listing_is_partial(run: RunCli, daemon: EmbeddedDaemon) -> None:
    daemon.report_silent_schedulers("c")
    assert run("ls", "--totals").code == 7


def test_ls_prints_partial_listing_when_schedulers_are_unreachable(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    daemon.put("a", b"content")
    daemon.report_silent_schedulers("c", "d")
    result = run("--json", "ls", "--all")
    assert result.code == 7
    assert [task["name"] for task in result.json["entries"]] == ["a"]
    assert "c, d" in result.error["message"]
