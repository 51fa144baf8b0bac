"""Tests for the fsspec file system."""

import errno
import gzip
import io
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import fsspec
import pytest
from fsspec.implementations.cached import WholeFileCacheFileSystem
from fsspec.implementations.local import LocalFileSystem
from fsspec.tests import abstract

from gossipcache.client.fsspec import gets
from gossipcache.client.fsspec.filesystem import CacheFileSystem
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import (
    Conflict,
    Interrupted,
    NodeUnreachable,
    TimedOut,
    UsageError,
    WrongType,
)
from gossipcache.home.directory import Home
from gossipcache.requests import InviteRequest
from gossipcache.testing import LocalNode, cluster
from tests.embedded import EmbeddedDaemon, found_cluster, read_metrics
from tests.fakes.nesting import allow_nested_names
from tests.folder_names import put_under_any_name


@pytest.fixture(scope="module")
def node() -> Iterator[LocalNode]:
    with cluster(nodes=1) as (only,):
        yield only


@pytest.fixture
def nested(tmp_path: Path) -> Iterator[Any]:
    """Yield a file system with names inside the directory "store", as earlier builds allowed."""
    (tmp_path / "store/mask").mkdir(parents=True)
    (tmp_path / "store/mask/0").write_bytes(b"imported")
    with allow_nested_names(), cluster(nodes=1) as (only,):
        only.import_file(tmp_path / "store")
        files = CacheFileSystem(str(only.home), start=False)
        files.pipe({"store/mask/0": b"edited", "store/mask/1": b"added", "store/more/2": b""})
        yield files


@pytest.fixture
def files(node: LocalNode) -> Iterator[Any]:
    """Yield a file system over an empty cache."""
    files = CacheFileSystem(str(node.home), start=False)
    yield files
    for task in reversed(node.list()):  # The name of a marker would delete its folder.
        node.delete(task.name, task.tag)


@pytest.fixture
def tree(files: Any, node: LocalNode, tmp_path: Path) -> Any:
    """Return a file system with two files and the directory entry "d/set" under "d"."""
    (tmp_path / "set").mkdir()
    (tmp_path / "set" / "c").write_bytes(b"3")
    node.import_file(tmp_path / "set", "d/set")
    files.pipe({"d/a": b"1", "d/sub/b": b"2"})
    return files


def list_names(node: LocalNode) -> list[str]:
    return [task.name for task in node.list()]


@pytest.mark.slow
def test_written_file_can_be_read_back_by_name_and_tag(files: Any, node: LocalNode) -> None:
    with files.open("gossipcache://tables/a.csv?tag=v1", "w") as file:
        file.write("x,y\n1,2\n")
    assert node.read("tables/a.csv", "v1") == b"x,y\n1,2\n"
    with files.open("gossipcache://tables/a.csv?tag=v1") as file:
        assert file.readlines() == [b"x,y\n", b"1,2\n"]
    assert files.cat_file("tables/a.csv?tag=v1", 4, -3) == b"1"
    assert not files.exists("tables/a.csv"), "the tag is part of the name"
    with pytest.raises(FileNotFoundError, match=r"has tag v1\n.*\?tag="):
        files.open("tables/a.csv")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["info", "size", "modified", "checksum", "rm", "rm_file"])
def test_error_names_the_tag_when_it_is_omitted(files: Any, method: str) -> None:
    files.pipe_file("model?tag=v1", b"")
    with pytest.raises(FileNotFoundError, match="has tag v1"):
        getattr(files, method)("model")


@pytest.mark.slow
@pytest.mark.parametrize(("method", "count"), [("isfile", 1), ("exists", 2), ("isdir", 2)])
def test_expected_miss_takes_no_request_for_a_hint(
    files: Any, monkeypatch: pytest.MonkeyPatch, method: str, count: int
) -> None:
    files.pipe_file("model?tag=v1", b"")
    sent, send = [], ControlClient.send

    def record(client: ControlClient, request: Any, *arguments: Any, **options: Any) -> Any:
        sent.append(request)
        return send(client, request, *arguments, **options)

    monkeypatch.setattr(ControlClient, "send", record)
    assert not getattr(files, method)("model")
    assert len(sent) == count


@pytest.mark.slow
def test_write_replaces_content_unless_exclusive(files: Any) -> None:
    for content in (b"old", b"new"):
        files.pipe_file("x", content)
    assert files.cat_file("x") == b"new"
    with pytest.raises(FileExistsError):
        files.open("x", "xb")
    assert files.cat_file("x") == b"new"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["set", "set/a"])
@pytest.mark.both_kinds
def test_info_etag_changes_when_entry_is_replaced(
    files: Any, node: LocalNode, tmp_path: Path, name: str
) -> None:
    etags = []
    for text in ("old", "new"):
        (tmp_path / "set").mkdir(exist_ok=True)
        (tmp_path / "set" / "a").write_text(text)
        node.import_file(tmp_path / name, name, replace=True)
        etags.append(files.info("set/a")["ETag"])
    assert etags[0] != etags[1]


@pytest.mark.slow
@pytest.mark.both_kinds
def test_ls_agrees_with_info(tree: Any, node: LocalNode) -> None:
    for path in ("d", "d/set"):
        assert tree.ls(path) == [tree.info(name) for name in tree.ls(path, detail=False)]
    published_at = {task.name: task.created_at for task in node.list()}
    assert tree.info("d/a")["mtime"] == published_at["d/a"]
    assert tree.info("d/set/c")["mtime"] == published_at["d/set"]


@pytest.mark.slow
@pytest.mark.both_kinds
def test_ls_succeeds_when_entry_is_replaced_concurrently(
    files: Any, node: LocalNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    find = files._stat

    def write(text: str) -> None:
        (tmp_path / "a").write_text(text)
        node.import_file(tmp_path, "set", replace=True)

    def resolve_then_replace(name: str, tag: str) -> Any:
        found = find(name, tag)
        write("newest")
        return found

    write("old")
    monkeypatch.setattr(files, "_stat", resolve_then_replace)
    (listed,) = files.ls("set")
    assert listed["size"] == 6


@pytest.mark.slow
def test_open_file_keeps_version_when_entry_is_replaced(files: Any) -> None:
    files.pipe_file("x", b"1" * 900_000)
    with files.open("x") as file:
        files.pipe_file("x", b"2" * 1_000_000)
        assert file.read(3) == b"111"
        files.pipe_file("x", b"3" * 1_000_000)
        assert file.read() == b"1" * 899_997


@pytest.mark.slow
def test_open_file_never_mixes_versions(files: Any, node: LocalNode) -> None:
    files.pipe_file("x", b"1" * 4_000_000)
    with node.open("x") as file:
        files.pipe_file("x", b"2" * 4_000_000)
        file.seek(1_000_000)
        assert file.read(2**20) == b"1" * 2**20
        file.seek(0)
        assert file.read(3) == b"111"


def count_streaming_reads(node: LocalNode) -> float:
    (line,) = (line for line in read_metrics(Home(node.home)) if "first_byte_seconds_count" in line)
    return float(line.split()[-1])


@pytest.mark.slow
def test_copy_and_move_read_no_content(files: Any, node: LocalNode) -> None:
    files.pipe_file("a?tag=v1", b"content")
    reads = count_streaming_reads(node)
    files.copy("a?tag=v1", "b")
    files.mv("b", "c")
    assert count_streaming_reads(node) == reads
    assert [(task.name, task.tag) for task in node.list()] == [("a", "v1"), ("c", "")]
    assert files.cat_file("c") == b"content"
    assert count_streaming_reads(node) > reads


@pytest.mark.slow
def test_failed_write_imports_nothing(files: Any, caplog: pytest.LogCaptureFixture) -> None:
    lines = (f"{1 / rest}\n" for rest in (1, 0))
    with pytest.raises(ZeroDivisionError), files.open("half", "w") as file:
        file.writelines(lines)
    assert not files.exists("half")
    assert "'half'" in caplog.text


@pytest.mark.slow
def test_transaction_imports_files_only_on_commit(files: Any) -> None:
    with files.transaction:
        files.pipe_file("a", b"1")
        assert not files.exists("a")
    assert files.cat_file("a") == b"1"
    with pytest.raises(TypeError), files.transaction:
        files.pipe({"b": b"1", "c": "text"})
    assert not files.exists("b")


@pytest.mark.slow
def test_slashes_in_names_form_directories(files: Any) -> None:
    for name in ("data/a", "data/sub/b", "data.txt"):
        files.pipe_file(name, b"123")
    assert files.ls("", detail=False) == ["data", "data.txt"]
    assert files.ls("data/") == [
        files.info("data/a"),
        {"name": "data/sub", "size": 0, "type": "directory"},
    ]
    assert files.glob("data/*/b") == ["data/sub/b"]
    files.rm("data", recursive=True)
    assert files.find("") == ["data.txt"]
    with pytest.raises(FileNotFoundError):
        files.rm("data")


@pytest.mark.slow
@pytest.mark.both_kinds
def test_directory_is_copied_and_moved_recursively(
    files: Any, node: LocalNode, tmp_path: Path
) -> None:
    (tmp_path / "a").write_bytes(b"1")
    node.import_file(tmp_path, "set")
    files.copy("set", "copy", recursive=True)
    assert files.find("copy") == ["copy/a"]
    files.mv("copy", "moved", recursive=True)
    assert (files.find("copy"), files.find("moved")) == ([], ["moved/a"])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["set?tag=v1/sub/b", "set/sub/b?tag=v1"])
@pytest.mark.both_kinds
def test_files_in_imported_directory_are_accessible(
    files: Any, node: LocalNode, tmp_path: Path, name: str
) -> None:
    (tmp_path / "sub").mkdir()
    (tmp_path / "a").write_bytes(b"1")
    (tmp_path / "sub" / "b").write_bytes(b"23")
    node.import_file(tmp_path, "set", "v1")
    assert files.find("set?tag=v1") == ["set?tag=v1/a", "set?tag=v1/sub/b"]
    assert files.info(name)["size"] == 2
    assert files.open(name).read() == b"23"
    with pytest.raises(FileNotFoundError):
        files.open("set?tag=v1/sub/c")
    files.get("set?tag=v1", str(tmp_path / "copy"), recursive=True)
    assert (tmp_path / "copy" / "sub" / "b").read_bytes() == b"23"


@pytest.mark.slow
@pytest.mark.both_kinds
def test_whole_file_cache_detects_replaced_content(
    files: Any, node: LocalNode, tmp_path: Path
) -> None:
    directory, copies = tmp_path / "directory", str(tmp_path / "copies")
    directory.mkdir()
    for content in (b"old", b"new"):  # Same size, so that only the digest differs.
        (directory / "a").write_bytes(content)
        node.import_file(directory, "set", replace=True)
        files.pipe_file("single", content)
        cached = WholeFileCacheFileSystem(fs=files, cache_storage=copies, check_files=True)
        assert cached.cat_file("set/a") == cached.cat_file("single") == content


@pytest.mark.slow
def test_cat_file_returns_tail_of_one_version_when_file_is_replaced(
    files: Any, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.import_bytes(b"old-tail", "x")
    content = ControlClient.stream_content

    def replace_and_read(*args: Any, **options: Any) -> Any:
        monkeypatch.undo()
        node.import_bytes(b"a longer version-TAIL", "x", replace=True)
        return content(*args, **options)

    monkeypatch.setattr(ControlClient, "stream_content", replace_and_read)
    assert files.cat_file("x", -4) == b"TAIL"


@pytest.mark.slow
def test_listing_fails_when_schedulers_do_not_respond(tmp_path: Path) -> None:
    with EmbeddedDaemon(Home(tmp_path / "home")) as daemon:
        daemon.put("data/a", b"content")
        daemon.report_silent_schedulers("c", "d")
        files = CacheFileSystem(str(daemon.home.path), start=False)
        with pytest.raises(TimedOut):
            files.ls("")
        with pytest.raises(TimedOut):
            files.rm("data", recursive=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "content", [b"first", b"other", bytes(3 * 2**20)], ids=["same", "different", "large"]
)
def test_exclusive_open_fails_on_close_when_other_writer_wins(files: Any, content: bytes) -> None:
    winner, loser = files.open("x", "xb"), files.open("x", "xb")
    winner.write(b"first")
    loser.write(content)
    winner.close()
    with pytest.raises(FileExistsError):
        loser.close()
    assert files.cat_file("x") == b"first"


@pytest.mark.slow
@pytest.mark.parametrize("method", ["pipe", "put"])
def test_create_mode_fails_when_other_writer_wins(
    files: Any, node: LocalNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    def lose_race(path: str) -> bool:
        node.import_bytes(b"first", path)
        return False

    (tmp_path / "a").write_bytes(b"second")
    arguments = ("x", b"second") if method == "pipe" else (str(tmp_path / "a"), "x")
    monkeypatch.setattr(files, "exists", lose_race)
    with pytest.raises(FileExistsError):
        getattr(files, method)(*arguments, mode="create")
    assert node.read("x") == b"first"


@pytest.mark.slow
def test_put_imports_file_only_on_commit(files: Any, tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"1")
    with files.transaction:
        files.put(str(tmp_path / "a"), "a")
        assert not files.exists("a")
    assert files.cat_file("a") == b"1"


@pytest.mark.slow
@pytest.mark.both_kinds
def test_invalid_calls_raise_builtin_errors(files: Any, node: LocalNode, tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"1")
    node.import_file(tmp_path, "set")
    for read in (files.open, files.cat_file):
        with pytest.raises(IsADirectoryError):
            read("set")
    for mode in ("a+b", "r+b"):
        with pytest.raises(NotImplementedError):
            files.open("x", mode)
    with pytest.raises(ValueError):
        files.pipe_file("x", b"", mode="append")
    with pytest.raises(FileNotFoundError):
        files.put_file(str(tmp_path / "missing"), "x")


@pytest.mark.slow
def test_write_raises_enospc_when_quota_is_exhausted(tmp_path: Path) -> None:
    with EmbeddedDaemon(Home(tmp_path / "home"), {"store.quota_bytes": "64KiB"}) as daemon:
        files = CacheFileSystem(str(daemon.home.path), start=False)
        with pytest.raises(OSError) as caught:
            files.pipe_file("x", os.urandom(2**17))
    assert caught.value.errno == errno.ENOSPC


@pytest.mark.slow
def test_write_raises_eacces_when_name_is_outside_invite(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    found_cluster(home)
    with EmbeddedDaemon(home, {"listen": "127.0.0.1:0"}) as daemon:
        invite = ControlClient(home).send(InviteRequest(role="peer", write=("other/",)))
        member = daemon.add_peer(invite=invite.code)
        files = CacheFileSystem(str(member.home.path), start=False)
        with pytest.raises(OSError) as caught:
            files.pipe_file("x", b"1")
    assert caught.value.errno == errno.EACCES


@pytest.mark.slow
@pytest.mark.parametrize("method", ["exists", "lexists", "isfile", "isdir", "find", "glob", "du"])
def test_lookup_fails_when_node_is_unreachable(tmp_path: Path, method: str) -> None:
    with pytest.raises(NodeUnreachable):
        getattr(CacheFileSystem(str(tmp_path), start=False), method)("x")


@pytest.mark.slow
def test_written_files_survive_writer_node_when_copies_is_set(tmp_path: Path) -> None:
    (tmp_path / "local").write_bytes(b"2")
    with cluster(nodes=3) as (writer, reader, _):
        files = CacheFileSystem(str(writer.home), start=False, copies=2)
        files.pipe_file("piped", b"1")
        files.put_file(str(tmp_path / "local"), "put")
        files.pipe_file("moved.tmp", b"3")
        files.mv("moved.tmp", "moved")
        writer.kill()
        assert [reader.read(name) for name in ("piped", "put", "moved")] == [b"1", b"2", b"3"]


@pytest.mark.slow
def test_write_logs_warning_when_copies_are_missing(
    files: Any, node: LocalNode, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "local").write_bytes(b"2")
    replicated = CacheFileSystem(str(node.home), start=False, copies=2)
    replicated.pipe_file("piped", b"1")
    replicated.put_file(str(tmp_path / "local"), "put")
    assert [record.levelname for record in caplog.records] == ["WARNING"] * 2
    assert files.cat(["piped", "put"]) == {"piped": b"1", "put": b"2"}


@pytest.mark.slow
def test_open_file_has_size(files: Any) -> None:
    files.pipe_file("x", b"123")
    with files.open("x") as file:
        assert (file.size, file.read()) == (3, b"123")
    assert files.tail("x", 2) == b"23"


@pytest.mark.slow
@pytest.mark.both_kinds
def test_find_descends_into_directory_entry(tree: Any) -> None:
    assert tree.find("d") == ["d/a", "d/set/c", "d/sub/b"]


@pytest.mark.slow
@pytest.mark.both_kinds
def test_find_selects_paths_by_prefix(tree: Any) -> None:
    assert tree.find("d", prefix="s") == tree.find("", prefix="d/s") == ["d/set/c", "d/sub/b"]


@pytest.mark.slow
def test_cat_ranges_takes_offsets_in_any_sequence(files: Any) -> None:
    files.pipe("x", b"0123")
    assert files.cat_ranges(["x", "x"], range(2), (1, 4)) == [b"0", b"123"]


@pytest.mark.slow
@pytest.mark.both_kinds
def test_name_inside_directory_entry_is_refused(tree: Any) -> None:
    with pytest.raises(Conflict):
        tree.pipe("d/set/c", b"new")
    assert tree.cat_file("d/set/c") == b"3"


@pytest.mark.slow
@pytest.mark.both_kinds
def test_existing_name_takes_precedence_over_directory_entry(nested: Any, tmp_path: Path) -> None:
    assert nested.cat("store/**/[02]") == {"store/mask/0": b"edited", "store/more/2": b""}
    assert nested.isdir("store/more")
    nested.get("store", str(tmp_path / "copy"), recursive=True)
    assert (tmp_path / "copy/mask/0").read_bytes() == b"edited"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "target", "expected"),
    [("a", "to/", "to/a"), ("d/a?tag=v1", "to", "to"), ("a*", "to", "to/a")],
)
def test_copy_and_get_place_file_when_name_is_top_level_or_tagged(
    files: Any, node: LocalNode, tmp_path: Path, source: str, target: str, expected: str
) -> None:
    files.pipe_file(source.rstrip("*"), b"1")
    files.copy(source, target)
    files.get(source, f"{tmp_path}/{target}")
    assert node.read(expected) == (tmp_path / expected).read_bytes() == b"1"


@pytest.mark.slow
def test_get_rejects_name_that_escapes_destination(files: Any, tmp_path: Path) -> None:
    files.pipe({"d/a": b"1", "d/../escaped": b"2"})
    with pytest.raises(ValueError):
        files.get("d", str(tmp_path / "copy"), recursive=True)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.both_kinds
def test_recursive_copy_and_move_read_no_content(tree: Any, node: LocalNode) -> None:
    reads = count_streaming_reads(node)
    tree.copy("d", "e", recursive=True)
    tree.mv("d", "f", recursive=True)
    assert count_streaming_reads(node) == reads
    assert list_names(node) == ["e/a", "e/set", "e/sub/b", "f/a", "f/set", "f/sub/b"]


@pytest.mark.slow
@pytest.mark.both_kinds
def test_copy_merges_directory_entry_when_destination_exists(tree: Any) -> None:
    tree.copy("d/set/", "d/sub", recursive=True)
    assert tree.cat("d/sub/*") == {"d/sub/b": b"2", "d/sub/c": b"3"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "target", "options", "expected"),
    [
        ("d", "e", {}, ["e/a", "e/set", "e/sub/b"]),
        ("d", "e", {"recursive": True, "maxdepth": 1}, ["d/set", "d/sub/b", "e/a"]),
        ("d/*", "e/", {}, ["d/set", "d/sub/b", "e/a"]),
        ("d/a", "d/", {}, ["d/a", "d/set", "d/sub/b"]),
        ("d/set", "d/", {}, ["d/a", "d/set", "d/sub/b"]),
        ("d/sub", "d/sub/in", {"recursive": True}, ["d/a", "d/set", "d/sub/in/b"]),
        (["d/a", "d/sub"], ["e", "f"], {"recursive": True}, ["d/set", "e", "f/b"]),
    ],
)
@pytest.mark.both_kinds
def test_mv_deletes_only_what_it_moved(
    tree: Any, node: LocalNode, source: Any, target: Any, options: Any, expected: list[str]
) -> None:
    tree.mv(source, target, **options)
    assert list_names(node) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "options", "expected"),
    [
        ("d", {"recursive": True, "maxdepth": 1}, ["d/set", "d/sub/b"]),
        ("d/*", {}, ["d/set", "d/sub/b"]),
        ("d/?", {}, ["d/set", "d/sub/b"]),
        ("d/s*", {"recursive": True}, ["d/a"]),
        ("d/**", {"recursive": True}, []),
        (Path("d/a"), {}, ["d/set", "d/sub/b"]),
    ],
)
@pytest.mark.both_kinds
def test_rm_deletes_only_what_matches(
    tree: Any, node: LocalNode, path: Any, options: Any, expected: list[str]
) -> None:
    tree.rm(path, **options)
    assert list_names(node) == expected


@pytest.mark.slow
def test_rm_file_deletes_one_file_and_takes_no_pattern(files: Any, node: LocalNode) -> None:
    files.pipe({"a1": b"1", "a2": b"2", "d/x": b"3"})
    with pytest.raises(FileNotFoundError):
        files.rm_file("a*")
    with pytest.raises(IsADirectoryError):
        files.rm_file("d")
    with pytest.raises(ValueError):
        files.rm("d", recursive=True, maxdepth=0)
    files.rm_file("a1")
    assert list_names(node) == ["a2", "d/x"]


@pytest.mark.slow
def test_rm_and_mv_treat_existing_name_as_literal(files: Any, node: LocalNode) -> None:
    files.pipe({"a1": b"1", "a[1]": b"2", "a?": b"3"})
    files.mv("a[1]", "b")
    files.rm("a?")
    assert list_names(node) == ["a1", "b"]


@pytest.mark.slow
@pytest.mark.both_kinds
def test_rm_deletes_name_that_hides_imported_file_but_not_its_folder(nested: Any) -> None:
    with pytest.raises(PermissionError):
        nested.rm(["store/more/2", "store/mask"], recursive=True)
    assert len(nested.find("")) == 3
    nested.rm("store/mask/0")
    assert nested.cat("store/mask/0") == b"imported"
    nested.rm(["store/mask", "store"], recursive=True)
    assert nested.find("") == []


@pytest.mark.slow
@pytest.mark.both_kinds
def test_copy_and_get_out_of_directory_entry_keep_permissions(
    files: Any, node: LocalNode, tmp_path: Path
) -> None:
    keys = tmp_path / "set" / "keys"
    keys.mkdir(0o700, parents=True)
    (keys / "id").touch(0o700)
    node.import_file(tmp_path / "set")
    files.cp_file("set/keys/id", "id")
    files.get("id", str(tmp_path / "id"))
    files.get("set", str(tmp_path / "copy"), recursive=True)
    for path in ("id", "copy/keys"):
        assert (tmp_path / path).stat().st_mode & 0o777 == 0o700


@pytest.mark.slow
@pytest.mark.both_kinds
def test_get_copies_linked_file_and_does_not_vouch_for_a_later_delete(
    files: Any, node: LocalNode, tmp_path: Path
) -> None:
    (tmp_path / "set/sub").mkdir(parents=True)
    (tmp_path / "set/real").write_bytes(b"content")
    (tmp_path / "set/sub/link").symlink_to("../real")
    node.import_file(tmp_path / "set")

    files.get("set/sub", str(tmp_path / "sub"), recursive=True)
    files.get("set", str(tmp_path / "copy"), recursive=True)
    (tmp_path / "copy/results").mkdir()
    (tmp_path / "copy/results/thesis").touch()

    assert (tmp_path / "sub/link").read_bytes() == b"content"
    with pytest.raises(UsageError):
        node.export("set", tmp_path / "copy", delete=True)


@pytest.mark.slow
@pytest.mark.both_kinds
def test_rm_and_mv_change_nothing_when_refused(tree: Any, node: LocalNode) -> None:
    calls: list[tuple[int, Any, list[Any]]] = [
        (errno.ENOENT, tree.rm, [["d/a", "missing"]]),
        (errno.ENOENT, tree.rm, ["missing*"]),
        (errno.ENOENT, tree.rm_file, ["d/*"]),
        (errno.EISDIR, tree.rm, ["d"]),
        (errno.EISDIR, tree.rm, ["d/set"]),
        (errno.EPERM, tree.rm, ["d/set/c"]),
        (errno.EPERM, tree.rm, ["", True]),
        (errno.EPERM, tree.mv, ["", "e"]),
        (errno.EPERM, tree.mv, [["d/a", "d/set/c"], "e/"]),
        (errno.EINVAL, tree.mv, [["d/a", "d/sub/b"], ["d/sub/b", "d/a"]]),
        (errno.EINVAL, tree.mv, [["d/a", "d/sub/b"], ["e", "e"]]),
    ]
    for code, method, arguments in calls:
        with pytest.raises(OSError) as caught:
            method(*arguments)
        assert caught.value.errno == code, arguments
    with pytest.raises(FileNotFoundError):
        tree.mv("missing", "e")
    assert list_names(node) == ["d/a", "d/set", "d/sub/b"]


@pytest.mark.slow
class TestAbstractSuite(
    abstract.AbstractFixtures,  # type: ignore[misc]  # fsspec has no types
    abstract.AbstractCopyTests,  # type: ignore[misc]
    abstract.AbstractGetTests,  # type: ignore[misc]
    abstract.AbstractOpenTests,  # type: ignore[misc]
    abstract.AbstractPipeTests,  # type: ignore[misc]
    abstract.AbstractPutTests,  # type: ignore[misc]
):
    """The tests that fsspec provides for its implementations."""

    @pytest.fixture
    def fs(self, files: Any) -> Any:
        return files

    @pytest.fixture
    def fs_path(self) -> str:
        return ""

    @pytest.fixture
    def local_fs(self) -> Any:
        """Replace a fixture that older fsspec versions define in a way that pytest deprecates."""
        return LocalFileSystem(auto_mkdir=True)

    @pytest.fixture
    def supports_empty_directories(self, request: pytest.FixtureRequest) -> bool:
        """Return whether the test makes its folder. One that `put` implies ends with its files."""
        return request.node.name != "test_put_directory_without_files_with_same_name_prefix"


@pytest.mark.slow
def test_abstract_suite_includes_every_fsspec_test_class() -> None:
    classes = {value for name, value in vars(abstract).items() if name.endswith("Tests")}
    assert classes <= set(TestAbstractSuite.__bases__)


@pytest.mark.slow
@pytest.mark.parametrize(
    "pattern",
    ["*", "d/*", "d/?", "d/*/", "d/*/[bc]", "d/**/c", "**/b", "d/set/*", "d/a", "d/a/*", "no/*"],
)
@pytest.mark.both_kinds
def test_pattern_matches_the_same_names_with_and_without_a_tag(
    tree: Any, node: LocalNode, pattern: str
) -> None:
    def describe(path: str) -> tuple[str, object]:
        return path.replace("?tag=v1", "").strip("/"), tree.isdir(path) or tree.cat(path)

    expected = sorted(map(describe, tree.glob(pattern)))
    for task in node.list():
        node.move(task.name, task.name, to_tag="v1")
    tree.pipe({"d/z": b"untagged", "d/y?tag=v2": b"other"})
    assert sorted(map(describe, tree.glob(f"gossipcache://{pattern}?tag=v1"))) == expected


@pytest.mark.slow
def test_tagged_pattern_works_in_each_operation(
    files: Any, node: LocalNode, tmp_path: Path
) -> None:
    files.pipe({"d/a.csv?tag=v1": b"a", "d/b.csv?tag=v1": b"b", "d/a.csv": b"untagged"})
    for urls in ("gossipcache://d/*.csv?tag=v1", [f"gossipcache://d/{n}.csv?tag=v1" for n in "ab"]):
        with fsspec.open_files(urls, home=str(node.home)) as opened:
            assert [file.read() for file in opened] == [b"a", b"b"]
    assert files.glob("d/a.*?tag=v1") == ["d?tag%3Dv1/a.csv"]
    files.get("d/*.csv?tag=v1", f"{tmp_path}/")
    assert sorted(os.listdir(tmp_path)) == ["a.csv", "b.csv"]
    files.copy("d/*.csv?tag=v1", "e?tag=v2/")
    files.rm("d/*?tag=v1")
    names = [(task.name, task.tag) for task in node.list()]
    assert names == [("d/a.csv", ""), ("e/a.csv", "v2"), ("e/b.csv", "v2")]


@pytest.mark.slow
def test_tag_argument_is_refused(files: Any, node: LocalNode, tmp_path: Path) -> None:
    files.pipe({"a": b"kept", "b": b"other"})
    (tmp_path / "new").write_text("new")
    calls = [
        partial(fsspec.open, "gossipcache://a", "wb", home=str(node.home)),
        partial(files.open, "a", "wb"),
        partial(files.pipe, "a", b"new"),
        partial(files.put, str(tmp_path / "new"), "a"),
        partial(files.get, "a", str(tmp_path / "new")),
        *(partial(method, "b", "a") for method in (files.copy, files.cp_file, files.mv)),
        *(partial(method, "a") for method in (files.cat, files.info, files.exists, files.ls)),
        partial(files.glob, "*"),
    ]
    for call in calls:
        with pytest.raises(WrongType, match=r"\?tag="):
            call(tag="v1")
    assert files.cat("a") == b"kept"


@pytest.mark.slow
@pytest.mark.parametrize("source", ["d/a?tag=v1", "d?tag=v1/a", "d/?tag=v1/a"])
@pytest.mark.parametrize("directory", ["to?tag=v2/", "to/?tag=v2"])
def test_file_keeps_its_name_in_a_tagged_directory(
    files: Any, node: LocalNode, tmp_path: Path, source: str, directory: str
) -> None:
    files.pipe(source, b"content")
    files.get(source, f"{tmp_path}/")
    (tmp_path / "a").rename(tmp_path / "b")
    files.put(str(tmp_path / "b"), directory.replace("to", "up"))
    files.mv(source, directory)
    assert [(task.name, task.tag) for task in node.list()] == [("to/a", "v2"), ("up/b", "v2")]


@pytest.mark.slow
def test_tagged_sources_reach_their_targets_once(files: Any, node: LocalNode) -> None:
    files.pipe({"d/s/b?tag=v1": b"1", "d/s/b?tag=v2": b"2"})
    with pytest.raises(ValueError, match="several tags"):
        files.copy(["d/s/b?tag=v1", "d/s/b?tag=v2"], "to/")
    files.mv("d/**?tag=v1", "to/?tag=v1", recursive=True)
    assert [(task.name, task.tag) for task in node.list()] == [("d/s/b", "v2"), ("to/s/b", "v1")]


@pytest.mark.slow
def test_move_into_directory_spares_the_entry_without_a_tag(files: Any, node: LocalNode) -> None:
    files.pipe({"m?tag=v1": b"1", "archive/m": b"kept"})
    with pytest.raises(FileExistsError):
        files.mv("m?tag=v1", "archive/")
    assert files.cat("archive/m") == b"kept"
    files.mv("m?tag=v1", "archive/m")
    assert files.cat("archive/m") == b"1"
    assert len(node.list()) == 1


@pytest.mark.parametrize(("mode", "content"), [("wb", b"text"), ("w", "text")])
def test_compressed_file_is_published_unless_an_exception_ends_it(
    files: Any, mode: str, content: str | bytes
) -> None:
    def write_and_fail() -> None:
        with files.open("failed", mode, compression="gzip") as file:
            file.write(content)
            raise ZeroDivisionError

    with files.open("log.gz", mode, compression="infer") as file:
        file.write(content)
    with pytest.raises(ZeroDivisionError):
        write_and_fail()
    files.open("dropped", mode, compression="gzip").write(content)
    assert files.ls("", detail=False) == ["dropped", "log.gz"]
    for name in ("dropped", "log.gz"):
        assert gzip.decompress(files.cat_file(name)) == b"text"


UNUSUAL_NAMES = ["d/out", "d/out//b", "d/out//sub/c", "d/out/a", "d/out/b"]


@pytest.mark.slow
@pytest.mark.parametrize("tag", ["", "?tag=v1"])
def test_listings_include_doubled_slashes_and_folder_with_name_of_file(
    files: Any, tag: str
) -> None:
    files.pipe({name + tag: b"1" for name in UNUSUAL_NAMES})

    def untag(paths: Any) -> list[str]:
        return sorted(path.replace(tag, "") for path in paths)

    for root in (f"d{tag}", f"d/out{tag}"):
        assert untag(files.find(root)) == UNUSUAL_NAMES
        assert files.du(root) == len(UNUSUAL_NAMES)
        walked = {f"{path}/{name}" for path, _, names in files.walk(root) for name in names}
        assert untag({path.rstrip("/") for path in walked}) == UNUSUAL_NAMES
    assert set(untag(files.glob(f"d/**/*{tag}"))) > set(UNUSUAL_NAMES)
    assert untag(files.glob(f"d/out/b*{tag}")) == ["d/out//b", "d/out/b"]
    assert untag(files.glob(f"d/out//b*{tag}")) == ["d/out//b"]


@pytest.mark.slow
def test_copy_move_and_rm_include_unusual_names(files: Any, node: LocalNode) -> None:
    files.pipe(dict.fromkeys(UNUSUAL_NAMES, b"1"))
    files.copy("d", "e", recursive=True)
    files.mv("e", "f", recursive=True)
    files.rm("d", recursive=True)
    assert list_names(node) == [f"f{name[1:]}" for name in UNUSUAL_NAMES]


@pytest.mark.slow
@pytest.mark.parametrize("other", ["d/out", "d/out/b", "d/out/./b"])
def test_get_fetches_each_file_or_raises_when_two_need_one_path(
    files: Any, tmp_path: Path, other: str
) -> None:
    files.pipe({"d/out//b": b"1"})
    files.get("d/", str(tmp_path / "first"), recursive=True)
    assert (tmp_path / "first/out/b").read_bytes() == b"1"
    files.pipe({other: b"2"})
    with pytest.raises(ValueError, match="other files need"):
        files.get("d/", str(tmp_path / "second"), recursive=True)
    assert not (tmp_path / "second").exists()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["/a", "d/a?tag=b"])
def test_find_raises_when_no_path_can_name_a_file(files: Any, node: LocalNode, name: str) -> None:
    node.import_bytes(b"", "marker/")
    assert files.find("", withdirs=True) == ["marker"]
    node.import_bytes(b"1", name)
    with pytest.raises(OSError, match="no path") as caught:
        files.find("")
    assert caught.value.errno == errno.EINVAL


@pytest.mark.slow
def test_find_raises_when_stored_name_ends_with_slash(daemon: EmbeddedDaemon) -> None:
    put_under_any_name(daemon, "d/", b"1")
    with pytest.raises(OSError, match="no path") as caught:
        CacheFileSystem(str(daemon.home.path), start=False).find("")
    assert caught.value.errno == errno.EINVAL


@pytest.mark.slow
@pytest.mark.both_kinds
def test_directory_entry_survives_when_named_as_a_file(
    tree: Any, node: LocalNode, tmp_path: Path
) -> None:
    source = str(tmp_path / "set" / "c")
    for call in (
        partial(tree.rm, "d/set"),
        partial(tree.rm_file, "d/set"),
        partial(tree.pipe, "d/set", b"new"),
        partial(tree.touch, "d/set"),
        partial(tree.write_text, "d/set", "new" * 2**20),
        partial(tree.put_file, source, "d/set"),
        partial(tree.put, [source], ["d/set"]),
        partial(tree.cp_file, "d/a", "d/set"),
    ):
        with pytest.raises(IsADirectoryError):
            call()
    with pytest.raises(Conflict):
        node.open("d/set", "wb").close()
    assert node.read("d/set/c") == b"3"


@pytest.mark.slow
@pytest.mark.parametrize("method", ["get", "cat"])
@pytest.mark.both_kinds
def test_read_of_several_files_raises_when_their_directory_is_replaced(
    files: Any, node: LocalNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    def publish(text: str) -> None:
        (tmp_path / "set").mkdir(exist_ok=True)
        for name in "ab":
            (tmp_path / "set" / name).write_text(text)
        node.import_file(tmp_path / "set", replace=True)

    def read_and_replace(*arguments: Any, **options: Any) -> Any:
        result = read_file(*arguments, **options)
        publish("new")
        return result

    publish("old")
    step = (gets, "export_small_files") if method == "get" else (files, "_read_many")
    read_file = getattr(*step)
    monkeypatch.setattr(*step, read_and_replace)
    targets = [str(tmp_path / "out")] if method == "get" else []
    read = partial(getattr(files, method), "set/*", *targets)
    with pytest.raises(Conflict):
        read()
    read()


def read_like_pyarrow(files: Any, start: int, count: int, path: str = "table") -> bytes:
    assert files.isfile(path)
    with files.open(path) as file:
        file.seek(start % file.size)
        return bytes(file.read(count))


@pytest.mark.slow
def test_rows_are_refused_only_when_footer_is_of_another_version(files: Any) -> None:
    def publish(row: bytes) -> None:
        files.pipe("table", b"PAR1" + row * 100 + b"PAR1")

    publish(b"1")
    read_like_pyarrow(files, -20, 20)
    publish(b"2")
    with ThreadPoolExecutor(1) as other_reader:
        other_reader.submit(read_like_pyarrow, files, -20, 20).result()
        assert other_reader.submit(read_like_pyarrow, files, 4, 1).result() == b"2"
    with pytest.raises(Conflict):
        read_like_pyarrow(files, 4, 1)
    assert read_like_pyarrow(files, 0, 5) == b"PAR12"
    for row in (b"3", b"4"):
        publish(row)
        read_like_pyarrow(files, -20, 20)
        assert read_like_pyarrow(files, 4, 1) == row
    publish(b"5")
    assert files.read_block("table", 4, 1) == b"5"


def test_transaction_saves_unclosed_text_and_refuses_unclosed_compressor(files: Any) -> None:
    with files.transaction:
        text = files.open("text", "w")
        text.write("data")
    files.start_transaction()
    compressed = files.open("compressed", "wb", compression="gzip")
    compressed.write(b"data")
    with pytest.raises(Interrupted):
        files.end_transaction()

    assert files.cat("*") == {"text": b"data"}


def test_compressed_file_saves_text_of_held_wrapper(files: Any) -> None:
    with files.open("text", "wb", compression="gzip") as file:
        wrapper = io.TextIOWrapper(file)
        wrapper.write("data")

    assert gzip.decompress(files.cat_file("text")) == b"data"


@pytest.mark.slow
@pytest.mark.both_kinds
def test_directory_of_tables_is_read_at_the_version_that_was_listed(
    files: Any, node: LocalNode, tmp_path: Path
) -> None:
    def publish(row: bytes) -> None:
        for name in "abc":
            (tmp_path / name).write_bytes(b"PAR1" + row * 100 + b"PAR1")
        node.import_file(tmp_path, "set", replace=True)

    def read(name: str) -> bytes:
        read_like_pyarrow(files, -20, 20, f"set/{name}")
        return read_like_pyarrow(files, 4, 1, f"set/{name}")

    publish(b"1")
    files.find("set")
    assert read("a") == b"1"
    publish(b"2")

    assert read("a") == b"2", "its earlier read was complete"
    files.info("set/b")
    assert read("b") == b"2", "it is read by itself"
    with pytest.raises(Conflict):
        read("c")
    files.find("set")
    assert list(map(read, "abc")) == [b"2"] * 3


@pytest.mark.slow
def test_range_of_replaced_table_can_be_read_on_second_try(files: Any) -> None:
    def read(start: int) -> bytes:
        with files.open("table") as file:
            file.seek(start)
            return bytes(file.read(20))

    files.pipe("table", b"PAR1" + b"1" * 100 + b"PAR1")
    read(88)
    files.pipe("table", b"PAR1" + b"2" * 100 + b"PAR1")

    with pytest.raises(Conflict):
        read(4)
    assert read(4) == b"2" * 20
