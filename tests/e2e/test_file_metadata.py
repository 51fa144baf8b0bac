"""Tests that import and export preserve modes, times and holes, as `cp` would."""

import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.cluster import Cluster, Node, create_cluster

MIB = 2**20


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with create_cluster(tmp_path_factory.mktemp("nodes")) as cluster:
        cluster.start(2)
        yield cluster


@pytest.fixture
def importer(cluster: Cluster) -> Node:
    return cluster.nodes[0]


@pytest.fixture
def exporter(cluster: Cluster) -> Node:
    return cluster.nodes[1]


def get_mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def disk_usage_bytes(*paths: Path) -> int:
    """Return the disk usage of the files under `paths`, like du(1)."""
    files = [file for path in paths for file in (path, *path.rglob("*")) if file.is_file()]
    return sum(file.stat().st_blocks * 512 for file in files)


@pytest.mark.slow
def test_export_preserves_executable_bit(importer: Node, exporter: Node, tmp_path: Path) -> None:
    tool = tmp_path / "tool"
    tool.write_text("#!/bin/sh\n" + "#" * 2**17)  # A smaller file is packed, and cannot be linked.
    tool.chmod(0o755)
    importer.import_file(tool, "tool")
    exporter.export("tool", tmp_path / "copy", umask=0o027)
    assert (tmp_path / "copy").stat().st_mode & 0o777 == 0o750
    exporter.export("tool", tmp_path / "link", umask=0o027, link=True)
    assert (tmp_path / "link").stat().st_mode & 0o777 == 0o550
    # Hard links share one mode, so a private output has to be a copy.
    assert exporter.export("tool", tmp_path / "own", umask=0o077, link=True)["method"] != "link"
    assert (tmp_path / "own").stat().st_mode & 0o777 == 0o700


@pytest.mark.slow
def test_mtimes_are_content_only_when_imported_with_times(
    importer: Node, exporter: Node, tmp_path: Path
) -> None:
    directory = tmp_path / "folder"
    directory.mkdir()
    for number, name in enumerate(("b", "a")):
        (directory / name).write_text(name)
        os.utime(directory / name, ns=(0, 10**18 + number))
    plain = importer.import_file(directory)["digest"]
    timed = importer.import_file(directory, "timed", times=True)["digest"]
    exporter.export("timed", tmp_path / "copy")
    for name in ("a", "b"):
        copied = (tmp_path / "copy" / name).stat()
        assert copied.st_mtime_ns == (directory / name).stat().st_mtime_ns
    (directory / "a").touch()
    again = exporter.import_file(directory)
    assert (again["digest"], again["already_present"]) == (plain, True)
    assert exporter.import_file(directory, "touched", times=True)["digest"] not in (plain, timed)


@pytest.mark.slow
def test_linked_file_keeps_cached_mtime_and_stays_cached(
    importer: Node, exporter: Node, tmp_path: Path
) -> None:
    source = tmp_path / "model"
    source.mkdir()
    for name, size in (("large", 16 * MIB), ("small", 1)):
        (source / name).write_bytes(os.urandom(size))
        os.utime(source / name, ns=(0, 10**18))
    importer.import_file(source, "timed-model", times=True)
    exporter.export("timed-model", tmp_path / "linked", link=True)
    exporter.export("timed-model", tmp_path / "copied", local=True)
    # The small file has a run to itself, and yet it is not linked.
    assert [(tmp_path / "linked" / name).stat().st_nlink for name in ("large", "small")] == [2, 1]
    for name in ("linked/small", "copied/small", "copied/large"):
        assert (tmp_path / name).stat().st_mtime_ns == 10**18


@pytest.mark.slow
def test_times_updates_mtime_of_identical_file_in_place(
    importer: Node, exporter: Node, tmp_path: Path
) -> None:
    source, copy = tmp_path / "folder" / "a", tmp_path / "copy" / "a"
    source.parent.mkdir()
    source.write_text("times")
    os.utime(source, ns=(0, 10**18))
    cid = importer.import_file(source.parent)["name"]
    exporter.export(cid, copy.parent)
    inode = copy.stat().st_ino
    importer.import_file(source.parent, "with-times", times=True)
    exporter.export("with-times", copy.parent, overwrite=True)
    assert (copy.stat().st_ino, copy.stat().st_mtime_ns) == (inode, 10**18)


@pytest.mark.slow
@pytest.mark.parametrize("in_folder", [False, True])
def test_sparse_file_stays_sparse_on_every_node(
    importer: Node, exporter: Node, tmp_path: Path, in_folder: bool
) -> None:
    source = tmp_path / "source"
    source.mkdir()
    with (source / "file").open("wb") as file:
        file.write(b"head")
        file.seek(30 * MIB)
        file.write(b"middle")
        file.truncate(64 * MIB)
    stores = [node.home.path / "store" for node in (importer, exporter)]
    before = disk_usage_bytes(*stores)
    cid = importer.import_file(source if in_folder else source / "file")["name"]
    result = exporter.export(cid, tmp_path / "copy")
    assert result["network_bytes"] <= 12 * MIB, "zeros do not travel"
    copy = tmp_path / "copy" / "file" if in_folder else tmp_path / "copy"
    assert copy.read_bytes() == (source / "file").read_bytes()
    assert disk_usage_bytes(copy) <= 3 * MIB
    assert disk_usage_bytes(*stores) - before <= 6 * MIB


@pytest.mark.slow
def test_follow_links_imports_hugging_face_snapshot_blobs(
    importer: Node, exporter: Node, tmp_path: Path
) -> None:
    model = tmp_path / "models--org--name"
    snapshot = model / "snapshots" / "0123abcd"
    snapshot.mkdir(parents=True)
    (model / "blobs").mkdir()
    (model / "blobs" / "e3b0c442").write_text("weights")
    (snapshot / "model.safetensors").symlink_to("../../blobs/e3b0c442")
    importer.import_file(snapshot, "model", follow_links=True)
    exporter.export("model", tmp_path / "copy")
    copied = tmp_path / "copy" / "model.safetensors"
    assert copied.read_text() == "weights"
    assert not copied.is_symlink()


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("umask", [0o002, 0o077], ids=oct)
def test_commands_follow_umask_and_keep_private_what_is(tmp_path: Path, umask: int) -> None:
    """The other tests run with the umask 022, whatever their user's is."""
    modes = {"model": 0o777, "model/run": 0o777, "model/data": 0o666, "model/key": 0o600}
    (tmp_path / "model").mkdir()
    for name in ("model/run", "model/data", "model/key"):
        (tmp_path / name).write_text(name)
        (tmp_path / name).chmod(modes[name] & 0o755)
    home, output = tmp_path / "home", tmp_path / "output"

    def run(*words: str) -> None:
        command = [sys.executable, "-P", "-m", "gossipcache", "--home", str(home), *words]
        subprocess.run(command, cwd=tmp_path, umask=umask, capture_output=True, check=True)

    try:
        run("import", "model")  # This starts a node.
        output.mkdir()
        run("export", "model", "output/model")
    finally:
        run("node", "stop")

    expected = {name: mode & ~umask for name, mode in modes.items()}
    assert {name: get_mode(output / name) for name in modes} == expected
    assert (get_mode(home), get_mode(home / "node.key")) == (0o700, 0o600)
