"""Tests for the ways in which `follow` ends. `tests/e2e/test_follow.py` lets it run."""

from __future__ import annotations

from pathlib import Path

import pytest

from gossipcache.errors import Conflict, NodeUnreachable, UsageError
from tests.cli.conftest import RunCli
from tests.embedded import EmbeddedDaemon


@pytest.mark.parametrize("argument", ["--delete", "--exclude=x", "-", "", "/missing/output"])
def test_follow_fails_before_waiting_when_path_is_unusable(run: RunCli, argument: str) -> None:
    assert run("follow", "--no-start", "x", argument).code == UsageError.exit_code


def test_follow_fails_when_path_is_directory_but_name_is_file(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    daemon.cache.import_bytes(b"data", "x")
    assert run("follow", "x", str(tmp_path)).code == Conflict.exit_code


@pytest.mark.parametrize("command", ["follow", "pin"])
def test_command_fails_when_name_is_path_inside_directory(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path, command: str
) -> None:
    source = tmp_path / "source"
    source.mkdir()
    (source / "file").write_text("data")
    daemon.cache.import_file(source, "x")
    assert run(command, "x/file").code == UsageError.exit_code
    assert daemon.cache.pins() == ()


def test_follow_does_not_retry_when_output_was_put_back(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    output = tmp_path / "output"

    def put_back_and_fail(*_arguments: object) -> None:
        assert not output.exists(), "it has tried again"
        output.write_text("known good")
        raise NodeUnreachable("the holder is off")

    daemon.cache.import_bytes(b"data", "x")
    monkeypatch.setattr("gossipcache.cli.follow.export", put_back_and_fail)
    monkeypatch.setattr("gossipcache.cli.follow.INITIAL_BACKOFF_S", 0)
    assert run("follow", "x", str(output)).code == Conflict.exit_code
