"""Tests for the commands that work with names, versions and selected files, on real nodes."""

import io
import os
import shlex
import tarfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from gossipcache.cli.app import main
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import (
    EntryNotFound,
    NotPermitted,
    PartialFailure,
    UnsupportedVersion,
)
from gossipcache.home.directory import Home
from gossipcache.model.ids import INTERNAL_PREFIX
from gossipcache.requests import ImportRequest
from gossipcache.testing import LocalNode, cluster
from tests.cli.conftest import FakeTerminal, RunCli
from tests.embedded import EmbeddedDaemon


@pytest.fixture(scope="module")
def get_cluster() -> Iterator[Callable[[str], list[LocalNode]]]:
    with ExitStack() as stack:
        yield cache(lambda _kind: stack.enter_context(cluster(nodes=2)))


@pytest.fixture
def nodes(get_cluster: Callable[[str], list[LocalNode]], directory_kind: str) -> list[LocalNode]:
    """Return a cluster for each kind of directory, because both runs of a test use one name."""
    return get_cluster(directory_kind)


@pytest.fixture
def publisher(nodes: list[LocalNode]) -> LocalNode:
    return nodes[0]


@pytest.fixture
def home(nodes: list[LocalNode]) -> Home:
    """Run the commands on the node that has no content."""
    return Home(nodes[1].home)


def list_names(node: LocalNode, prefix: str) -> list[str]:
    return [task.name for task in node.list(prefix)]


def list_files(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*"))


@pytest.mark.slow
def test_cp_and_mv_transfer_no_content(run: RunCli, publisher: LocalNode) -> None:
    digest = publisher.import_bytes(os.urandom(2**21), "copy/a", "v1").digest
    assert run("--json", "cp", "copy/a", "copy/b", "-t", "v1").json["tag"] == "v1"
    assert run("mv", "copy/b", "copy/c", "-t", "v1", "--to-tag", "").code == 0
    assert run("--json", "ls", "--local", "copy/").json["entries"] == []
    assert list_names(publisher, "copy/") == ["copy/a", "copy/c"]
    assert publisher.stat("copy/c").digest == digest


@pytest.mark.slow
def test_cp_requires_replace_when_destination_exists(run: RunCli, publisher: LocalNode) -> None:
    publisher.import_bytes(b"a", "conflict/a")
    publisher.import_bytes(b"b", "conflict/b")
    assert run("cp", "conflict/none", "conflict/b").code == 3
    assert run("cp", "conflict/a", "conflict/b").code == 8
    publisher.copy("conflict/a", "conflict/b", replace=True)
    assert publisher.read("conflict/b") == b"a"


@pytest.mark.slow
def test_previous_version_can_be_exported_and_restored(
    run: RunCli, nodes: list[LocalNode], tmp_path: Path
) -> None:
    node = nodes[1]
    node.import_bytes(b"old", "versions", copies=2)
    assert run("rollback", "versions").code == 3
    assert run("export", "versions", "-", "--version", "previous").code == 3
    assert node.import_bytes(b"new", "versions", replace=True).copies == 2
    header, previous, current = run("history", "versions").out.splitlines()
    assert header.split() == ["VERSION", "TIME", "MACHINE", "STATE"]
    assert previous.endswith(" previous (restorable)")
    assert current.endswith(" current")
    old = previous.split()[0]
    assert run("export", "versions", "-", "--version", "previous").out == "old"
    assert run("export", "versions", "-", "--version", "last").code == 2
    assert run("export", "versions", f"{tmp_path}/", "--version", old).code == 0
    assert (tmp_path / "versions").read_bytes() == b"old"
    assert nodes[0].get("versions", version=int(old)).read_bytes() == b"old"
    assert run("export", "versions", "-", "--version", "1").code == 3
    assert run("rollback", "versions").code == 0
    assert nodes[0].read("versions") == b"old"
    assert nodes[0].get("versions", version="previous").read_bytes() == b"new"
    node.rollback("versions")
    assert nodes[0].read("versions") == b"new"


@pytest.mark.slow
@pytest.mark.parametrize("tag", ["", "v2"])
def test_rollback_hint_lists_the_versions_when_there_is_only_one(
    run: RunCli, publisher: LocalNode, tag: str
) -> None:
    name = f"single{tag}"
    publisher.import_bytes(b"only", name, tag)
    result = run("--json", "rollback", name, "-t", tag)
    suggested = shlex.split(result.error["hint"].split("'")[1])
    assert run(*suggested[1:]).out.endswith(" current\n")


@pytest.mark.slow
def test_history_marks_versions_after_renewal_and_deletion(daemon: EmbeddedDaemon) -> None:
    cache = daemon.cache
    cache.import_bytes(b"old", "x", ttl_s=1000)
    cache.import_bytes(b"old", "x", ttl_s=2000)
    cache.import_bytes(b"new", "x", replace=True)
    history = cache.history("x")
    assert [history.previous, history.current] == [item.version for item in history.versions[-2:]]
    assert cache.read("x", version=history.previous) == b"old"
    cache.delete("x")
    history = cache.history("x")
    assert (history.previous, history.current) == (None, None)


@pytest.mark.slow
def test_open_stays_with_previous_version_when_name_is_replaced(daemon: EmbeddedDaemon) -> None:
    cache = daemon.cache
    for letter in (b"a", b"b"):
        cache.import_bytes(letter * 2_000_000, "x", replace=True)
    with cache.open("x", version="previous") as file:
        cache.import_bytes(b"c", "x", replace=True)
        file.seek(1_999_999)
        assert file.read() == b"a"


@pytest.mark.slow
def test_get_returns_resolved_version_when_replaced_before_download(
    nodes: list[LocalNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    publisher, reader = nodes
    content, fetch = os.urandom(2**21), ControlClient.open_fetch

    def replace_and_fetch(*args: Any, **options: Any) -> Any:
        for version in (b"second", b"third"):
            publisher.import_bytes(version, "race", replace=True)
        return fetch(*args, **options)

    publisher.import_bytes(content, "race")
    monkeypatch.setattr(ControlClient, "open_fetch", replace_and_fetch)
    assert reader.get("race").read_bytes() == content


@pytest.mark.slow
def test_delete_prefix_keeps_most_recently_written(
    run: RunCli, nodes: list[LocalNode], monkeypatch: pytest.MonkeyPatch
) -> None:
    node, command = nodes[1], ("--json", "delete", "--prefix", "run/", "--keep-last")
    for cid in ("run/8", "run/9", "run/10", "run/11", "run2", "run/8"):  # A repeat does not count.
        node.import_bytes(b"weights", cid)
    checkout = node.get("run/8")
    assert run(*command, "5").json["deleted"] == []
    planned = run(*command, "2", "--dry-run").json
    assert [task["name"] for task in planned["deleted"]] == ["run/8", "run/9"]
    monkeypatch.setattr("sys.stdin", FakeTerminal("n\n"))
    assert run(*command, "2").code == 130
    assert len(list_names(node, "run/")) == 4
    assert run(*command, "2", "-y").code == 0
    assert list_names(node, "run") == ["run/10", "run/11", "run2"]
    assert not checkout.exists()


@pytest.mark.slow
def test_delete_prefix_counts_each_selected_folder_once(
    run: RunCli, nodes: list[LocalNode]
) -> None:
    node, names = nodes[1], ["1/a", "2/a", "3/a", "3/sub/b", "4", "2/b"]
    for name in names:
        node.import_bytes(b"shard", f"job/step-{name}")

    def plan(prefix: str, count: int) -> list[str]:
        command = ("--json", "delete", "--prefix", prefix, "--keep-last", str(count), "-n")
        return [task["name"].removeprefix("job/step-") for task in run(*command).json["deleted"]]

    assert plan("job/", 0) == names
    assert plan("job/", 1) == ["1/a", "3/a", "3/sub/b"], "4 is the highest, and 2 the latest"
    assert plan("job", 1) == []
    refused = run("--json", "delete", "--prefix", "job/step-2/", "--keep-last", "1", "-n")
    assert refused.error["code"] == "usage", "the files of one checkpoint are no series"
    assert [task.name for task in node.delete_prefix("job/step-", keep_last=3).deleted] == [
        "job/step-1/a"
    ]


@pytest.mark.slow
@pytest.mark.parametrize("is_degraded", [False, True])
def test_delete_prefix_keeps_entry_when_replaced_after_listing(
    publisher: LocalNode, monkeypatch: pytest.MonkeyPatch, is_degraded: bool
) -> None:
    list_tasks = ControlClient.list_cluster_tasks

    def list_and_replace(*args: Any, **options: Any) -> Any:
        listing = list_tasks(*args, **options)
        publisher.import_bytes(b"new", "late/a", replace=True)
        return structs.replace(listing, degraded=is_degraded)

    publisher.import_bytes(b"old", "late/a", replace=True)
    monkeypatch.setattr(ControlClient, "list_cluster_tasks", list_and_replace)
    assert [task.name for task in publisher.delete_prefix("late/").kept] == ["late/a"]
    assert publisher.read("late/a") == b"new"


@pytest.mark.slow
def test_delete_prefix_reports_each_entry_when_some_fail(
    run: RunCli, publisher: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_batch, refusal = ControlClient.run_batch, NotPermitted("refused")

    def refuse_one(client: ControlClient, batch: Any, entries: Any) -> Any:
        for position, entry in enumerate(entries):
            if entry[0].task.cid == "some/a":
                yield position, refusal
            else:
                ((_, outcome),) = run_batch(client, batch, [entry])
                yield position, outcome

    for name in ("some/a", "some/b"):
        publisher.import_bytes(b"data", name)
    monkeypatch.setattr(ControlClient, "run_batch", refuse_one)
    with pytest.raises(PartialFailure) as caught:
        publisher.delete_prefix("some/")
    assert caught.value.failures == {("some/a", ""): refusal}
    assert caught.value.result is not None
    assert [entry.name for entry in caught.value.result.deleted] == ["some/b"]
    assert run("delete", "--prefix", "some/", "-y").code == NotPermitted.exit_code


@pytest.mark.slow
def test_delete_asks_nothing_when_there_is_nothing_to_delete(
    run: RunCli, publisher: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    publisher.import_bytes(b"data", "gone")
    publisher.delete("gone")
    monkeypatch.setattr("sys.stdin", FakeTerminal("n\n"))
    assert run("delete", "--prefix", "never/").code == 0
    for arguments in (["gone"], ["never"], ["never", "--tag", "v1"]):
        assert run("delete", *arguments).code == EntryNotFound.exit_code


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ("--prefix", ""),
        ("x", "--prefix", "x"),
        ("--prefix", "x", "--local"),
        ("x", "--dry-run"),
        (),
    ],
)
def test_delete_rejects_ambiguous_arguments(run: RunCli, arguments: tuple[str, ...]) -> None:
    assert run("delete", *arguments).code == 2


@pytest.mark.slow
def test_reserved_names_and_fields_are_rejected(publisher: LocalNode) -> None:
    internal = f"{INTERNAL_PREFIX}x"
    publisher.import_bytes(b"data", "reserved")
    with pytest.raises(NotPermitted):
        publisher.import_bytes(b"data", internal)
    for source, destination in (("reserved", internal), (internal, "other")):
        with pytest.raises(NotPermitted):
            publisher.move(source, destination)
    for method in (publisher.delete, publisher.rollback):
        with pytest.raises(NotPermitted):
            method(internal)
    for request in (ImportRequest(retention="cache"), ImportRequest(indexed_size=1)):
        # The node does not know these fields, which only a client of another build would send.
        with pytest.raises(UnsupportedVersion, match="unknown parameter"):
            publisher.client.upload(request, [b"data"])


@pytest.fixture
def source(tmp_path: Path) -> Path:
    source = tmp_path / "source"
    for name in ("logs", "sub", "empty"):
        (source / name).mkdir(parents=True)
    for name in ("a.json", "logs/b.json", "sub/c.json", "sub/d.txt"):
        (source / name).write_text(name)
    return source


@pytest.mark.slow
@pytest.mark.both_kinds
def test_import_stores_only_selected_files(run: RunCli, source: Path) -> None:
    (source / "logs" / "outside").symlink_to("/etc")
    filters = ("--include", "*.json", "--exclude", "logs")
    assert run("import", "-i", "filtered", str(source), *filters).code == 0
    files = run("--json", "ls", "filtered", "--files").json["files"]
    assert [(file["path"], file["size"]) for file in files] == [("a.json", 6), ("sub/c.json", 10)]
    assert run("import", str(source), "--include", "*.none").code == 2
    assert run("import", str(source / "a.json"), *filters).code == 2


@pytest.mark.slow
@pytest.mark.parametrize("tag", ["", "v2"])
@pytest.mark.both_kinds
def test_export_hint_lists_the_files_when_nothing_is_selected(
    run: RunCli, publisher: LocalNode, source: Path, tmp_path: Path, tag: str
) -> None:
    publisher.import_file(source, "hinted", tag=tag)
    out = str(tmp_path / "out")
    result = run("--json", "export", "hinted", out, "-t", tag, "--include", "*.none")
    suggested = shlex.split(result.error["hint"].split("'")[1])
    assert "sub/d.txt" in run(*suggested[1:]).out


@pytest.mark.slow
@pytest.mark.both_kinds
def test_export_downloads_only_selected_files(
    run: RunCli, publisher: LocalNode, source: Path, tmp_path: Path
) -> None:
    (source / "big.bin").write_bytes(os.urandom(8 * 2**20))
    (source / "link.json").symlink_to("a.json")
    (source / "sub" / "c.json").chmod(0o755)
    os.utime(source / "sub" / "c.json", (1000, 1000))
    publisher.import_file(source, "model", times=True)
    out, filters = tmp_path / "out", ("--include", "*.json", "--exclude", "logs")
    result = run("--json", "export", "model", str(out), *filters).json
    # A shard may lie on either machine, so only both together are sure to download the selection.
    other = publisher.export("model", tmp_path / "other", include="*.json", exclude="logs")
    assert 0 < result["network_bytes"] + other.network_bytes <= 2 * 2**20
    assert list_files(out) == ["a.json", "link.json", "sub", "sub/c.json"]
    assert (out / "link.json").read_text() == "a.json"
    status = (out / "sub" / "c.json").stat()
    assert (status.st_mode & 0o100, status.st_mtime) == (0o100, 1000)

    archive = run("export", "model", "-", "--include", "*.txt").out.encode()
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        assert tar.getnames() == ["sub/d.txt"]
    with pytest.raises(EntryNotFound):
        publisher.export("model", tmp_path / "none", include="*.none")
    assert not (tmp_path / "none").exists()


@pytest.mark.slow
def test_listing_and_selection_work_when_directory_exceeds_quota(
    source: Path, tmp_path: Path
) -> None:
    weights = os.urandom(6 * 2**20)
    (source / "big.bin").write_bytes(weights)
    with cluster(nodes=2) as (large, small):
        small.kill()
        assert main(["--home", str(small.home), "config", "set", "store.quota_bytes", "2MiB"]) == 0
        small.start()
        large.import_file(source, "model")
        assert "big.bin" in [file.path for file in small.files("model")]
        small.export("model", tmp_path / "out", include=["a.json", "big.bin"])
        assert list_files(tmp_path / "out") == ["a.json", "big.bin"]
        assert (tmp_path / "out" / "big.bin").read_bytes() == weights
        assert not [path for path in small.home.rglob("content/**/*") if path.is_file()]


@pytest.mark.slow
@pytest.mark.parametrize("command", ["import", "export"])
@pytest.mark.both_kinds
def test_exclude_from_follows_gitignore(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path, command: str
) -> None:
    source, out = tmp_path / "source", tmp_path / "out"
    for directory in ("build", "sub", "empty/build"):
        (source / directory).mkdir(parents=True)
    for name in (".env", "build/keep.log", "sub/build", "sub/a.log", "sub/keep.log"):
        (source / name).write_text(name)
    (tmp_path / "ignore").write_text("# Output\nbuild/\n\n*.log\n!keep.log\n")
    flags = {command: ["--exclude-from", str(tmp_path / "ignore"), "--exclude", "**/.env"]}
    assert run("import", "-i", command, str(source), *flags.get("import", [])).code == 0
    assert run("export", command, str(out), *flags.get("export", [])).code == 0
    found = {str(path.relative_to(out)) for path in out.rglob("*")}
    assert found - {"empty"} == {"sub", "sub/build", "sub/keep.log"}


@pytest.mark.slow
@pytest.mark.parametrize("ttls", [(3600, None), (None, 3600)], ids=["trial first", "trial last"])
def test_rollback_keeps_the_longer_lifetime(nodes: list[LocalNode], tmp_path, ttls) -> None:
    node, name = nodes[0], tmp_path.name
    for number, ttl_s in enumerate(ttls):
        node.import_bytes(b"%d" % number, name, ttl_s=ttl_s, replace=True)
    result = node.rollback(name)
    assert (node.read(name), node.stat(name).expires_at) == (b"0", None)
    assert bool(result.warnings) == result.lifetime_changed == (ttls[1] is not None)
    assert not node.rollback(name).warnings
    assert (node.read(name), node.stat(name).expires_at) == (b"1", None)


@pytest.mark.slow
@pytest.mark.both_kinds
def test_write_says_when_it_changes_a_lifetime(
    run: RunCli, nodes: list[LocalNode], tmp_path
) -> None:
    source, name = tmp_path / "source", tmp_path.name
    source.mkdir()
    (source / "part").write_text("rows")
    assert "up to date" not in run("import", str(source), "-i", name, "--ttl", "1h").out
    permanent = run("import", str(source), "-i", name)
    assert "expires never" in permanent.out
    assert "no longer expires" in permanent.err
    assert "up to date" in run("import", str(source), "-i", name).out
    nodes[0].import_bytes(b"trial", f"{name}-trial", ttl_s=3600)
    assert "now expires at" in run("mv", f"{name}-trial", name, "--replace").err
