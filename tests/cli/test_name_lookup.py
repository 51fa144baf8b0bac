"""Tests for names that are spelled like folders."""

import re
import shlex
from pathlib import Path

import pytest

from gossipcache.errors import Conflict, UsageError
from gossipcache.model.hints import COMMAND_PATTERN
from tests.cli.conftest import RunCli
from tests.embedded import EmbeddedDaemon
from tests.folder_names import put_under_any_name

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
    assert run("delete", "model/").code == UsageError.exit_code
    assert run("--json", "stat", "model/").json["name"] == "model"
    assert daemon.cache.stat("model/").name == "model"
    assert run("export", "model/").code == 0
    daemon.cache.export("model/inner/", "./")
    assert Path("model/inner/weights").read_text() == Path("inner/weights").read_text() == "new"
    assert daemon.cache.get("model/") == daemon.cache.get("model")


def test_name_that_ends_with_slash_stays_reachable(run: RunCli, daemon: EmbeddedDaemon) -> None:
    put_under_any_name(daemon, "notes/", b"text")
    assert run("export", "notes/", "-").out == "text"
    assert run("mv", "notes/", "notes").code == 0
    assert [entry.name for entry in daemon.cache.list("notes")] == ["notes"]


@pytest.mark.parametrize("name", ["model/", "best/"])
def test_name_is_refused_until_hint_is_followed_when_entry_hides_folder(
    run: RunCli, daemon: EmbeddedDaemon, name: str
) -> None:
    daemon.put("best/inner/weights", b"new")
    put_under_any_name(daemon, name, b"text")
    for command in (("export", name, "out"), ("stat", name), ("mv", name, "new/"), ("pin", name)):
        assert run(*command).code == Conflict.exit_code
    with pytest.raises(Conflict):
        daemon.cache.import_file("source/model", name, spread=True)
    with pytest.raises(Conflict) as caught:
        daemon.cache.get(name)

    for arguments in re.findall(COMMAND_PATTERN, caught.value.hint or ""):
        assert run(*shlex.split(arguments)).code == 0

    assert run("export", name, "out").code == 0
    assert (Path("saved").read_text(), Path("out/inner/weights").read_text()) == ("text", "new")


def test_conflict_advises_delete_only_for_directory(run: RunCli) -> None:
    assert run("export", "model").code == 0
    Path("model/inner/weights").write_text("old")
    directory = run("export", "model")
    file = run("export", "model/inner/weights", "model/inner/weights")
    assert directory.code == file.code == Conflict.exit_code
    assert ("--delete" in directory.err, "--delete" in file.err) == (True, False)


@pytest.mark.both_kinds
def test_ls_shows_the_files_of_a_directory_that_its_prefix_leads_into(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    files = run("--json", "ls", "--files", "model").json
    assert [file["path"] for file in files["files"]] == ["inner/weights"]
    daemon.cache.copy("model", "tagged", to_tag="v1")
    for prefix in ("model/", "model/inner/w", "tagged/"):
        assert run("--json", "ls", prefix).json == files
    assert run("--json", "ls", "model/other").json == {"files": []}
    daemon.cache.copy("model", "tagged", to_tag="v2")
    assert "ls --files -t v1 tagged" in run("--json", "ls", "tagged/").error["hint"]
