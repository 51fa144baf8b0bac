"""An export over an existing output receives only what the output lacks. Two real nodes."""

import hashlib
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from gossipcache.client.commands.export.outline_source import OutlineSource
from gossipcache.errors import Conflict, NodeUnreachable, NoSpace
from gossipcache.files.old_files import OldFiles
from gossipcache.model.path_filter import PathFilter
from tests.e2e.cluster import Node, create_cluster, random_file

pytestmark = pytest.mark.slow

MIB = 2**20
SHARD_BYTES = 20 * MIB + 5
SHARDS = [f"shard{index}" for index in range(4)]
SMALL_DISK_BYTES = 130 * MIB


@dataclass
class Lab:
    """A source with a model of four shards, and a host whose `output` is a copy of it."""

    source: Node
    host: Node
    model: Path
    output: Path

    def publish(self) -> None:
        self.source.import_file(self.model, "model", replace=True)

    def export(self, name: str = "model", path: Path | None = None, **options: Any) -> float:
        """Export, and return the MiB that the host has received."""
        before = self.host.metric("received_bytes_piece")
        result = self.host.export(name, path or self.output, **options)
        received_bytes = self.host.metric("received_bytes_piece") - before
        assert result["network_bytes"] == min(received_bytes, result["size"])
        return received_bytes / MIB

    def is_equal(self) -> bool:
        return read_files(self.output) == read_files(self.model)


def read_files(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def scramble(path: Path, start: int = 0, size: int = SHARD_BYTES) -> None:
    with path.open("r+b") as file:
        file.seek(start)
        file.write(os.urandom(size))


def change_all_shards(directory: Path) -> None:
    for name in SHARDS:
        scramble(directory / name)


def start_lab(tmp_path: Path, stack: ExitStack, *, disk_bytes: int | None = None) -> Lab:
    cluster = stack.enter_context(create_cluster(tmp_path))
    source, disk = cluster.add(), tmp_path / "disk"
    disk.mkdir()
    if disk_bytes is not None:
        mount = ["mount", "-t", "tmpfs", "-o", f"size={disk_bytes},mode=755", "tmpfs", str(disk)]
        if subprocess.run(mount, capture_output=True, check=False).returncode:
            pytest.skip("needs root")
        stack.callback(subprocess.run, ["umount", "--lazy", str(disk)], check=True)
    cluster.directory = disk
    host = cluster.add()
    host.expect_members(2)
    lab = Lab(source, host, tmp_path / "model", disk / "output")
    lab.model.mkdir()
    (lab.model / "config.json").write_text("new")
    for name in SHARDS:
        random_file(lab.model / name, SHARD_BYTES)
    shutil.copytree(lab.model, lab.output)
    lab.publish()
    return lab


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    with ExitStack() as stack:
        yield start_lab(tmp_path, stack)


@pytest.fixture
def small_lab(tmp_path: Path) -> Iterator[Lab]:
    """Start a lab in which the host's cache and output share a disk that holds the model once."""
    with ExitStack() as stack:
        yield start_lab(tmp_path, stack, disk_bytes=SMALL_DISK_BYTES)


EDITS: dict[str, tuple[Callable[[Path], object], int]] = {
    "equal": (lambda _: None, 1),
    "small file": (lambda output: (output / "config.json").write_text("older"), 2),
    "renamed shard": (lambda output: (output / "shard1").rename(output / "other"), 1),
    "part of a shard": (lambda output: scramble(output / "shard2", 10 * MIB, MIB), 2),
    "whole shard": (lambda output: scramble(output / "shard1"), 22),
}
"""How the output differs, and the MiB that an update may need. One is the listing's piece."""


@pytest.mark.parametrize("has_room", [True, False])
def test_export_receives_only_what_output_lacks(tmp_path: Path, has_room: bool) -> None:
    with ExitStack() as stack:
        lab = start_lab(tmp_path, stack, disk_bytes=None if has_room else SMALL_DISK_BYTES)
        for label, (edit, expected_mib) in EDITS.items():
            edit(lab.output)
            assert lab.export(delete=True) <= expected_mib, label
            assert lab.is_equal(), label
            assert lab.host.stat("model")["local"]["complete"] == has_room, label
            lab.host.run("delete", "model", "--local")


def test_refusal_and_dry_run_receive_only_listing(lab: Lab) -> None:
    scramble(lab.output / "shard1")
    with pytest.raises(Conflict):
        lab.export()
    changes = lab.host.export("model", lab.output, dry_run=True)["changes"]
    assert [tuple(change.values()) for change in changes] == [("updated", "shard1")]
    assert lab.host.export("model", lab.output.with_name("new"), dry_run=True)["added"] == 5
    assert lab.host.metric("received_bytes_piece") == MIB


def test_result_shows_received_bytes_when_up_to_date(lab: Lab) -> None:
    printed = lab.host.run("export", "model", str(lab.output)).stdout
    assert printed == f"{lab.output} is up to date; 1.0 MiB received\n"


def test_next_version_is_patched_after_update(lab: Lab) -> None:
    lab.host.limit(download_rate="40MiB/s")
    lab.export()
    weights = bytearray((lab.model / "shard1").read_bytes())
    weights[::512] = os.urandom(len(weights[::512]))
    (lab.model / "shard1").write_bytes(weights)
    lab.publish()
    assert lab.export(overwrite=True) < 0.5
    assert lab.is_equal()


def test_selection_receives_only_what_output_lacks(lab: Lab) -> None:
    scramble(lab.output / "shard1", MIB, MIB)
    scramble(lab.output / "shard2", 0, MIB)
    scramble(lab.output / "shard3", 0, MIB)
    assert lab.export(overwrite=True, path_filter=PathFilter(("shard[01]",), ())) == 2
    assert lab.export("model/shard2", lab.output / "shard2", overwrite=True) == 1
    assert read_files(lab.output).items() - read_files(lab.model).items() == {
        ("shard3", (lab.output / "shard3").read_bytes())
    }


@pytest.mark.parametrize("size_mib", [40, 70])
def test_single_file_receives_only_what_it_lacks(small_lab: Lab, size_mib: int) -> None:
    """The smaller file fits twice, and the larger one only once."""
    lab = small_lab
    shutil.rmtree(lab.output)
    source = random_file(lab.model / "file", size_mib * MIB + 5)
    name = f"sha256:{hashlib.sha256(source.read_bytes()).hexdigest()}"
    lab.source.import_file(source, name)
    shutil.copy(source, lab.output)
    scramble(lab.output, 3 * MIB, MIB)
    with pytest.raises(Conflict):
        lab.export(name)
    if size_mib == 40:
        assert lab.export(name, overwrite=True) == 1
    else:
        with pytest.raises(NoSpace):
            lab.export(name, overwrite=True)
        assert lab.export(name, remove_first=True) > size_mib
    assert lab.output.read_bytes() == source.read_bytes()
    lab.host.run("delete", name, "--local", "--force")
    assert lab.export(name) == 0


def test_export_starts_over_when_name_is_replaced_after_comparison(
    small_lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab, assemble = small_lab, OutlineSource._assemble_files

    def replace_and_assemble(*arguments: Any) -> Any:
        monkeypatch.undo()
        lab.source.delete("model")
        (lab.model / "config.json").write_text("newest")
        lab.publish()
        return assemble(*arguments)

    monkeypatch.setattr(OutlineSource, "_assemble_files", replace_and_assemble)
    (lab.output / "config.json").write_text("old")
    lab.host.export("model", lab.output, overwrite=True)
    assert lab.is_equal()


@pytest.mark.parametrize("is_linked", [pytest.param(False, marks=pytest.mark.smoke), True])
def test_remove_first_updates_model_that_fits_once(small_lab: Lab, is_linked: bool) -> None:
    lab = small_lab
    if is_linked:  # A first export to such a disk links the cached files.
        shutil.rmtree(lab.output)
        lab.export()
    (lab.output / "notes").write_text("kept")
    change_all_shards(lab.model)
    lab.publish()
    old = read_files(lab.output)
    refusal = lab.host.run("export", "model", str(lab.output), "--overwrite")
    assert (refusal.returncode, read_files(lab.output)) == (NoSpace.exit_code, old)
    assert "--remove-first" in refusal.stderr
    lab.export(remove_first=True, dry_run=True)
    assert read_files(lab.output) == old

    result = lab.host.export("model", lab.output, remove_first=True)
    assert (result["added"], result["updated"], result["deleted"]) == (0, 4, 0)
    assert read_files(lab.output) == read_files(lab.model) | {"notes": b"kept"}


def test_remove_first_removes_nothing_when_evicting_a_spare_copy_is_enough(
    small_lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab = small_lab
    lab.source.import_file(lab.model / "shard3", "spare")
    lab.host.export("spare", Path(os.devnull))
    assert lab.host.stat("spare")["local"]["complete"]
    for name in SHARDS[:2]:
        scramble(lab.output / name)
    monkeypatch.setattr(OldFiles, "remove", lambda _: pytest.fail("it removes the old files"))
    lab.export(remove_first=True)
    assert lab.is_equal()
    assert not lab.host.stat("spare")["local"]["complete"]


def test_remove_first_does_not_open_private_files(small_lab: Lab) -> None:
    lab = small_lab
    for name in SHARDS[:3]:
        scramble(lab.output / name)
    (lab.output / "shard0").chmod(0o600)
    assert lab.export(remove_first=True, umask=0o022) <= 65
    assert lab.is_equal()
    assert (lab.output / "shard0").stat().st_mode & 0o077 == 0


def test_remove_first_removes_nothing_that_would_not_help(small_lab: Lab) -> None:
    lab = small_lab
    change_all_shards(lab.output)
    for name in SHARDS:
        os.link(lab.output / name, lab.output.with_name(f"backup-{name}"))
    old = read_files(lab.output)
    with pytest.raises(NoSpace):
        lab.export(remove_first=True)
    assert read_files(lab.output) == old


def test_remove_first_removes_nothing_when_source_has_died(
    small_lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab, evict = small_lab, OutlineSource._evict

    def kill_and_evict(*arguments: Any, **options: Any) -> Any:
        lab.source.kill()
        return evict(*arguments, **options)

    monkeypatch.setattr(OutlineSource, "_evict", kill_and_evict)
    change_all_shards(lab.output)
    old = read_files(lab.output)
    with pytest.raises(NodeUnreachable):
        lab.export(remove_first=True)
    assert read_files(lab.output) == old


def test_remove_first_can_be_repeated_after_interruption(
    small_lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab = small_lab
    change_all_shards(lab.output)
    (lab.output / "config.json").unlink()
    (lab.output / "onnx").mkdir()
    (lab.output / "onnx/obsolete").touch(0o600)
    with monkeypatch.context() as patch:
        patch.setattr("gossipcache.client.commands.export.outline_source.fetch_content", interrupt)
        with pytest.raises(KeyboardInterrupt):  # No export has written `onnx`, hence the force.
            lab.export(remove_first=True, delete=True, force=True)
    assert [path.name for path in lab.output.rglob("*")] == ["onnx"]
    lab.export(remove_first=True, delete=True)
    assert lab.is_equal()


def interrupt(*_arguments: object, **_options: object) -> None:
    raise KeyboardInterrupt


def test_remove_first_succeeds_when_only_differing_files_fit(small_lab: Lab) -> None:
    lab = small_lab
    random_file(lab.model / "tokenizer", 8 * MIB)
    shutil.copy(lab.model / "tokenizer", lab.output)
    change_all_shards(lab.output)
    lab.publish()
    random_file(lab.output.with_name("ballast"), shutil.disk_usage(lab.output).free - 9 * MIB)
    lab.export(remove_first=True)
    assert lab.is_equal()


def test_equal_output_is_up_to_date_on_full_disk(small_lab: Lab) -> None:
    lab = small_lab
    assert lab.host.run("export", "model/config.json", "-").stdout == "new"
    random_file(lab.output.with_name("ballast"), shutil.disk_usage(lab.output).free)
    assert lab.export() <= 1
    lab.host.run("delete", "model", "--local")
    random_file(lab.output.with_name("more"), shutil.disk_usage(lab.output).free)
    assert lab.export() <= 1


def test_linked_output_with_times_is_updated_repeatedly(small_lab: Lab) -> None:
    lab = small_lab
    lab.host.limit(download_rate="40MiB/s")
    shutil.rmtree(lab.output)
    for _ in range(3):
        scramble(lab.model / "shard1", 0, 1024)
        lab.source.import_file(lab.model, "model", replace=True, times=True)
        is_first = not lab.output.exists()
        assert lab.export(overwrite=True) <= (86 if is_first else 4)
        assert lab.is_equal()
    assert not lab.host.export("model", lab.output, dry_run=True)["changes"]
