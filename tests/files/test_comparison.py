import os
from pathlib import Path

import pytest

from gossipcache.errors import Conflict, UsageError
from tests.files.outputs import list_output_names, open_output
from tests.transfer.samples import StoreHarness


def test_existing_file_is_replaced_only_with_overwrite(harness: StoreHarness) -> None:
    harness.write_source("out", b"old")
    with pytest.raises(Conflict):
        open_output(harness)
    assert list_output_names(harness) == ["out"]
    out = open_output(harness, overwrite=True)
    out.write(0, b"new!")
    assert harness.read(harness.root / "out") == b"old"
    out.commit()
    assert harness.read(harness.root / "out") == b"new!"
    assert list_output_names(harness) == ["out"]


def test_file_never_replaces_directory_or_special_file(os_harness: StoreHarness) -> None:
    root = Path(os_harness.root)
    (root / "folder").mkdir()
    (root / "link").symlink_to("folder")
    for name in ("folder", "link"):
        with pytest.raises(Conflict) as raised:
            open_output(os_harness, name, overwrite=True)
        assert str(root / name / "NAME") in raised.value.hint
    os.mkfifo(root / "pipe")
    with pytest.raises(Conflict, match=str(root / "pipe")):
        open_output(os_harness, "pipe", overwrite=True)
    with pytest.raises(UsageError, match=str(root / "no/such")):
        open_output(os_harness, "no/such/folder")
    assert list_output_names(os_harness) == ["folder", "link", "pipe"]
