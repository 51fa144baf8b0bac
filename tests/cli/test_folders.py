"""Tests for the commands on a folder of separate entries."""

import os
import shlex
import stat
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import trio

from gossipcache import AsyncCache, Cache, Progress
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import (
    Conflict,
    EntryNotFound,
    NotPermitted,
    PartialFailure,
    TimedOut,
    UsageError,
)
from tests.cli.conftest import RunCli
from tests.embedded import EmbeddedDaemon
from tests.folder_names import put_under_any_name

pytestmark = pytest.mark.slow

FILES = {"a": b"a", "empty": b"", "inner/b": b"b", "inner/large": os.urandom(2**20 + 1)}


@pytest.fixture(autouse=True)
def cache(daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cache:
    monkeypatch.chdir(tmp_path)
    for path, content in FILES.items():
        daemon.cache.import_bytes(content, f"run/3/{path}")
    daemon.cache.import_bytes(b"other", "run/30/a")
    daemon.cache.import_bytes(b"tagged", "run/3/tagged", "v1")
    return daemon.cache


def read_tree(root: str | Path) -> dict[str, bytes]:
    files = (path for path in Path(root).rglob("*") if path.is_file())
    return {str(path.relative_to(root)): path.read_bytes() for path in files}


def import_directory(cache: Cache, name: str) -> None:
    Path("source").mkdir()
    Path("source/x.json").write_text("x")
    Path("source/y.bin").write_text("y")
    cache.import_file("source", name)


def test_export_loads_no_driver_when_all_files_are_small(
    daemon: EmbeddedDaemon, cache: Cache
) -> None:
    cache.import_bytes(b"", "run/30/_SUCCESS")
    arguments = ["--home", str(daemon.home.path), "export", "run/30/", "out"]
    code = (
        f"import sys; from gossipcache.cli.app import main; main({arguments}); print(*sys.modules)"
    )

    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()

    assert read_tree("out") == {"a": b"other", "_SUCCESS": b""}
    assert "gossipcache.client.commands.export.update" not in modules
    assert "gossipcache.client.checkouts.cache" not in modules


def test_export_and_push_report_no_fields_of_an_entry(run: RunCli) -> None:
    exported = run("--json", "export", "run/3/", "out").json
    pushed = run("--json", "push", "run/3/", "--to", "all").json

    assert exported["size"] == pushed["size"] == sum(map(len, FILES.values()))
    assert not {"digest", "version", "hosts"} & (exported.keys() | pushed.keys())


def test_stat_sums_up_the_entries_of_the_tag(run: RunCli, cache: Cache) -> None:
    found = run("--json", "stat", "run/3/").json
    assert (found["files"], found["size"]) == (4, sum(map(len, FILES.values())))
    assert (found["kind"], found["fewest_copies"], found["unavailable"]) == ("folder", 1, [])
    assert cache.stat("run/3/", "v1", local=True).files == 1
    assert (cache.exists("run/3/"), cache.exists("run/4/")) == (True, False)
    assert run("stat", "run/4/").code == run("stat", "run/3/", "-t", "v2").code == 3


def test_commands_refuse_listing_that_may_be_incomplete(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    daemon.report_silent_schedulers("gone")
    assert run("stat", "run/3/").code == run("export", "run/3/").code == TimedOut.exit_code
    assert not Path("3").exists()


@pytest.mark.parametrize(("tag", "error"), [(None, UsageError), ("null", EntryNotFound)])
def test_delete_spares_other_tags_when_tag_looks_missing(
    cache: Cache, tag: Any, error: type[Exception]
) -> None:
    before = cache.list()
    with pytest.raises(error):
        cache.delete("run/3/", tag)
    assert [item.entry_id for item in cache.list()] == [item.entry_id for item in before]


def test_export_writes_folder_once(run: RunCli) -> None:
    assert run("--json", "export", "run/3/", "--dry-run").json["added"] == 4
    assert not Path("3").exists()
    changes = run("--json", "export", "run/3/", "-v").json["changes"]
    assert [change["path"] for change in changes] == list(FILES)
    assert read_tree("3") == FILES
    assert "is up to date" in run("export", "run/3/").out
    assert run("export", "run/3/", "new/", "-t", "v1", "--sync", "--local").code == 0
    assert read_tree("new") == {"3/tagged": b"tagged"}


def test_export_adds_nothing_when_a_file_differs(run: RunCli, cache: Cache) -> None:
    cache.export("run/3/", "out")
    Path("out/a").write_text("A")
    Path("out/inner/b").unlink()
    Path("out/stale").touch()
    assert run("export", "run/3/", "out").code == Conflict.exit_code
    assert not Path("out/inner/b").exists()
    preview = cache.export("run/3/", "out", dry_run=True)
    result = cache.export("run/3/", "out", overwrite=True, verbose=True)
    assert (result.added, result.updated, result.changes) == (1, 1, preview.changes)
    assert "stale" in result.warnings[-1]
    assert read_tree("out") == FILES | {"stale": b""}


@pytest.mark.parametrize(
    "path", ["../x", "/x", "y//x", "./x", "x\0", "x" * 256, "a/x", "x/", ".x.gossipcache-lock"]
)
def test_export_writes_nothing_when_a_name_has_no_path(
    daemon: EmbeddedDaemon, cache: Cache, path: str
) -> None:
    put_under_any_name(daemon, f"run/3/{path}", b"x")
    with pytest.raises(Conflict):
        cache.export("run/3/", "out")
    assert os.listdir() == ["home"]
    assert cache.export("run/3/", "out", include="inner").added == 2


@pytest.mark.parametrize("path", ["inner", "a", "model"])
def test_export_follows_no_symlink_in_the_output(cache: Cache, path: str) -> None:
    import_directory(cache, "run/3/model")
    Path("outside").mkdir()
    Path("out").mkdir()
    Path("out", path).symlink_to("../outside")
    with pytest.raises(Conflict):
        cache.export("run/3/", "out", overwrite=True)
    assert (os.listdir("outside"), os.listdir("out")) == ([], [path])


def test_export_replaces_symlink_to_a_file(cache: Cache) -> None:
    Path("outside").write_text("mine")
    Path("out").mkdir()
    Path("out/a").symlink_to("../outside")
    cache.export("run/3/", "out", overwrite=True)
    assert (Path("outside").read_text(), read_tree("out")) == ("mine", FILES)


def test_export_makes_directories_of_markers(cache: Cache) -> None:
    for marker in ("run/3/", "run/3/inner/", "run/3/logs/"):
        cache.import_bytes(b"", marker)
    assert cache.stat("run/3/").files == 4
    assert cache.export("run/3/", "out").added == 5
    assert (read_tree("out"), os.listdir("out/logs")) == (FILES, [])


@pytest.mark.parametrize(
    ("patterns", "expected"),
    [
        ({}, {*FILES, "inner/model/x.json", "inner/model/y.bin"}),
        ({"include": ["*.json", "a"]}, {"a", "inner/model/x.json"}),
        ({"include": "b"}, {"inner/b"}),
        ({"include": "inner/*/y.bin"}, {"inner/model/y.bin"}),
        ({"exclude": ["inner/model/y.bin", "/x.json"]}, {*FILES, "inner/model/x.json"}),
        ({"exclude": "model"}, set(FILES)),
    ],
)
def test_export_selects_inside_imported_directory(
    cache: Cache, patterns: dict, expected: set[str]
) -> None:
    import_directory(cache, "run/3/inner/model")
    preview = cache.export("run/3/", "out", dry_run=True, **patterns)
    cache.export("run/3/", "out", **patterns)
    assert set(read_tree("out")) == {change.path for change in preview.changes} == expected


def test_export_closes_file_that_has_become_private(cache: Cache) -> None:
    Path("key").write_text("a")
    Path("key").chmod(0o600)
    cache.export("run/3/", "out")
    cache.import_file("key", "run/3/a")
    cache.export("run/3/", "out", overwrite=True)
    cache.export("run/3/", "new")
    assert {stat.S_IMODE(os.stat(path).st_mode) for path in ("out/a", "new/a")} == {0o600}


@pytest.mark.parametrize(
    "arguments",
    [["--delete"], ["-"], ["--hosts", "all"], ["--version", "previous"],
     ["--digest", "sha256:" + "0" * 64]],
)  # fmt: skip
def test_export_refuses_what_needs_a_snapshot(run: RunCli, arguments: list[str]) -> None:
    result = run("export", "run/3/", *arguments)
    assert (result.code, result.out, os.listdir()) == (UsageError.exit_code, "", ["home"])
    assert "folder" in result.err


def test_async_export_reports_progress_of_whole_folder(daemon: EmbeddedDaemon) -> None:
    events: list[Progress] = []

    async def export() -> None:
        await AsyncCache(daemon.home.path).export("run/3/", "out", progress=events.append)

    trio.run(export)
    assert events[-1].done_bytes == events[-1].total_bytes == sum(map(len, FILES.values()))


def test_hint_names_folder_when_slash_is_missing(run: RunCli, cache: Cache) -> None:
    for command in ("stat", "export"):
        result = run("--json", command, "run/3")
        assert result.code == EntryNotFound.exit_code
        assert " run/3/ " in result.error["hint"]
    with pytest.raises(EntryNotFound) as caught:
        cache.export("ru", "out")
    assert "folder" not in caught.value.hint


def test_delete_removes_the_entries_of_the_tag(run: RunCli, cache: Cache) -> None:
    path = cache.get("run/3/")
    for missing in ("run/3", "run/3//", "run//", "run/3/a/"):
        assert run("delete", missing).code == EntryNotFound.exit_code
    assert run("delete", "run/3/", "--digest", "blake3:00").code == UsageError.exit_code
    for options in ((), ("--local", "--force")):  # There is no terminal.
        assert "--yes" in run("--json", "delete", "run/3/", *options).error["hint"]
    assert len(run("--json", "delete", "run/3/", "--yes").json["deleted"]) == len(FILES)
    assert [entry.name for entry in cache.list()] == ["run/3/tagged", "run/30/a"]
    assert not path.exists()
    assert [entry.name for entry in cache.delete("run/3/", "v1").deleted] == ["run/3/tagged"]


def test_local_delete_frees_only_this_node(daemon: EmbeddedDaemon, cache: Cache) -> None:
    with pytest.raises(NotPermitted):
        cache.delete("run/30/", local=True)
    peer = daemon.add_peer("target")
    cache.push("run/30/", to="target")
    peer.cache.delete("run/30/", local=True)
    assert (peer.cache.list("run/30/", local=True), cache.read("run/30/a")) == ((), b"other")


def list_names(cache: Cache, prefix: str) -> list[str]:
    return [entry.name.removeprefix(prefix) for entry in cache.list(prefix) if not entry.tag]


def test_copy_gives_each_entry_of_the_tag_a_new_name(run: RunCli, cache: Cache) -> None:
    import_directory(cache, "run/3/model")
    assert run("cp", "run/3/", "best").code == 0
    assert run("cp", "run/3/", "best/").code == 0
    assert len(cache.list("best/")) == 5
    assert read_tree(cache.get("best/")) == read_tree(cache.get("run/3/"))
    assert cache.copy("run/3/", "run/3/", "v1", to_tag="v2").size == len(b"tagged")
    assert cache.copy("best/model/", "model/").name == "model"


def test_copy_gives_equal_content_the_ttl_and_mode_of_its_source(cache: Cache) -> None:
    Path("secret").write_bytes(b"equal")
    Path("secret").chmod(0o600)
    cache.import_file("secret", "new/secret")
    cache.import_bytes(b"equal", "best/secret", ttl_s=1000)

    cache.copy("new/", "best/")

    assert cache.stat("best/secret").expires_at is None
    cache.export("best/secret", "out")
    assert Path("out").stat().st_mode & 0o077 == 0


def test_move_puts_file_into_folder_when_destination_ends_with_slash(run, cache) -> None:
    assert run("mv", "run/30/a", "run/3/inner/").code == 0
    assert cache.copy("run/3/a", "new/").name == "new/a"
    assert read_tree(cache.get("run/3/")) == FILES | {"inner/a": b"other"}


def test_file_does_not_hide_folder_of_its_name(cache: Cache) -> None:
    cache.import_bytes(b"file", "run/3")
    assert read_tree(cache.get("run/3/")) == FILES
    with pytest.raises(UsageError) as caught:
        cache.pin("run/3/")
    assert "push" in caught.value.hint
    cache.move("run/3/", "best/")
    assert cache.read("run/3") == cache.get("run/3/").read_bytes() == b"file"


def test_push_is_complete_for_every_kind_of_entry(daemon, cache) -> None:
    import_directory(cache, "run/3/model")
    peer = daemon.add_peer("target")
    assert [copy.state for copy in cache.push("run/3/", to="target").copies] == ["complete"]
    assert peer.cache.stat("run/3/", local=True).files == len(FILES) + 1


def test_move_names_the_other_files_of_the_destination(cache: Cache) -> None:
    cache.import_bytes(b"old", "best/stale-shard")
    (warning,) = cache.move("run/3/", "best/").warnings
    assert "best/stale-shard" in warning


@pytest.mark.parametrize("name", ["best/inner/b", "best/inner", "best/a/x", "best"])
def test_move_changes_nothing_when_a_name_is_taken(cache: Cache, name: str) -> None:
    cache.import_bytes(b"taken", name)
    before = cache.list()
    with pytest.raises(Conflict):
        cache.move("run/3/", "best/")
    assert [entry.version for entry in cache.list()] == [entry.version for entry in before]


@pytest.mark.parametrize("destination", ["run/3", "run/3/old/", "run/"])
def test_move_refuses_folder_into_itself(cache: Cache, destination: str) -> None:
    cache.import_bytes(b"nested", "run/3/3/a")
    with pytest.raises(UsageError):
        cache.move("run/3/", destination, replace=True)
    assert cache.read("run/3/a") == b"a"


def test_move_deletes_nothing_until_every_entry_is_copied(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache.import_bytes(b"ttl", "run/3/ttl", ttl_s=1000)
    run_batch = ControlClient.run_batch

    def take_name_first(client: ControlClient, *arguments: Any) -> Any:
        cache.import_bytes(b"rival", "best/a")
        return run_batch(client, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(ControlClient, "run_batch", take_name_first)
        with pytest.raises(PartialFailure) as caught:
            cache.move("run/3/", "best/")
    assert list(caught.value.failures) == ["run/3/a"]
    assert list_names(cache, "run/3/") == [*FILES, "ttl"]

    cache.move("run/3/", "best/", replace=True)

    assert (list_names(cache, "run/3/"), cache.exists("run/3/tagged", "v1")) == ([], True)
    assert read_tree(cache.get("best/")) == FILES | {"ttl": b"ttl"}
    assert cache.stat("best/ttl").expires_at is not None


def test_get_returns_same_read_only_directory_until_a_file_changes(cache: Cache) -> None:
    first = cache.get("run/3/")
    (first / "a").unlink()
    assert (cache.get("run/3/"), read_tree(first)) == (first, FILES)
    assert not any((first / path).stat().st_mode & 0o222 for path in FILES)
    cache.import_bytes(b"new", "run/3/a", replace=True)
    assert read_tree(cache.get("run/3/")) == FILES | {"a": b"new"}
    assert read_tree(first) == FILES
    for name in ("run/3/x", "run/3/y"):
        cache.import_bytes(b"", name)
        cache.get("run/3/")
    assert len(os.listdir(first.parent.parent)) == 2


@pytest.fixture
def rewrites(cache: Cache, monkeypatch: pytest.MonkeyPatch) -> list[list[bytes]]:
    """Provide a list. After each listing, `run/3/a` gets the contents of its next item."""
    pending: list[list[bytes]] = []
    iter_pages = ControlClient.iter_cluster_task_pages

    def list_and_rewrite(client: ControlClient, *arguments: Any, **options: Any) -> Any:
        pages = list(iter_pages(client, *arguments, **options))
        for content in pending.pop(0) if pending else ():
            cache.import_bytes(content, "run/3/a", replace=True)
        return iter(pages)

    monkeypatch.setattr(ControlClient, "iter_cluster_task_pages", list_and_rewrite)
    return pending


def test_export_gives_listed_version_when_a_file_is_replaced_meanwhile(cache, rewrites) -> None:
    rewrites.append([b"new"])
    cache.export("run/3/", "out")
    assert (read_tree("out"), cache.read("run/3/a")) == (FILES, b"new")


def test_export_fails_without_last_file_when_listed_version_is_gone(cache, rewrites) -> None:
    cache.import_bytes(b"done", "run/3/DONE")
    rewrites.append([b"second", b"third"])
    with pytest.raises(Conflict):
        cache.export("run/3/", "out")
    assert not Path("out/DONE").exists()


def test_overwrite_removes_old_flag_before_the_other_files_change(cache, rewrites) -> None:
    cache.import_bytes(b"", "run/3/_SUCCESS")
    cache.export("run/3/", "out")
    again = cache.export("run/3/", "out", overwrite=True, checksum=True)
    assert (again.added, again.updated) == (0, 0)
    cache.import_bytes(b"new", "run/3/a", replace=True)
    rewrites.append([b"second", b"third"])
    with pytest.raises(Conflict):
        cache.export("run/3/", "out", overwrite=True)
    assert not Path("out/_SUCCESS").exists()
    cache.export("run/3/", "out", overwrite=True)
    assert read_tree("out") == FILES | {"a": b"third", "_SUCCESS": b""}


@pytest.mark.parametrize("flags", [("_metadata", "_SUCCESS"), ("inner/_SUCCESS", "_SUCCESS")])
@pytest.mark.parametrize("changed", ["a", "inner/b"])
def test_overwrite_puts_every_flag_back_as_closed_as_it_was(cache, flags, changed) -> None:
    for flag in flags:
        cache.import_bytes(b"done", f"run/3/{flag}")
    cache.export("run/3/", "out")
    for flag in flags:
        Path("out", flag).chmod(0o600)
    cache.import_bytes(b"new", f"run/3/{changed}", replace=True)
    cache.export("run/3/", "out", overwrite=True)
    assert read_tree("out") == FILES | {changed: b"new"} | dict.fromkeys(flags, b"done")
    assert {Path("out", flag).stat().st_mode & 0o777 for flag in flags} == {0o600}


def test_delete_names_the_tag_when_folder_has_another(cache) -> None:
    cache.import_bytes(b"a", "tagged/a", "v1")
    with pytest.raises(EntryNotFound) as raised:
        cache.delete("tagged/")
    assert "v1" in raised.value.hint
    cache.delete("tagged/", "v1")
    assert not cache.list("tagged/")


def test_replacing_copy_removes_old_flag_before_the_other_files_change(cache, rewrites) -> None:
    cache.import_bytes(b"", "run/3/_SUCCESS")
    cache.copy("run/3/", "best/")
    cache.import_bytes(b"new", "run/3/inner/b", replace=True)
    rewrites.append([b"rival"])
    with pytest.raises(PartialFailure):
        cache.copy("run/3/", "best/", replace=True)
    assert (cache.read("best/a"), cache.exists("best/_SUCCESS")) == (b"a", False)
    cache.copy("run/3/", "best/", replace=True)
    assert read_tree(cache.get("best/")) == read_tree(cache.get("run/3/"))


def test_get_lists_again_when_listed_version_is_gone(cache, rewrites) -> None:
    rewrites.append([b"second", b"third"])
    path = cache.get("run/3/")
    assert (read_tree(path), cache.get("run/3/")) == (FILES | {"a": b"third"}, path)


def test_get_ends_when_a_file_keeps_changing(cache, rewrites) -> None:
    rewrites += [[b"%d" % number, b"%d again" % number] for number in range(10)]
    with pytest.raises(Conflict):
        cache.get("run/3/")
    assert len(rewrites) == 7


def test_checkout_of_folder_lasts_as_long_as_its_files(cache: Cache) -> None:
    path = cache.get("run/3/")
    assert cache.usage().by_reason["checkout"] > 0
    assert cache.gc(all=True).removed_outputs == 0
    cache.delete("run/3/a")
    assert (cache.gc().removed_outputs, path.exists()) == (1, False)
    path = cache.get("run/3/")
    cache.delete_prefix("run/3/")
    assert not path.exists()


@pytest.mark.parametrize("name", ["run/3/", "run/4/", "model/", "model/x.json"])
def test_refused_pin_leaves_no_pin(run: RunCli, cache: Cache, name: str) -> None:
    import_directory(cache, "model")
    for result in (run("pin", name), run("pin", name, "--no-wait"), run("follow", name, "out")):
        assert (result.code, result.out) == (UsageError.exit_code, "")
    with pytest.raises(UsageError):
        cache.pin(name)
    assert cache.pins() == ()


def test_hint_of_refused_pin_works(run: RunCli) -> None:
    hint = run("--json", "pin", "run/3/").error["hint"]
    assert run(*shlex.split(hint.split("'")[1])[3:]).code == 0


def test_watch_refuses_folder(cache: Cache) -> None:
    with pytest.raises(UsageError):
        next(cache.watch("run/3/"))
