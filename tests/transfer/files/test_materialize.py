"""Folders in and out."""

from __future__ import annotations

import dataclasses
import io
import os
import tarfile
from contextlib import closing, suppress
from itertools import combinations
from pathlib import Path, PurePath
from typing import Any

import pytest

from gossipcache.errors import Conflict, GossipcacheError, IntegrityError
from gossipcache.model.ids import TaskId
from gossipcache.transfer.files import materialize
from gossipcache.transfer.files.atomic_write import OutputOptions
from gossipcache.transfer.files.ingest import IngestResult
from gossipcache.transfer.files.listing import (
    DirectoryEntry,
    FileEntry,
    SymlinkEntry,
    TreeEntry,
    build_listing,
    read_listing,
)
from gossipcache.transfer.files.materialize import ContentFile, place
from gossipcache.transfer.files.tar import ContentRange, VirtualTar
from gossipcache.transfer.store.scrub import check_whole
from tests.fakes.manifests import PIECE, TASK, content_of, manifest_of, tree_of
from tests.transfer.samples import Shop, ingest_tree, put_out


def make_tree(root: Path) -> None:
    (root / "sub" / "deep").mkdir(parents=True)
    (root / "empty").mkdir()
    (root / "a file with spaces").write_bytes(content_of(PIECE + 3))
    (root / "sub" / "nothing").touch()
    (root / "sub" / "ünï").write_bytes(content_of(5 * PIECE, seed=2))
    (root / "sub" / "run.sh").write_bytes(b"#!/bin/sh\n")
    (root / "sub" / "run.sh").chmod(0o755)
    (root / "sub" / "link").symlink_to("../a file with spaces")
    (root / "sub" / "deep" / "up").symlink_to("../..")
    Path(os.fsdecode(os.fsencode(root) + b"/\xff\xfe")).write_bytes(b"bytes")


def seen(root: Path) -> dict[str, tuple[str, bytes | str, bool]]:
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


def keep_tree(shop: Shop, path: PurePath) -> tuple[TaskId, IngestResult]:
    staging = shop.store.stage()
    ingested, _ = ingest_tree(shop.disk, staging, path, piece_size=PIECE)
    shop.store.adopt(staging, manifest_of(ingested), ingested.tree, published=True)
    return TASK, ingested


@pytest.fixture
def tree_path(os_shop: Shop) -> Path:
    path = Path(os_shop.root) / "a tree"
    path.mkdir()
    make_tree(path)
    return path


def test_a_tree_comes_back_as_it_was(os_shop: Shop, tree_path: Path) -> None:
    task_id, ingested = keep_tree(os_shop, tree_path)
    content = os_shop.content(task_id)
    assert ingested.tree.digests == tree_of(content).digests
    assert len(content) == ingested.size
    target, done = Path(os_shop.root) / "out", list[int]()
    put_out(os_shop, target, umask=0o020, progress=done.append)
    assert seen(target) == seen(tree_path)
    assert done == sorted(done)
    assert done[-1] == ingested.size
    assert (target / "sub").stat().st_mode & 0o777 == 0o757
    assert (target / "sub" / "run.sh").stat().st_mode & 0o777 == 0o757
    assert (target / "sub" / "nothing").stat().st_mode & 0o777 == 0o646
    with closing(os_shop.store.open_data(os_shop.manifest(task_id))) as file:
        check_whole(file, os_shop.store.require(task_id).signed.manifest)


def test_a_large_folder_needs_its_room_once(os_shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the store is full, the content comes in a file beside the output."""
    monkeypatch.setattr(materialize, "COPY_STEP_BYTES", 2**16)
    path = Path(os_shop.root) / "folder"
    path.mkdir()
    (path / "file").write_bytes(b"x" * 2**20)
    task_id, ingested = keep_tree(os_shop, path)
    data, target = os_shop.store.data_path(task_id), Path(os_shop.root) / "out"
    with closing(os_shop.disk.open(data, "write")) as room:
        content = ContentFile(
            room, ingested.size, ingested.listing_size, is_tree=True, is_temporary=True
        )
        place(os_shop.disk, content, target, OutputOptions(), token="t")
    assert seen(target) == seen(path)
    assert os.stat(data).st_blocks * 512 < 2**18


def test_a_publisher_whose_listing_names_false_digests_is_found_out(
    os_shop: Shop, tree_path: Path
) -> None:
    task_id, ingested = keep_tree(os_shop, tree_path)
    content = bytearray(os_shop.content(task_id))
    content[-1] ^= 1
    tree = tree_of(bytes(content))
    lie = manifest_of(dataclasses.replace(ingested, tree=tree), cid="a lie")
    os_shop.store.begin(lie, tree)
    os_shop.download(bytes(content), lie, list(range(lie.manifest.piece_count)))
    with pytest.raises(IntegrityError, match="is not what the listing says"):
        os_shop.store.finish(lie.task_id, check_digest=True)


def test_the_digest_is_that_of_the_tree_alone(os_shop: Shop, tree_path: Path) -> None:
    first, _ = ingest_tree(os_shop.disk, os_shop.store.stage(), tree_path, piece_size=PIECE)
    os.utime(tree_path / "sub" / "nothing", (1, 1))
    moved = tree_path.rename(tree_path.with_name("elsewhere"))
    again, _ = ingest_tree(os_shop.disk, os_shop.store.stage(), moved, piece_size=7)
    assert first.digest == again.digest
    assert first.digest.startswith("tree:")
    (moved / "empty").rmdir()
    changed, _ = ingest_tree(os_shop.disk, os_shop.store.stage(), moved, piece_size=PIECE)
    assert changed.digest != first.digest


@pytest.mark.parametrize("piece_size", [1, 10, 1000, 10**6])
def test_pieces_are_right_whatever_the_listing_overlaps(
    os_shop: Shop, tree_path: Path, piece_size: int
) -> None:
    staging = os_shop.store.stage()
    ingested, _ = ingest_tree(os_shop.disk, staging, tree_path, piece_size=piece_size)
    content = os_shop.read(staging.data)
    assert ingested.tree.digests == tree_of(content, piece_size).digests


def test_an_empty_folder_is_a_tree_too(os_shop: Shop) -> None:
    path = Path(os_shop.root) / "empty"
    path.mkdir()
    keep_tree(os_shop, path)
    target = Path(os_shop.root) / "out"
    put_out(os_shop, target)
    assert list(target.iterdir()) == []


def test_a_tree_goes_into_a_folder_and_leaves_all_else_there(
    os_shop: Shop, tree_path: Path
) -> None:
    keep_tree(os_shop, tree_path)
    target = Path(os_shop.root) / "out"
    (target / "sub" / "own").mkdir(parents=True)
    (target / "sub" / "own" / "thesis").write_bytes(b"years")
    (target / "sub").chmod(0o711)
    put_out(os_shop, target)
    assert (target / "sub").stat().st_mode & 0o777 == 0o711
    found = seen(target)
    assert found.pop("sub/own/thesis")[1] == b"years"
    del found["sub/own"]
    assert found == seen(tree_path)
    assert sorted(os.listdir(os_shop.root)) == ["a tree", "out", "store"]


def test_files_in_the_way_are_all_named_and_replaced_only_on_demand(
    os_shop: Shop, tree_path: Path
) -> None:
    keep_tree(os_shop, tree_path)
    target = Path(os_shop.root) / "out"
    (target / "sub").mkdir(parents=True)
    for name in ("a file with spaces", "sub/run.sh", "sub/link", "sub/mine"):
        (target / name).write_bytes(b"mine")
    before = seen(target)
    with pytest.raises(
        Conflict, match=r"3 files already exist in .*: a file .*, sub/link, sub/run\.sh"
    ):
        put_out(os_shop, target)
    assert seen(target) == before
    put_out(os_shop, target, overwrite=True)
    assert seen(target) == seen(tree_path) | {"sub/mine": ("file", b"mine", False)}


@pytest.mark.parametrize("in_the_way", ["file", "folder", "link to a folder", "pipe"])
def test_a_folder_and_a_file_never_replace_each_other(
    os_shop: Shop, tree_path: Path, in_the_way: str
) -> None:
    keep_tree(os_shop, tree_path)
    target = Path(os_shop.root) / "out"
    other = Path(os_shop.root) / "other"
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
        put_out(os_shop, target, overwrite=True)
    assert os.listdir(target) == before
    assert os.listdir(other) == []


def test_a_link_that_the_user_names_leads_to_the_folder(os_shop: Shop, tree_path: Path) -> None:
    keep_tree(os_shop, tree_path)
    target = Path(os_shop.root) / "out"
    target.mkdir()
    (Path(os_shop.root) / "link").symlink_to("out")
    put_out(os_shop, Path(os_shop.root) / "link")
    assert seen(target) == seen(tree_path)


def test_what_comes_there_during_the_export_stays_and_the_rest_is_taken_back(
    os_shop: Shop, tree_path: Path
) -> None:
    keep_tree(os_shop, tree_path)
    target = Path(os_shop.root) / "out"
    (target / "sub").mkdir(parents=True)
    (target / "a file with spaces").write_bytes(b"mine")

    def meddle(_done: int) -> None:
        (target / "sub" / "ünï").mkdir(exist_ok=True)

    before = seen(target)
    with pytest.raises(Conflict, match="exists"):
        put_out(os_shop, target, overwrite=True, progress=meddle)
    assert seen(target) == before | {"sub/ünï": ("folder", "", False)}
    assert sorted(os.listdir(target)) == ["a file with spaces", "sub"]


def test_replaced_files_come_back_if_a_later_one_cannot_be_replaced(
    os_shop: Shop, tree_path: Path
) -> None:
    keep_tree(os_shop, tree_path)
    target = Path(os_shop.root) / "out"
    (target / "sub").mkdir(parents=True)
    first, second = target / "a file with spaces", target / "sub" / "run.sh"
    first.write_bytes(b"mine")
    second.write_bytes(b"mine too")

    def meddle(_done: int) -> None:
        if second.is_file():
            second.unlink()
            second.mkdir()

    with pytest.raises(Conflict, match="exists"):
        put_out(os_shop, target, overwrite=True, progress=meddle)
    left = {"sub": ("folder", "", False), "sub/run.sh": ("folder", "", False)}
    assert seen(target) == left | {first.name: ("file", b"mine", False)}


def test_a_link_in_place_of_a_folder_leads_nothing_astray(os_shop: Shop, tree_path: Path) -> None:
    """Another user who may write to the folder can do this at any time."""
    keep_tree(os_shop, tree_path)
    target, private = Path(os_shop.root) / "out", Path(os_shop.root) / "private"
    (target / "sub").mkdir(parents=True)
    private.mkdir()

    def swap(_done: int) -> None:
        for folder in (target / ".gossipcache-t.part", target / "sub"):
            if not folder.is_symlink():
                folder.rename(f"{folder} away")
                folder.symlink_to("../private")

    with suppress(OSError, GossipcacheError):
        put_out(os_shop, target, progress=swap)
    assert os.listdir(private) == []


def test_two_exports_may_make_the_same_folder(os_shop: Shop, tree_path: Path) -> None:
    keep_tree(os_shop, tree_path)
    target = Path(os_shop.root) / "out"
    target.mkdir()

    def other_export(_done: int) -> None:
        (target / "sub").mkdir(exist_ok=True)
        (target / "sub" / "theirs").write_bytes(b"theirs")

    put_out(os_shop, target, progress=other_export)
    assert seen(target) == seen(tree_path) | {"sub/theirs": ("file", b"theirs", False)}


def test_a_rotten_tree_is_not_put_out(os_shop: Shop, tree_path: Path) -> None:
    task_id, ingested = keep_tree(os_shop, tree_path)
    target = Path(os_shop.root) / "out"
    for offset in (ingested.size - 1, 3):
        with closing(os_shop.disk.open(os_shop.store.data_path(task_id), "write")) as file:
            file.write_at(offset, b"\x7f")
        with pytest.raises(IntegrityError):
            put_out(os_shop, target)
    assert sorted(os.listdir(os_shop.root)) == ["a tree", "store"]


def test_a_tar_is_the_same_everywhere_and_unpacks_to_the_tree(
    os_shop: Shop, tree_path: Path
) -> None:
    deep = tree_path / ("long name " * 12) / ("longer name " * 12)
    deep.mkdir(parents=True)
    (deep / "file").write_bytes(b"deep")
    task_id, ingested = keep_tree(os_shop, tree_path)
    with closing(os_shop.store.open_data(os_shop.manifest(task_id))) as file:
        listing = read_listing(file, os_shop.store.require(task_id).signed.manifest)
        tar_of = VirtualTar(listing, ingested.listing_size)

        def read(start: int, stop: int) -> bytes:
            return b"".join(
                file.read_at(part.offset, part.size) if isinstance(part, ContentRange) else part
                for part in tar_of.iter_range(start, stop)
            )

        archive = read(0, tar_of.size)
        assert len(archive) == tar_of.size
        edges = (0, 1, 511, 512, 513, 1024, 1537, tar_of.size - 1025, tar_of.size - 1, tar_of.size)
        for start, stop in combinations(edges, 2):
            assert read(start, stop) == archive[start:stop]
    target = Path(os_shop.root) / "unpacked"
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        assert all(member.mtime == 0 and member.uid == 0 for member in tar)
        # Python 3.11 knows the filter from its fourth release on.
        safe: Any = {"filter": "data"} if hasattr(tarfile, "data_filter") else {}
        tar.extractall(target, **safe)
    assert seen(target) == seen(tree_path)


@pytest.mark.parametrize(("file_bytes", "tar_bytes"), [(8704, 10240), (8705, 20480)])
def test_a_tar_ends_with_two_empty_blocks_in_a_whole_record(
    file_bytes: int, tar_bytes: int
) -> None:
    entry = FileEntry(b"file", file_bytes, executable=False, digest=bytes(32))
    assert VirtualTar(build_listing([entry]), listing_size=0).size == tar_bytes


def test_a_file_is_found_by_its_path_and_through_links() -> None:
    file = FileEntry(b"data/v1/part", 7, executable=False, digest=bytes(32))
    links = {b"latest": b"data/v1", b"one": b"latest/part", b"loop": b"pool", b"pool": b"loop"}
    entries: list[TreeEntry] = [file, DirectoryEntry(b"empty")]
    entries += [SymlinkEntry(*link) for link in links.items()]
    archive = VirtualTar(build_listing(entries), listing_size=100)
    for path in ("data/v1/part", "./data//v1/part", "latest/part", "one"):
        assert archive.find_file(path) == ContentRange(100, 7, bytes(32))
    for path in ("", ".", "/data/v1/part", "../data", "data", "data/v1/part/x", "empty", "loop"):
        assert archive.find_file(path) is None
