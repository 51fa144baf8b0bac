"""Tests that an update of a directory is never left half done."""

from collections.abc import Iterable
from pathlib import Path, PurePath

import pytest

from gossipcache.client.commands.once import save_private_result
from gossipcache.errors import Conflict
from gossipcache.system.disk import OsDisk


def write_version(directory: Path, text: str) -> Path:
    directory.mkdir()
    for name in ("one", "two"):
        (directory / name).write_text(text)
    return directory


def test_update_syncs_all_replacing_files_before_first_rename(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = write_version(tmp_path / "old", "old"), write_version(tmp_path / "new", "new")
    seen = []

    def record(_disk: OsDisk, paths: Iterable[PurePath]) -> None:
        seen.append((len(list(paths)), (old / "one").read_text()))

    monkeypatch.setattr(OsDisk, "sync_all", record)
    save_private_result(new, str(old), overwrite=True)
    assert seen == [(2, "old")]
    assert [path.read_text() for path in old.iterdir()] == ["new", "new"]


def test_update_changes_nothing_when_entry_of_other_type_is_in_the_way(tmp_path: Path) -> None:
    old, new = write_version(tmp_path / "old", "old"), write_version(tmp_path / "new", "new")
    (old / "three").mkdir()
    (new / "three").touch()
    with pytest.raises(Conflict):
        save_private_result(new, str(old), overwrite=True)
    assert [(old / name).read_text() for name in ("one", "two")] == ["old", "old"]
