"""Tests for `ls`, `pin`, `unpin`, `gc` and `verify`."""

from __future__ import annotations

from gossipcache.model.results import UncheckedTask
from tests.cli.conftest import RunCli
from tests.fakes.served import FakeDaemon


def test_ls_pin_unpin_gc_and_verify_call_node(run: RunCli, daemon: FakeDaemon) -> None:
    daemon.node.tasks["x", ""] = b"data"
    assert run("--json", "ls").json["tasks"][0]["cid"] == "x"
    assert run("pin", "-i", "x").code == 0
    assert daemon.node.pinned == {("x", "")}
    assert run("unpin", "x").code == 0
    assert not daemon.node.pinned
    assert run("pin", "none").code == 3
    assert run("--json", "gc", "--dry-run").json["dry_run"] is True
    assert run("--json", "verify").json["checked"] == 1


def test_verify_prints_result_and_exits_6_when_corrupt(run: RunCli, daemon: FakeDaemon) -> None:
    daemon.node.corrupt_pieces = {"00": (1, 2)}
    result = run("--json", "verify")
    assert result.code == 6
    assert [(task["cid"], task["bad"]) for task in result.json["rotten"]] == [("00", [1, 2])]
    assert result.err.startswith("error: found 1 corrupt file")
    assert run("verify").out.endswith("00 (tag v1): corrupt, not repaired\n")


def test_verify_exit_code_prefers_corruption_to_read_error(run: RunCli, daemon: FakeDaemon) -> None:
    cause = "No space left on device"
    daemon.node.unchecked = (UncheckedTask("big", "v1", "00", "no_space", cause),)
    result = run("--json", "verify")
    assert (result.code, result.json["unchecked"][0]["cause"]) == (9, cause)
    assert result.err.startswith(f"error: cannot check 1 file: {cause}\nhint: ")
    daemon.node.corrupt_pieces = {"00": (1, 2)}
    result = run("verify")
    assert (result.code, result.out.splitlines()[-1]) == (6, f"big (tag v1): not checked: {cause}")


def test_ls_filters_local_and_cluster_listing_by_prefix(run: RunCli, daemon: FakeDaemon) -> None:
    daemon.node.tasks |= {("b/1", "v1"): b"12345", ("a", ""): b"", ("b/2", ""): b"1"}
    assert [task["cid"] for task in run("--json", "ls", "b/").json["tasks"]] == [
        "b/1",
        "b/2",
    ]
    result = run("ls", "--all", "b/")
    assert result.code == 0
    header, first, second = result.out.splitlines()
    assert header.split() == ["NAME", "TAG", "SIZE", "COPIES", "NODES", "AGE", "PUBLISHER"]
    assert first.split()[:6] == ["b/1", "v1", "5", "B", "1", "fake"]
    assert second.startswith("b/2")


def test_ls_prints_partial_listing_when_schedulers_are_unreachable(
    run: RunCli, daemon: FakeDaemon
) -> None:
    daemon.node.tasks["a", ""] = b"content"
    daemon.node.pending = ("c", "d")
    result = run("--json", "ls", "--all")
    assert result.code == 7
    assert [task["cid"] for task in result.json["tasks"]] == ["a"]
    assert "c, d" in result.error["message"]
