import errno
import os
from contextlib import closing
from pathlib import Path

import pytest

from gossipcache.errors import Conflict
from gossipcache.files.atomic_write import StagedOutput
from gossipcache.files.dir_handles import DirectoryMoved
from gossipcache.files.output_options import OutputOptions
from gossipcache.system.disk import OsDisk
from tests.files.outputs import open_output
from tests.transfer.samples import StoreHarness


def test_commit_replaces_files_in_many_directories(os_harness: StoreHarness) -> None:
    """There are more directories than the output keeps open at a time."""
    paths = [("top",), *((f"{number}", "deep", "file") for number in range(50))]
    for path in paths:
        os_harness.write_source("/".join(path), b"old")
    options = OutputOptions(overwrite=True)
    with closing(StagedOutput(os_harness.disk, os_harness.root, options, token="t")) as out:
        out.comparison.reserve_paths([(path, "file") for path in paths])
        for path in paths:
            out.staged.create_file(path).close()
        out.staged.apply_metadata()
        out.commit()
    assert {os_harness.read(os_harness.root.joinpath(*path)) for path in paths} == {b""}


@pytest.mark.parametrize("when", ["write", "commit"])
def test_symlink_swapped_for_staging_directory_is_not_followed(
    os_harness: StoreHarness, when: str
) -> None:
    """Any user with write access to the parent directory can do this."""
    root = Path(os_harness.root)
    (root / "private").mkdir(mode=0o700)
    (root / "private" / "staged-0").write_bytes(b"secret")
    out = open_output(os_harness)
    if when == "commit":
        out.write(0, b"abcd")
    (root / ".gossipcache-1234.part").rename(root / "away")
    (root / ".gossipcache-1234.part").symlink_to("private")
    if when == "write":
        out.write(0, b"abcd")
    out.commit()
    assert (root / "out").read_bytes() == b"abcd"
    assert not (root / "out").is_symlink()
    assert os.listdir(root / "private") == ["staged-0"]
    assert (root / "private" / "staged-0").read_bytes() == b"secret"
    assert (root / "private").stat().st_mode & 0o777 == 0o700


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives a folder to another user")
def test_staging_directory_with_same_inode_but_other_owner_is_rejected(
    os_harness: StoreHarness,
) -> None:
    """File systems reuse the inode number of a removed directory for the next new one."""
    root = Path(os_harness.root)
    directories = [f"folder-{number}" for number in range(40)]
    for name in directories:
        (root / name).mkdir()
    options = OutputOptions()
    with closing(StagedOutput(os_harness.disk, os_harness.root, options, token="t")) as out:
        out.comparison.reserve_paths([((name, "file"), "file") for name in directories])
        os.chown(root / directories[0] / ".gossipcache-t.part", 12345, 12345)
        with pytest.raises(Conflict, match="replaced"):
            out.staged.create_file((directories[0], "file"))


def test_stale_handle_counts_as_moved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """So sshfs answers after `rm -rf` and `mkdir`. The export has to start afresh."""

    def fail() -> None:
        raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))

    with closing(StagedOutput(OsDisk(), tmp_path, OutputOptions(), token="t")) as out:
        monkeypatch.setattr(out.dirs.open(()), "stat", fail)
        with pytest.raises(DirectoryMoved, match=os.strerror(errno.ESTALE)):
            out.check_not_moved()
