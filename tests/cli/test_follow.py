"""Tests for the ways in which `follow` ends. `tests/e2e/test_follow.py` lets it run."""

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import Conflict, Interrupted, NodeUnreachable, PartialFailure, UsageError
from gossipcache.model.backoff import Backoff
from gossipcache.model.results import EntryVersion
from gossipcache.system.disk import OsDirHandle
from tests.cli.conftest import RunCli
from tests.embedded import EmbeddedDaemon
from tests.promises.export_jobs import read_files, write_files


@pytest.mark.parametrize("argument", ["--delete", "--exclude=x", "-", "", "/missing/output"])
def test_follow_fails_before_waiting_when_path_is_unusable(run: RunCli, argument: str) -> None:
    assert run("follow", "--no-start", "x", argument).code == UsageError.exit_code


def test_follow_fails_when_path_is_directory_but_name_is_file(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    daemon.cache.import_bytes(b"data", "x")
    assert run("follow", "x", str(tmp_path)).code == Conflict.exit_code


@pytest.mark.parametrize("command", ["follow", "pin"])
@pytest.mark.both_kinds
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
    monkeypatch.setattr("gossipcache.cli.follow.RETRY_BACKOFF", Backoff(0.0, 0.0))
    assert run("follow", "x", str(output)).code == Conflict.exit_code


def test_follow_runs_command_once_for_a_version_that_it_exported_before_hearing_of_it(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def announce_versions() -> Iterator[EntryVersion]:
        first = publish(b"a")
        second = publish(b"b")
        yield first
        yield second
        assert not (tmp_path / "output").exists(), "it has undone the work of the command"
        yield publish(b"a")
        raise KeyboardInterrupt

    def publish(data: bytes) -> EntryVersion:
        daemon.cache.import_bytes(data, "x", replace=True)
        return daemon.cache.history("x").versions[-1]

    monkeypatch.setattr(ControlClient, "wait_for_version", Mock(side_effect=announce_versions()))
    hook = f"cat {tmp_path}/output >> {tmp_path}/seen; rm {tmp_path}/output"
    result = run("follow", "x", str(tmp_path / "output"), "--exec", hook)
    assert result.code == Interrupted.exit_code
    assert (tmp_path / "seen").read_text() == "ba"


@pytest.fixture
def served(daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return an output with a file that cannot be deleted. `follow` hears of one version."""
    remove = OsDirHandle.remove

    def fail_remove(directory: OsDirHandle, name: str) -> None:
        if name == "locked":  # chmod would not stop root.
            raise PermissionError(errno.EACCES, "Permission denied")
        remove(directory, name)

    write_files(tmp_path, {"app/code": b"1", "served/code": b"0", "served/locked": b""})
    daemon.cache.import_file(tmp_path / "app")
    events = [*daemon.cache.history("app").versions, KeyboardInterrupt]
    monkeypatch.setattr(ControlClient, "wait_for_version", Mock(side_effect=events))
    monkeypatch.setattr(OsDirHandle, "remove", fail_remove)
    return tmp_path / "served"


@pytest.mark.parametrize("patterns", [[], ["--exclude=logs"]], ids=["fetched", "compared"])
@pytest.mark.both_kinds
def test_follow_runs_command_for_the_written_version_when_a_leftover_remains(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path, served: Path, patterns: list[str]
) -> None:
    (tmp_path / "app/code").write_bytes(b"2")
    newer = daemon.cache.import_file(tmp_path / "app", replace=True)
    hook = f"echo $VERSION $DIGEST > {tmp_path}/seen"
    result = run("follow", "app", str(served), "--delete", "--exec", hook, *patterns)
    assert result.code == Interrupted.exit_code
    assert "locked" in result.err
    assert read_files(served) == {"code": b"2", "locked": b""}
    assert (tmp_path / "seen").read_text().split() == [str(newer.version), newer.digest]


@pytest.mark.both_kinds
def test_follow_fails_when_a_symlink_is_missing_besides_a_leftover(
    run: RunCli,
    daemon: EmbeddedDaemon,
    tmp_path: Path,
    served: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (tmp_path / "app/link").symlink_to("code")
    daemon.cache.import_file(tmp_path / "app", replace=True)
    monkeypatch.setattr(os, "symlink", Mock(side_effect=OSError(errno.EPERM, "Not permitted")))
    assert run("follow", "app", str(served), "--delete").code == PartialFailure.exit_code


@pytest.mark.both_kinds
def test_follow_keeps_its_checks_while_a_leftover_remains(
    run: RunCli, daemon: EmbeddedDaemon, served: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def announce_versions() -> Iterator[EntryVersion]:
        yield daemon.cache.history("app").versions[-1]
        write_files(served.parent, {"app/code": b"2"})
        daemon.cache.import_file(served.parent / "app", replace=True)
        yield daemon.cache.history("app").versions[-1]
        raise KeyboardInterrupt

    monkeypatch.setattr(ControlClient, "wait_for_version", Mock(side_effect=announce_versions()))
    hook = f"mkdir -p {served}/thesis/chapter"
    result = run("follow", "app", str(served), "--delete", "--exec", hook)
    assert result.code == UsageError.exit_code


@pytest.mark.both_kinds
def test_follow_with_remove_first_fails_when_a_leftover_remains(run: RunCli, served: Path) -> None:
    result = run("follow", "app", str(served), "--delete", "--remove-first")
    assert result.code == PartialFailure.exit_code
