"""Tests for `send` with a source that other programs are writing to, or that is a destination."""

import os
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import trio

from gossipcache import send
from gossipcache.errors import Conflict, PartialFailure, SourceChanged
from gossipcache.sending import file_version
from gossipcache.ssh.messages.send import Feed, Inventory
from gossipcache.system.disk import read_with_stat
from tests.fakes.hosts import (
    MIB,
    FakeHosts,
    count_changes,
    create_files,
    describe,
    once_in_state,
    scan_source,
    send_to_both,
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("route", "state"),
    [
        ("stream", "comparing"),
        ("stream", "receiving"),
        ("swarm", "comparing"),
        ("swarm", "hashing"),
        ("swarm", "receiving"),
    ],
    indirect=["route"],
)
@pytest.mark.usefixtures("route")
def test_file_that_changes_fails_alone_and_keeps_its_old_copy(
    hosts: FakeHosts, model: Path, state: str
) -> None:
    output = hosts.a / "data/model"
    output.mkdir(parents=True)
    (output / "weights").write_text("old")
    expected = describe(model) | describe(output)
    (output / "extra").touch()

    def change() -> None:
        os.truncate(model / "weights", MIB)

    with pytest.raises(PartialFailure, match="model/weights"):
        send(model, "a:data", rsh=hosts.rsh, delete=True, progress=once_in_state(state, change))
    assert describe(output) == expected
    assert os.listdir(hosts.a / "data") == ["model"]


@pytest.mark.slow
@pytest.mark.parametrize("state", ["hashing", "receiving"])
@pytest.mark.usefixtures("without_capture")
def test_file_that_changes_inside_a_pack_fails_alone(
    hosts: FakeHosts, tmp_path: Path, state: str
) -> None:
    dataset = create_files(tmp_path / "dataset", 12, MIB // 2)
    expected = describe(dataset)
    del expected[Path("07")]

    progress = once_in_state(state, lambda: (dataset / "07").write_text("new"))
    with pytest.raises(PartialFailure, match="dataset/07:"):
        send_to_both(hosts, dataset, progress=progress)

    assert describe(hosts.a / "data/dataset") == expected
    assert describe(hosts.b / "data/dataset") == expected


@pytest.mark.slow
@pytest.mark.parametrize("edit", ["save", "relink", "chmod", "touch", "rmdir"])
def test_send_leaves_its_source_alone_when_that_is_a_destination(
    hosts: FakeHosts, model: Path, edit: str
) -> None:
    (hosts.a / "data").symlink_to(model.parent)  # The host knows the directory by another path.
    edited: dict[Path, object] = {}

    def change() -> None:
        match edit:
            case "save":
                (model / "step-2").write_text("new")
            case "relink":
                (model / "link").unlink()
                (model / "link").symlink_to("weights")
            case "chmod":
                (model / "run").chmod(0o644)
            case "touch":
                os.utime(model / "run", (1, 1))
            case "rmdir":
                (model / "empty").rmdir()
        edited.update(describe(model))

    progress = once_in_state("comparing", change)
    [status] = send(model, "a:data", rsh=hosts.rsh, delete=True, times=True, progress=progress)
    assert count_changes(status) == (0, 0, 0)
    assert describe(model) == edited
    assert ((model / "run").stat().st_mtime == 1) == (edit == "touch")


@pytest.mark.slow
def test_send_writes_other_paths_when_one_is_its_own_destination(
    hosts: FakeHosts, model: Path
) -> None:
    latest, notes = model.parent / "latest", hosts.b / "notes"
    latest.symlink_to("model/run")
    notes.write_text("new")
    before = describe(model)
    send([model, latest, notes], f"a:{model.parent}", rsh=hosts.rsh, follow_links=True)
    assert describe(model) == before
    assert latest.is_symlink()
    assert (model.parent / "notes").read_text() == "new"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "directory"), [("model/sub/model", "."), ("model", "model"), ("model", "model/sub")]
)
def test_send_refuses_output_that_overlaps_its_source(
    hosts: FakeHosts, model: Path, path: str, directory: str
) -> None:
    (model / "sub/model").mkdir()
    (model / "sub/model/file").touch()
    before = describe(model)
    with pytest.raises(Conflict):
        send(model.parent / path, f"a:{model.parent / directory}", rsh=hosts.rsh, delete=True)
    assert describe(model) == before


@pytest.mark.slow
def test_send_refuses_output_inside_its_source_when_host_spells_it_otherwise(hosts, model):
    (model / "sub/model").mkdir()
    (model / "sub/model/file").touch()
    (hosts.a / "mount").symlink_to(model / "sub")
    before = describe(model)
    with pytest.raises(Conflict):
        send(model, "a:mount", rsh=hosts.rsh, delete=True)
    assert describe(model) == before


@pytest.mark.slow
@pytest.mark.parametrize("checksum", [False, True])
def test_sender_reads_unchanged_file_only_with_checksum(
    hosts: FakeHosts, model: Path, checksum: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    send(model, "a:data", rsh=hosts.rsh)
    read_inodes, pread = set(), os.pread

    def record_read(descriptor: int, count: int, offset: int) -> bytes:
        if count:
            read_inodes.add(os.fstat(descriptor).st_ino)
        return pread(descriptor, count, offset)

    monkeypatch.setattr(os, "pread", record_read)
    send(model, "a:data", rsh=hosts.rsh, checksum=checksum)
    source_inodes = {path.lstat().st_ino for path in model.rglob("*")}
    assert len(read_inodes & source_inodes) == (3 if checksum else 0)


@pytest.mark.slow
def test_source_sends_file_for_which_host_has_no_digest(hosts: FakeHosts, model: Path) -> None:
    with closing(scan_source(model)) as found:
        kept, differing = found.compare(Feed(0, 0, b"", Inventory({}), is_pull=False), set())
    assert (kept, len(differing)) == ([], 3)


@pytest.mark.slow
def test_send_refuses_output_that_holds_the_target_of_a_followed_link(
    hosts: FakeHosts, model: Path
) -> None:
    checkpoints = hosts.a / "data/model/checkpoints"
    checkpoints.mkdir(parents=True)
    (checkpoints / "step-1").touch()
    (model / "checkpoints").symlink_to(checkpoints)
    with pytest.raises(Conflict):
        send(model, "a:data", rsh=hosts.rsh, follow_links=True, delete=True)


@pytest.mark.slow
@pytest.mark.usefixtures("without_capture")
def test_changed_file_is_named_when_another_host_fails(hosts: FakeHosts, model: Path) -> None:
    (hosts.b / "profile").write_text("exit 255")
    warnings: list[str] = []
    progress = once_in_state("comparing", (model / "weights").unlink)
    with pytest.raises(PartialFailure):
        send_to_both(hosts, model, progress=progress, warn=warnings.append)
    assert ["model/weights" in warning for warning in warnings] == [True]


@pytest.mark.usefixtures("without_capture")
async def test_source_has_no_digest_for_file_that_is_edited_while_it_is_hashed(
    hosts: FakeHosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    os.utime(path, (1, 1))  # The edit may come within the same tick of the clock.
    found = scan_source(path)

    def edit_and_read(*args: Any) -> object:
        path.write_bytes(b"new")
        return read_with_stat(*args)

    monkeypatch.setattr(file_version, "read_with_stat", edit_and_read)
    with pytest.raises(SourceChanged):
        await trio.to_thread.run_sync(found.hash_files, [0])
