"""Tests for exporting directories, to disk and as tar archives."""

import dataclasses
import io
import os
import tarfile
from contextlib import closing, nullcontext, suppress
from itertools import combinations
from pathlib import Path, PurePath
from typing import Any

import pytest
from blake3 import blake3

from gossipcache.errors import Conflict, GossipcacheError, IntegrityError
from gossipcache.files import materialize
from gossipcache.files.materialize import ContentFile
from gossipcache.files.output_options import OutputOptions
from gossipcache.model.ids import TaskId
from gossipcache.protocol.listing import (
    DirectoryEntry,
    FileEntry,
    SymlinkEntry,
    TreeEntry,
    build_listing,
    encode_listing,
    read_listing,
)
from gossipcache.protocol.tar import TaskByteRange, VirtualTar
from gossipcache.system.disk import OsDisk
from gossipcache.transfer.ingest.file import IngestResult
from gossipcache.transfer.store.integrity import verify_digest
from sim.storage.disk import SimDisk
from tests.fakes.manifests import (
    PIECE,
    TASK,
    build_digest_tree,
    make_reference,
    manifest_for_ingest,
    random_content,
)
from tests.transfer.samples import StoreHarness, export_task, ingest_tree, write_content


def make_tree(root: Path) -> None:
    (root / "sub" / "deep").mkdir(parents=True)
    (root / "empty").mkdir()
    (root / "a file with spaces").write_bytes(random_content(PIECE + 3))
    (root / "sub" / "nothing").touch()
    (root / "sub" / "ünï").write_bytes(random_content(5 * PIECE, seed=2))
    (root / "sub" / "run.sh").write_bytes(b"#!/bin/sh\n")
    (root / "sub" / "run.sh").chmod(0o755)
    (root / "sub" / "link").symlink_to("../a file with spaces")
    (root / "sub" / "deep" / "up").symlink_to("../..")
    Path(os.fsdecode(os.fsencode(root) + b"/\xff\xfe")).write_bytes(b"bytes")


def snapshot_tree(root: Path) -> dict[str, tuple[str, bytes | str, bool]]:
    found: dict[str, tuple[str, bytes | str, bool]] = {}
    for path in sorted(root.rglob("*")):
        name = str(path.relative_to(root))
        if path.is_symlink():
            found[name] = ("link", os.readlink(path), False)
        elif path.is_dir():
            found[name] = ("folder", "", False)
        else:
            found[name] = ("file", path.read_bytes(), bool(path.stat().st_mode & 0o100))
    return found


def import_tree(harness: StoreHarness, path: PurePath) -> tuple[TaskId, IngestResult]:
    staging = harness.store.stage()
    ingested, _ = ingest_tree(harness.disk, staging, path, leaf_size=PIECE)
    harness.commit_staged(make_reference(manifest_for_ingest(ingested)), ingested, staging)
    return TASK, ingested


@pytest.fixture
def tree_path(os_harness: StoreHarness) -> Path:
    path = Path(os_harness.root) / "a tree"
    path.mkdir()
    make_tree(path)
    return path


def test_directory_round_trip_preserves_content_modes_and_symlinks(
    os_harness: StoreHarness, tree_path: Path
) -> None:
    task_id, ingested = import_tree(os_harness, tree_path)
    content = os_harness.content(task_id)
    assert ingested.tree.digests == build_digest_tree(content).digests
    assert len(content) == ingested.size
    target = Path(os_harness.root) / "out"
    export_task(os_harness, target, umask=0o020)
    assert snapshot_tree(target) == snapshot_tree(tree_path)
    assert (target / "sub").stat().st_mode & 0o777 == 0o757
    assert (target / "sub" / "run.sh").stat().st_mode & 0o777 == 0o757
    assert (target / "sub" / "nothing").stat().st_mode & 0o777 == 0o646
    with closing(os_harness.store.reader.open(os_harness.blob(task_id).blob_id)) as file:
        verify_digest(file, os_harness.manifest(task_id).manifest)


def test_export_frees_temporary_content_as_it_copies(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When the store is full, the content is downloaded to a temporary file next to the output."""
    monkeypatch.setattr(materialize, "COPY_STEP_BYTES", 2**16)
    path = Path(os_harness.root) / "folder"
    path.mkdir()
    (path / "file").write_bytes(b"x" * 2**20)
    task_id, ingested = import_tree(os_harness, path)
    data = os_harness.write_source("temporary", os_harness.content(task_id))
    target = Path(os_harness.root) / "out"
    with closing(os_harness.disk.open(data, "write")) as temporary:
        content = ContentFile(
            temporary,
            ingested.size,
            ingested.listing_size,
            is_tree=True,
            is_temporary=True,
            leaf_size=ingested.leaf_size,
        )
        write_content(os_harness.disk, content, target, OutputOptions())
    assert snapshot_tree(target) == snapshot_tree(path)
    assert os.stat(data).st_blocks * 512 < 2**18


def test_listing_with_wrong_file_digest_is_detected(
    os_harness: StoreHarness, tree_path: Path
) -> None:
    task_id, ingested = import_tree(os_harness, tree_path)
    content = bytearray(os_harness.content(task_id))
    content[-1] ^= 1
    tree = build_digest_tree(bytes(content))
    lie = manifest_for_ingest(dataclasses.replace(ingested, tree=tree), cid="a lie")
    os_harness.begin_download(bytes(content), lie)
    os_harness.download(bytes(content), lie, list(range(lie.manifest.piece_count)))
    os_harness.finish_download(lie.task_id)
    with pytest.raises(IntegrityError, match="does not match the directory listing"):
        os_harness.store.verifier.verify_digest(lie.manifest)


def test_tree_digest_ignores_mtimes_location_and_leaf_size(
    os_harness: StoreHarness, tree_path: Path
) -> None:
    first, _ = ingest_tree(os_harness.disk, os_harness.store.stage(), tree_path, leaf_size=PIECE)
    os.utime(tree_path / "sub" / "nothing", (1, 1))
    moved = tree_path.rename(tree_path.with_name("elsewhere"))
    again, _ = ingest_tree(os_harness.disk, os_harness.store.stage(), moved, leaf_size=7)
    assert first.digest == again.digest
    assert first.digest.startswith("tree:")
    (moved / "empty").rmdir()
    changed, _ = ingest_tree(os_harness.disk, os_harness.store.stage(), moved, leaf_size=PIECE)
    assert changed.digest != first.digest


@pytest.mark.parametrize("piece_size", [1, 10, 1000, 10**6])
def test_piece_digests_are_correct_for_any_listing_alignment(
    os_harness: StoreHarness, tree_path: Path, piece_size: int
) -> None:
    staging = os_harness.store.stage()
    ingested, _ = ingest_tree(os_harness.disk, staging, tree_path, leaf_size=piece_size)
    base = os_harness.disk.open(staging.path, "read")
    file = os_harness.store.files.attach_segments(base, ingested.size, staging.segments, "read")
    with closing(file):
        content = file.read_at(0, ingested.size)
    assert ingested.tree.digests == build_digest_tree(content, piece_size).digests


def test_empty_directory_round_trip(os_harness: StoreHarness) -> None:
    path = Path(os_harness.root) / "empty"
    path.mkdir()
    import_tree(os_harness, path)
    target = Path(os_harness.root) / "out"
    export_task(os_harness, target)
    assert list(target.iterdir()) == []


def test_export_merges_into_existing_directory(os_harness: StoreHarness, tree_path: Path) -> None:
    import_tree(os_harness, tree_path)
    target = Path(os_harness.root) / "out"
    (target / "sub" / "own").mkdir(parents=True)
    (target / "sub" / "own" / "thesis").write_bytes(b"years")
    (target / "sub").chmod(0o711)
    export_task(os_harness, target)
    assert (target / "sub").stat().st_mode & 0o777 == 0o711
    found = snapshot_tree(target)
    assert found.pop("sub/own/thesis")[1] == b"years"
    del found["sub/own"]
    assert found == snapshot_tree(tree_path)
    assert sorted(os.listdir(os_harness.root)) == ["a tree", "out", "store"]


def test_conflicting_files_are_listed_and_replaced_only_with_overwrite(
    os_harness: StoreHarness, tree_path: Path
) -> None:
    import_tree(os_harness, tree_path)
    target = Path(os_harness.root) / "out"
    (target / "sub").mkdir(parents=True)
    for name in ("a file with spaces", "sub/run.sh", "sub/link", "sub/mine"):
        (target / name).write_bytes(b"mine")
    before = snapshot_tree(target)
    with pytest.raises(Conflict, match=r"spaces, sub/link, sub/run\.sh"):
        export_task(os_harness, target)
    assert snapshot_tree(target) == before
    export_task(os_harness, target, overwrite=True)
    assert snapshot_tree(target) == snapshot_tree(tree_path) | {
        "sub/mine": ("file", b"mine", False)
    }


def stat_entries(root: Path) -> dict[str, tuple[int, int]]:
    """Return the inode and mtime of everything below `root`."""
    stats = {str(path.relative_to(root)): path.lstat() for path in root.rglob("*")}
    return {name: (found.st_ino, found.st_mtime_ns) for name, found in stats.items()}


@pytest.fixture
def exported(os_harness: StoreHarness, tree_path: Path) -> Path:
    """Import `tree_path`, and return the path of an export of it."""
    import_tree(os_harness, tree_path)
    export_task(os_harness, os_harness.root / "out")
    return Path(os_harness.root) / "out"


def test_overwrite_leaves_identical_entries_untouched(
    os_harness: StoreHarness, exported: Path
) -> None:
    before = stat_entries(exported)
    export_task(os_harness, exported, overwrite=True)
    assert stat_entries(exported) == before


@pytest.mark.parametrize("offset", [0, 5 * PIECE - 1, 5 * PIECE])
def test_overwrite_replaces_modified_file_when_mtime_is_preserved(
    os_harness: StoreHarness, tree_path: Path, exported: Path, offset: int
) -> None:
    path, before = exported / "sub" / "ünï", stat_entries(exported)
    data = bytearray(path.read_bytes())
    data[offset : offset + 1] = b"a" if data[offset : offset + 1] != b"a" else b"b"
    path.write_bytes(data)
    os.utime(path, ns=(0, before["sub/ünï"][1]))
    export_task(os_harness, exported, overwrite=True)
    assert snapshot_tree(exported) == snapshot_tree(tree_path)
    changed = {name for name, _ in stat_entries(exported).items() - before.items()}
    assert changed - {"sub"} == {"sub/ünï"}


def test_overwrite_replaces_symlink_to_identical_file_or_other_target(
    os_harness: StoreHarness, tree_path: Path, exported: Path
) -> None:
    for name in ("run.sh", "link"):
        (exported / "sub" / name).unlink()
        (exported / "sub" / name).symlink_to(tree_path / "sub" / name)
    export_task(os_harness, exported, overwrite=True)
    assert snapshot_tree(exported) == snapshot_tree(tree_path)


@pytest.mark.parametrize("has_other_name", [False, True])
def test_overwrite_restores_executable_bits_of_identical_file(
    os_harness: StoreHarness, exported: Path, has_other_name: bool
) -> None:
    path, other = exported / "sub" / "run.sh", exported.with_name("other")
    path.chmod(0o444)
    inode = path.stat().st_ino
    if has_other_name:
        os.link(path, other)
    export_task(os_harness, exported, overwrite=True)
    assert path.stat().st_mode & 0o777 == 0o555
    assert (path.stat().st_ino != inode) == has_other_name
    assert not has_other_name or other.stat().st_mode & 0o777 == 0o444


@pytest.mark.parametrize("is_edited", [False, True])
@pytest.mark.parametrize(
    ("name", "before", "after"),
    [
        ("ünï", 0o600, 0o600),
        ("ünï", 0o664, 0o664),
        ("ünï", 0o750, 0o640),
        ("run.sh", 0o600, 0o700),
        ("run.sh", 0o744, 0o744),
    ],
)
def test_overwrite_changes_only_executable_bits(
    os_harness: StoreHarness, exported: Path, name: str, before: int, after: int, is_edited: bool
) -> None:
    path = exported / "sub" / name
    if is_edited:
        path.write_bytes(b"edited")
    path.chmod(before)
    export_task(os_harness, exported, overwrite=True)
    assert path.stat().st_mode & 0o777 == after


@pytest.mark.parametrize("link", [False, True])
def test_overwrite_keeps_single_file_private(os_harness: StoreHarness, link: bool) -> None:
    os_harness.import_bytes(random_content(5 * PIECE))
    path = Path(os_harness.write_source(".env", b"old"))
    path.chmod(0o600)
    export_task(os_harness, path, overwrite=True, link=link)
    assert path.read_bytes() == random_content(5 * PIECE)
    assert path.stat().st_mode & 0o777 == 0o600


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")
def test_overwrite_replaces_identical_file_of_other_user(
    os_harness: StoreHarness, exported: Path
) -> None:
    os.chown(exported / "sub" / "run.sh", 12345, 12345)
    export_task(os_harness, exported, overwrite=True)
    assert (exported / "sub" / "run.sh").stat().st_uid == 0


def test_synced_export_makes_kept_files_durable() -> None:
    disk = SimDisk()
    disk.make_dirs(PurePath("/home"))
    disk.sync_dir(PurePath("/"))
    harness, target = StoreHarness(disk, PurePath("/home")), PurePath("/home/out")
    harness.import_directory("a cid", {"sub/a": b"data"})
    disk.make_dirs(target)
    disk.sync_dir(target.parent)
    export_task(harness, target)
    export_task(harness, target, overwrite=True, sync=True)
    assert disk.crash(power_loss=True).get_file(target / "sub" / "a") == b"data"


@pytest.mark.parametrize("in_the_way", ["file", "folder", "link to a folder", "pipe"])
def test_overwrite_rejects_file_type_mismatch(
    os_harness: StoreHarness, tree_path: Path, in_the_way: str
) -> None:
    import_tree(os_harness, tree_path)
    target = Path(os_harness.root) / "out"
    other = Path(os_harness.root) / "other"
    for folder in (target, other):
        folder.mkdir()
    if in_the_way == "file":
        (target / "sub").write_bytes(b"mine")
    elif in_the_way == "folder":
        (target / "a file with spaces").mkdir()
    elif in_the_way == "pipe":
        os.mkfifo(target / "a file with spaces")
    else:
        (target / "sub").symlink_to("../other")
    before = os.listdir(target)
    with pytest.raises(
        Conflict, match=r" is (a directory|a symlink|not a directory|not a regular file)\nhint"
    ):
        export_task(os_harness, target, overwrite=True)
    assert os.listdir(target) == before
    assert os.listdir(other) == []


def test_export_follows_symlink_given_as_target(os_harness: StoreHarness, tree_path: Path) -> None:
    import_tree(os_harness, tree_path)
    target = Path(os_harness.root) / "out"
    target.mkdir()
    (Path(os_harness.root) / "link").symlink_to("out")
    export_task(os_harness, Path(os_harness.root) / "link")
    assert snapshot_tree(target) == snapshot_tree(tree_path)


def test_concurrent_conflict_rolls_back_export(os_harness: StoreHarness, tree_path: Path) -> None:
    import_tree(os_harness, tree_path)
    target = Path(os_harness.root) / "out"
    (target / "sub").mkdir(parents=True)
    (target / "a file with spaces").write_bytes(b"mine")

    def interfere() -> None:
        (target / "sub" / "ünï").mkdir(exist_ok=True)

    before = snapshot_tree(target)
    with pytest.raises(Conflict, match="exists"):
        export_task(os_harness, target, overwrite=True, on_staged=interfere)
    assert snapshot_tree(target) == before | {"sub/ünï": ("folder", "", False)}
    assert sorted(os.listdir(target)) == ["a file with spaces", "sub"]


def test_rollback_restores_replaced_files(os_harness: StoreHarness, tree_path: Path) -> None:
    import_tree(os_harness, tree_path)
    target = Path(os_harness.root) / "out"
    (target / "sub").mkdir(parents=True)
    first, second = target / "a file with spaces", target / "sub" / "run.sh"
    first.write_bytes(b"mine")
    second.write_bytes(b"mine too")

    def interfere() -> None:
        if second.is_file():
            second.unlink()
            second.mkdir()

    with pytest.raises(Conflict, match="exists"):
        export_task(os_harness, target, overwrite=True, on_staged=interfere)
    left = {"sub": ("folder", "", False), "sub/run.sh": ("folder", "", False)}
    assert snapshot_tree(target) == left | {first.name: ("file", b"mine", False)}


def test_symlink_swapped_for_directory_is_not_followed(
    os_harness: StoreHarness, tree_path: Path
) -> None:
    """Any user with write access to the target directory can do this."""
    import_tree(os_harness, tree_path)
    target, private = Path(os_harness.root) / "out", Path(os_harness.root) / "private"
    (target / "sub").mkdir(parents=True)
    private.mkdir()

    def swap() -> None:
        for folder in (target / ".gossipcache-t.part", target / "sub"):
            if not folder.is_symlink():
                folder.rename(f"{folder} away")
                folder.symlink_to("../private")

    with suppress(OSError, GossipcacheError):
        export_task(os_harness, target, on_staged=swap)
    assert os.listdir(private) == []


def test_concurrent_exports_can_create_same_directory(
    os_harness: StoreHarness, tree_path: Path
) -> None:
    import_tree(os_harness, tree_path)
    target = Path(os_harness.root) / "out"
    target.mkdir()

    def other_export() -> None:
        (target / "sub").mkdir(exist_ok=True)
        (target / "sub" / "theirs").write_bytes(b"theirs")

    export_task(os_harness, target, on_staged=other_export)
    assert snapshot_tree(target) == snapshot_tree(tree_path) | {
        "sub/theirs": ("file", b"theirs", False)
    }


@pytest.mark.parametrize("is_same", [True, False])
def test_concurrent_export_is_a_conflict_only_with_other_content(
    os_harness: StoreHarness, tree_path: Path, is_same: bool
) -> None:
    """Machines that share the output's file system cannot take turns."""
    import_tree(os_harness, tree_path)
    target = Path(os_harness.root) / "out"
    theirs = target.with_name("theirs")
    export_task(os_harness, theirs)
    if not is_same:
        script = theirs / "sub/run.sh"
        script.write_bytes(script.read_bytes().upper())

    def other_export() -> None:
        if theirs.exists():
            theirs.rename(target)

    with nullcontext() if is_same else pytest.raises(Conflict):
        export_task(os_harness, target, on_staged=other_export)
    assert (snapshot_tree(target) == snapshot_tree(tree_path)) == is_same


def test_corrupt_directory_is_not_exported(os_harness: StoreHarness, tree_path: Path) -> None:
    task_id, ingested = import_tree(os_harness, tree_path)
    target = Path(os_harness.root) / "out"
    for offset in (ingested.size - 1, 3):
        with closing(os_harness.disk.open(os_harness.content_path(task_id), "write")) as file:
            file.write_at(offset, b"\x7f")
        with pytest.raises(IntegrityError):
            export_task(os_harness, target)
    assert sorted(os.listdir(os_harness.root)) == ["a tree", "store"]


def test_tar_is_reproducible_and_extracts_to_same_tree(
    os_harness: StoreHarness, tree_path: Path
) -> None:
    deep = tree_path / ("long name " * 12) / ("longer name " * 12)
    deep.mkdir(parents=True)
    (deep / "file").write_bytes(b"deep")
    task_id, ingested = import_tree(os_harness, tree_path)
    with closing(os_harness.store.reader.open(os_harness.blob(task_id).blob_id)) as file:
        listing = read_listing(file, os_harness.manifest(task_id).manifest)
        tar_of = VirtualTar(
            listing, listing.list_offsets(ingested.listing_size, ingested.leaf_size)
        )

        def read(start: int, stop: int) -> bytes:
            return b"".join(
                file.read_at(part.offset, part.size) if isinstance(part, TaskByteRange) else part
                for part in tar_of.iter_range(start, stop)
            )

        archive = read(0, tar_of.size)
        assert len(archive) == tar_of.size
        edges = (0, 1, 511, 512, 513, 1024, 1537, tar_of.size - 1025, tar_of.size - 1, tar_of.size)
        for start, stop in combinations(edges, 2):
            assert read(start, stop) == archive[start:stop]
    target = Path(os_harness.root) / "unpacked"
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        assert all(member.mtime == 0 and member.uid == 0 for member in tar)
        tar.extractall(target)
    assert snapshot_tree(target) == snapshot_tree(tree_path)


@pytest.mark.parametrize(("file_bytes", "tar_bytes"), [(8704, 10240), (8705, 20480)])
def test_tar_ends_with_two_zero_blocks_padded_to_record_size(
    file_bytes: int, tar_bytes: int
) -> None:
    entry = FileEntry(b"file", file_bytes, executable=False, digest=bytes(32))
    assert VirtualTar(build_listing([entry]), [0]).size == tar_bytes


def test_find_file_resolves_paths_and_symlinks() -> None:
    file = FileEntry(b"data/v1/part", 7, executable=False, digest=bytes(32))
    links = {b"latest": b"data/v1", b"one": b"latest/part", b"loop": b"pool", b"pool": b"loop"}
    entries: list[TreeEntry] = [file, DirectoryEntry(b"empty")]
    entries += [SymlinkEntry(*link) for link in links.items()]
    listing = build_listing(entries)
    archive = VirtualTar(listing, listing.list_offsets(100, 0))
    for path in ("data/v1/part", "./data//v1/part", "latest/part", "one"):
        found = archive.find_file(path)
        assert found is not None
        assert found[1] == TaskByteRange(100, 7, bytes(32))
    for path in ("", ".", "/data/v1/part", "../data", "data", "data/v1/part/x", "empty", "loop"):
        assert archive.find_file(path) is None


@pytest.mark.parametrize(
    "target", [b"/etc/y", b"/bin/etc/y", b"../../bin/etc/y", b"out/../etc/y", b"out/y"]
)
def test_find_file_returns_none_when_symlink_leaves_tree(target: bytes) -> None:
    file = FileEntry(b"bin/etc/y", 7, executable=False, digest=bytes(32))
    links = [SymlinkEntry(b"bin/x", target), SymlinkEntry(b"bin/out", b"/etc")]
    archive = VirtualTar(build_listing([file, *links]), [100])
    assert archive.find_file("bin/x") is None


@pytest.mark.parametrize("mtime_s", [-1, 10**9, 8**11])
def test_tar_has_listed_times_and_symlinks_last(mtime_s: int) -> None:
    files = [FileEntry(path, 1, False, bytes(32), mtime_s * 10**9) for path in (b"a/1", b"b")]
    listing = build_listing([SymlinkEntry(b"A", b"/etc"), *files])
    archive = VirtualTar(listing, listing.list_offsets(0, 0))
    data = b"".join(
        part if isinstance(part, bytes) else b"xy"[part.offset : part.end]
        for part in archive.iter_range(0, archive.size)
    )
    with tarfile.open(fileobj=io.BytesIO(data)) as tar:
        members = [(item.name, item.mtime, data[item.offset_data :][: item.size]) for item in tar]
    assert members == [("a/1", mtime_s, b"x"), ("b", mtime_s, b"y"), ("A", 0, b"")]


@pytest.mark.parametrize("options", [{}, {"overwrite": True}, {"overwrite": True, "delete": True}])
@pytest.mark.parametrize("path", ["link/kept", "link/new", "link/sub/new"])
def test_export_never_descends_through_symlink_from_earlier_export(
    os_harness: StoreHarness, path: str, options: dict[str, Any]
) -> None:
    outside, old, new, target = (Path(os_harness.root) / name for name in ("x", "1", "2", "out"))
    for directory in (outside / "sub", old, (new / path).parent):
        directory.mkdir(parents=True)
    (outside / "kept").write_text("mine")
    (old / "link").symlink_to(outside)
    (new / path).write_text("evil")
    before = snapshot_tree(outside)
    import_tree(os_harness, old)
    export_task(os_harness, target)
    assert (target / "link").readlink() == outside
    os_harness.delete(TASK)
    import_tree(os_harness, new)
    with suppress(Conflict):
        export_task(os_harness, target, **options)
        assert snapshot_tree(target) == snapshot_tree(new)
    assert snapshot_tree(outside) == before


@pytest.mark.parametrize("is_tree", [False, True], ids=["file", "directory"])
def test_materialize_writes_nothing_when_content_is_edited_during_the_copy(
    tmp_path: Path, is_tree: bool
) -> None:
    listing = build_listing([FileEntry(b"file", 3, False, blake3(b"old").digest())])
    head = encode_listing(listing) if is_tree else b""
    cached, target = tmp_path / "cached", tmp_path / "out"
    cached.write_bytes(head + b"old")
    os.utime(cached, ns=(1, 1))

    def edit() -> None:
        cached.write_bytes(head + b"new")

    with closing(OsDisk().open(cached, "read")) as file:
        content = ContentFile(
            file, file.size(), len(head), is_tree, verified_mtime_ns=1, leaf_size=PIECE
        )
        with pytest.raises(IntegrityError):
            write_content(OsDisk(), content, target, OutputOptions(), on_staged=edit)
    assert not target.exists()
