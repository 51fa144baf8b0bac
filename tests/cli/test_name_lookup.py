"""Tests for names that are spelled like folders."""

from __future__ import annotations

from pathlib import Path

import pytest

from gossipcache.errors import Conflict, EntryNotFound
from tests.cli.conftest import RunCli
from tests.embedded import EmbeddedDaemon

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def model(daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "source/model/inner").mkdir(parents=True)
    (tmp_path / "source/model/inner/weights").write_text("new")
    daemon.cache.import_file(tmp_path / "source/model")
    monkeypatch.chdir(tmp_path)


def test_reads_ignore_trailing_slash_but_delete_does_not(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    assert run("delete", "model/").code == EntryNotFound.exit_code
    assert run("--json", "stat", "model/").json["name"] == "model"
    assert daemon.cache.stat("model/").name == "model"
    assert run("export", "model/").code == 0
    daemon.cache.export("model/inner/", "./")
    assert Path("model/inner/weights").read_text() == Path("inner/weights").read_text() == "new"
    assert daemon.cache.get("model/") == daemon.cache.get("model")


def test_name_that_ends_with_slash_stays_reachable(run: RunCli, daemon: EmbeddedDaemon) -> None:
    daemon.put("model/", b"marker")
    assert run("export", "model/", "-").out == "marker"
    assert run("delete", "model/").code == 0
    assert daemon.cache.exists("model")


def test_conflict_advises_delete_only_for_directory(run: RunCli) -> None:
    assert run("export", "model").code == 0
    Path("model/inner/weights").write_text("old")
    directory = run("export", "model")
    file = run("export", "model/inner/weights", "model/inner/weights")
    assert directory.code == file.code == Conflict.exit_code
    assert ("--delete" in directory.err, "--delete" in file.err) == (True, False)
