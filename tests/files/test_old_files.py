"""Tests for the files that an update may remove to make room."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from gossipcache.errors import Conflict
from gossipcache.files.output_options import DEFAULT_ATTRIBUTES, OutputOptions
from gossipcache.files.tree_update import TreeUpdate
from gossipcache.protocol.listing import FileEntry, build_listing
from gossipcache.system.disk import OsDisk

SIZE = 8192


def test_old_files_are_those_replaced_or_deleted_and_free_only_unshared_space(
    tmp_path: Path,
) -> None:
    model = tmp_path / "model"
    model.mkdir()
    for name in ("kept", "skipped", "replaced", "backed-up", "leftover"):
        (model / name).write_bytes(os.urandom(SIZE))
    os.link(model / "backed-up", tmp_path / "backup")
    os.link(model / "leftover", model / "twin")
    (model / "link").symlink_to("../backup")
    names = (b"backed-up", b"kept", b"link", b"replaced", b"skipped")
    entries = {name: FileEntry(name, SIZE, False, bytes(32)) for name in names}
    listing, options = build_listing(entries.values()), OutputOptions(overwrite=True, delete=True)

    with closing(
        TreeUpdate(OsDisk(), model, (), listing, options, token="t", known=None)
    ) as update:
        update.keep_file(entries[b"kept"], DEFAULT_ATTRIBUTES)
        update.skip([b"skipped"])
        old_files = update.find_old_files()
        assert old_files.measure_freed_bytes() // SIZE == 2
        assert old_files.remove() == 5

    assert sorted(os.listdir(model)) == ["kept", "skipped"]


def test_old_files_stay_when_the_output_has_been_moved(tmp_path: Path) -> None:
    model, backup = tmp_path / "model", tmp_path / "backup"
    model.mkdir()
    (model / "weights").touch()
    listing = build_listing([FileEntry(b"weights", SIZE, False, bytes(32))])
    options = OutputOptions(overwrite=True)

    with closing(
        TreeUpdate(OsDisk(), model, (), listing, options, token="t", known=None)
    ) as update:
        model.rename(backup)
        with pytest.raises(Conflict):
            update.find_old_files().remove()

    assert os.listdir(backup) == ["weights"]
