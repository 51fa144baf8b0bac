"""Tests for empty folders in the fsspec file system, and for the markers that S3 clients write."""

import errno
from concurrent.futures import ThreadPoolExecutor

import fsspec
import pytest

from gossipcache.client.fsspec import CacheFileSystem
from gossipcache.client.transport.api import ControlClient
from gossipcache.home.directory import Home
from gossipcache.requests import InviteRequest
from tests.client.test_fsspec import files, list_names, node, tree  # noqa: F401
from tests.embedded import EmbeddedDaemon, found_cluster

# ruff: noqa: F811
pytestmark = pytest.mark.slow

MARKED_NAMES = ["d/", "d/empty/", "d/sub/", "d/sub/a"]


@pytest.fixture
def marked(files, node):
    for name in MARKED_NAMES:
        node.import_bytes(b"", name)
    return files


@pytest.mark.parametrize("folder", ["p", "p/q", "p/q?tag=v1"])
def test_put_places_file_in_folder_that_was_made(files, tmp_path, folder):
    (tmp_path / "a").write_bytes(b"1")
    files.makedirs(folder)
    assert (files.isdir(folder), files.ls(folder)) == (True, [])
    files.put(str(tmp_path / "a"), folder)
    assert files.find(folder) == [f"{folder}/a"]


def test_makedirs_marks_only_missing_folders(tree, node):
    for folder in ("", "d", "d/set", "d/new/inner", "d/new"):
        tree.makedirs(folder)
    with pytest.raises(FileExistsError):
        tree.makedirs("d/a", exist_ok=True)
    assert [name for name in list_names(node) if name.endswith("/")] == ["d/new/", "d/new/inner/"]


def test_makedirs_succeeds_for_each_concurrent_caller(files, node):
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(files.makedirs, ["run/step"] * 4))
    assert list_names(node) == ["run/", "run/step/"]


def test_makedirs_succeeds_when_listings_are_incomplete(tmp_path):
    with EmbeddedDaemon(Home(tmp_path / "home")) as daemon:
        daemon.report_silent_schedulers("c")
        CacheFileSystem(str(daemon.home.path), start=False).makedirs("run")
        assert daemon.cache.read("run/") == b""


def test_makedirs_succeeds_when_invite_excludes_parent(tmp_path):
    home = Home(tmp_path / "home")
    found_cluster(home)
    with EmbeddedDaemon(home, {"listen": "127.0.0.1:0"}) as daemon:
        invite = ControlClient(home).send(InviteRequest(role="peer", write=("team/ann/",)))
        files = CacheFileSystem(str(daemon.add_peer(invite=invite.code).home.path), start=False)
        files.makedirs("team/ann/run")
        assert files.isdir("team/ann/run")
        with pytest.raises(PermissionError):
            files.makedirs("team/bob")


def test_writes_of_files_leave_no_markers(files, node, tmp_path):
    with fsspec.open("gossipcache://url/a", "wb", home=str(node.home)) as file:
        file.write(b"1")
    files.get_mapper("map")["b/c"] = b"2"
    (tmp_path / "empty").mkdir()
    (tmp_path / "d").write_bytes(b"3")
    files.put(str(tmp_path), "put", recursive=True)
    assert list_names(node) == ["map/b/c", "put/d", "put/empty/", "url/a"]


def test_markers_are_listed_as_folders(marked, tmp_path):
    assert marked.find("d") == marked.glob("d/**/*a") == ["d/sub/a"]
    assert marked.find("d", withdirs=True) == ["d", "d/empty", "d/sub", "d/sub/a"]
    assert not marked.isfile("d/empty/")
    marked.get("d", str(tmp_path / "copy"), recursive=True)
    assert list((tmp_path / "copy/empty").iterdir()) == []


@pytest.mark.parametrize(
    ("source", "target", "expected"),
    [
        ("d", "e", ["e/", "e/empty/", "e/sub/", "e/sub/a"]),
        ("d/", "", ["empty/", "sub/", "sub/a"]),
        ("d/*", "e/", ["d/", "e/empty/", "e/sub/", "e/sub/a"]),
        ("d/empty", "e", ["d/", "d/sub/", "d/sub/a", "e/"]),
        ("d/sub", "d/empty", ["d/", "d/empty/", "d/empty/sub/", "d/empty/sub/a"]),
        ("d/sub/", "d/empty", ["d/", "d/empty/", "d/empty/a"]),
        ("d/sub", "d/", MARKED_NAMES),
    ],
)
def test_mv_takes_markers_along(marked, node, source, target, expected):
    marked.mv(source, target, recursive=True)
    assert list_names(node) == expected


def test_copy_and_rm_include_markers(marked, node):
    marked.copy("d", "e?tag=v1", recursive=True)
    marked.rm("d", recursive=True)
    assert [(entry.name, entry.tag) for entry in node.list()] == [
        (f"e{name[1:]}", "v1") for name in MARKED_NAMES
    ]


def test_rmdir_deletes_only_empty_folder(marked, node, tmp_path):
    for path, code in (("d", errno.ENOTEMPTY), ("d/sub/a", errno.ENOTDIR), ("", errno.EPERM)):
        with pytest.raises(OSError) as caught:
            marked.rmdir(path)
        assert caught.value.errno == code
    for path in ("d/empty", "vanished"):
        marked.rmdir(path)
    assert list_names(node) == ["d/", "d/sub/", "d/sub/a"]


def test_keep_last_does_not_count_empty_folder(files, node):
    for step in (1, 2):
        files.makedirs(f"run/{step}")
        files.pipe(f"run/{step}/weights", b"1")
    files.makedirs("run/3")
    node.delete_prefix("run/", keep_last=1)
    assert list_names(node) == ["run/", "run/2/", "run/2/weights"]
