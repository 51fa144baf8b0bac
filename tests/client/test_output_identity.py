"""Tests for an output that is replaced late, or in other ways than `test_disturbed_exports` has."""

import errno
import os
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from gossipcache.client.commands.export.output_identity import OutputIdentity, OutputReplaced
from gossipcache.errors import Conflict
from gossipcache.files.staging import StagedEntries
from tests.e2e.cluster import LIMIT_S
from tests.embedded import EmbeddedDaemon
from tests.promises.export_jobs import read_files, write_files

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def versions(daemon: EmbeddedDaemon, tmp_path: Path) -> None:
    write_files(tmp_path, {"old/weights": b"old", "good/weights": b"good", "new/weights": b"new"})
    daemon.cache.import_file(tmp_path / "new", "model")


def disturb_commit(monkeypatch: pytest.MonkeyPatch, disturb: Callable[[], object]) -> None:
    """Call `disturb` once, when everything is staged."""
    apply_metadata, pending = StagedEntries.apply_metadata, [disturb]

    def apply_and_disturb(staged: StagedEntries) -> None:
        apply_metadata(staged)
        if pending:
            pending.pop()()

    monkeypatch.setattr(StagedEntries, "apply_metadata", apply_and_disturb)


@pytest.mark.parametrize("inner_path", ["", "/weights"])
def test_export_spares_the_new_target_of_a_symlink(
    daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, inner_path: str
) -> None:
    (tmp_path / "served").symlink_to("old")
    (tmp_path / "next").symlink_to("good")
    disturb_commit(monkeypatch, lambda: (tmp_path / "next").rename(tmp_path / "served"))
    with pytest.raises(Conflict):
        daemon.cache.export(f"model{inner_path}", f"{tmp_path}/served{inner_path}", delete=True)
    assert read_files(tmp_path / "good") == {"weights": b"good"}
    assert read_files(tmp_path / "old") == {"weights": b"old"}


def test_export_spares_file_that_is_copied_over_the_output(
    daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    output = tmp_path / "old/weights"
    disturb_commit(monkeypatch, lambda: shutil.copy(tmp_path / "good/weights", output))
    with pytest.raises(Conflict):
        daemon.cache.export("model/weights", output, overwrite=True)
    assert output.read_bytes() == b"good"


def test_waiting_export_spares_file_that_was_put_back(
    daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    output, is_waiting, rivals = tmp_path / "old/weights", Event(), []
    export = partial(daemon.cache.export, "model/weights", output, overwrite=True)

    def start_rival_and_put_back() -> None:
        rivals.append(pool.submit(export, progress=lambda _: is_waiting.set()))
        assert is_waiting.wait(LIMIT_S)
        (tmp_path / "good/weights").rename(output)

    disturb_commit(monkeypatch, start_rival_and_put_back)
    with ThreadPoolExecutor() as pool, pytest.raises(Conflict):
        export()
    assert isinstance(rivals[0].exception(), Conflict)
    assert output.read_bytes() == b"good"
    assert export().updated == 1


def test_export_succeeds_when_another_machine_has_written_the_same_file(
    daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    output, theirs = tmp_path / "old/weights", tmp_path / "theirs"
    daemon.cache.export("model/weights", theirs)
    disturb_commit(monkeypatch, lambda: theirs.rename(output))
    assert daemon.cache.export("model/weights", output, overwrite=True).updated == 0


def test_export_adds_to_directory_that_another_machine_has_created(
    daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    output = tmp_path / "served"
    disturb_commit(monkeypatch, lambda: write_files(output, {"shard": b"theirs"}))
    daemon.cache.export("model", output)
    assert read_files(output) == {"shard": b"theirs", "weights": b"new"}


@pytest.mark.parametrize("code", [errno.ENOENT, errno.ESTALE], ids=["exFAT", "sshfs"])
def test_identity_judges_path_when_removed_directory_has_no_stat(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    output, stat = tmp_path / "old", os.stat

    def stat_like_fuse(path: Path | int, **options: Any) -> os.stat_result:
        found = stat(path, **options)
        if not found.st_nlink:
            raise OSError(code, os.strerror(code))
        return found

    monkeypatch.setattr(os, "stat", stat_like_fuse)
    with closing(OutputIdentity(output)) as identity:
        shutil.rmtree(output)
        output.mkdir()
        identity.check()
        (tmp_path / "good").rename(output)
        with pytest.raises(OutputReplaced):
            identity.check()
