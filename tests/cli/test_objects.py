"""Tests for `import`, `export`, `stat` and `delete`."""

import errno
import hashlib
import json
import os
import re
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Thread
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from gossipcache.home.directory import Home
from gossipcache.requests import (
    FetchRequest,
    ImportRequest,
    TaskQuery,
)
from tests.cli.conftest import FakeTerminal, RunCli
from tests.embedded import DOWNLOADED_BYTES, EmbeddedDaemon


@contextmanager
def pipe_to_stdin(data: bytes) -> Iterator[None]:
    """Replace descriptor 0 with a pipe that yields `data`."""
    read_fd, write_fd = os.pipe()

    def write() -> None:
        with open(write_fd, "wb") as pipe:
            pipe.write(data)

    saved = os.dup(0)
    os.dup2(read_fd, 0)
    os.close(read_fd)
    writer = Thread(target=write)
    writer.start()
    try:
        yield
    finally:
        os.dup2(saved, 0)
        os.close(saved)
        writer.join()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "name with spaces"
    path.write_bytes(b"content")
    return path


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to a directory with two small files and one that is too large to batch."""
    directory = tmp_path / "files"
    directory.mkdir()
    for name, size in (("a", 1), ("b", 2), ("large", 2_000_000)):
        (directory / name).write_bytes(name[:1].encode() * size)
    monkeypatch.chdir(directory)
    return directory


@pytest.mark.parametrize("spelling", [["-I"], ["--input"], []])
def test_import_accepts_path_as_flag_or_argument(
    run: RunCli, daemon: EmbeddedDaemon, file: Path, spelling: list[str]
) -> None:
    result = run("--json", "import", "-i", "testid", "-t", "testtag", *spelling, str(file))
    assert (result.code, result.err) == (0, "")
    assert result.json["size"] == 7
    assert daemon.read_all() == {("testid", "testtag"): b"content"}


@pytest.mark.parametrize(
    ("path", "name"), [("a", "a"), ("./a", "a"), (".", "files"), ("../files/", "files")]
)
@pytest.mark.both_kinds
def test_import_takes_name_from_path(
    run: RunCli, daemon: EmbeddedDaemon, files: Path, path: str, name: str
) -> None:
    assert run("--json", "import", path).json["name"] == name


def test_import_prints_one_line(run: RunCli, daemon: EmbeddedDaemon, file: Path) -> None:
    first, second = [run("import", "-i", "x", str(file)).out for _ in range(2)]
    assert re.fullmatch(r"imported x: 7 B in \S+ s\n", first)
    assert second == "x is up to date: 7 B\n"


@pytest.mark.slow
def test_import_prints_only_digest_names_when_quiet(
    run: RunCli, daemon: EmbeddedDaemon, files: Path
) -> None:
    assert run("import", "-q", "a").out == run("import", "-q", "a", "b").out == ""
    names = run("import", "-q", "--by-digest", "a", "b").out.splitlines()
    assert names == [f"sha256:{hashlib.sha256(data).hexdigest()}" for data in (b"a", b"bb")]
    assert run("import", "-q", "--json", "a").json["name"] == "a"


def test_import_rejects_missing_file_before_starting_node(run: RunCli, home: Home) -> None:
    result = run("import", "missing")
    assert (result.code, result.out) == (2, "")
    assert "missing" in result.err
    assert not home.path.exists()


def test_import_forwards_all_options(
    run: RunCli, daemon: EmbeddedDaemon, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    imports = daemon.log_calls("import_file")
    monkeypatch.chdir(file.parent)
    file.chmod(0o755)
    result = run(
        "import", "--cid=x", "--tag=t", "--ttl", "7d", "--copies", "2", "--pin", "--link",
        "--timeout", "30s", "--no-wait", "--times", file.name,
    )  # fmt: skip
    assert result.code == 0
    assert imports.requests == [
        ImportRequest(
            path=file, cid="x", tag="t", ttl_s=604800, copies=2, pin=True, link=True, timeout_s=30,
            no_wait=True, executable=True, times=True, mtime_ns=file.stat().st_mtime_ns,
        )
    ]  # fmt: skip


@pytest.mark.slow
def test_import_names_stdin_by_digest(run: RunCli, daemon: EmbeddedDaemon) -> None:
    with pipe_to_stdin(b"piped"):
        result = run("--json", "import", "--by-digest", "-")
    cid = f"sha256:{hashlib.sha256(b'piped').hexdigest()}"
    assert result.json["name"] == cid
    assert daemon.cache.read(cid) == b"piped"


@pytest.mark.slow
@pytest.mark.parametrize("refusal", [None, errno.EINVAL, errno.EPERM, errno.ENOSYS])
def test_import_reads_large_pipe_with_and_without_splice(
    run: RunCli, daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch, refusal: int | None
) -> None:
    def refuse(*_args: object) -> int:
        raise OSError(refusal, "not on this kernel")

    if refusal is not None:
        monkeypatch.setattr(os, "splice", refuse)
    data = os.urandom(3_000_001)
    with pipe_to_stdin(data):
        assert run("import", "-i", "x", "-").code == 0
    assert daemon.cache.read("x") == data


def test_import_reads_file_redirected_to_stdin(
    run: RunCli, daemon: EmbeddedDaemon, file: Path
) -> None:
    saved = os.dup(0)
    with file.open("rb") as opened:
        os.dup2(opened.fileno(), 0)
    try:
        assert run("import", "-i", "x", "-").code == 0
    finally:
        os.dup2(saved, 0)
        os.close(saved)
    assert daemon.cache.read("x") == b"content"


@pytest.mark.slow
def test_import_creates_one_task_per_path(run: RunCli, daemon: EmbeddedDaemon, files: Path) -> None:
    result = run("--json", "import", "-t", "v1", "a", "b", "large")
    assert (result.code, result.err) == (0, "")
    lines = [json.loads(line) for line in result.out.splitlines()]
    assert [(line["path"], line["size"]) for line in lines] == [
        ("a", 1), ("b", 2), ("large", 2_000_000),
    ]  # fmt: skip
    assert set(daemon.read_all()) == {("a", "v1"), ("b", "v1"), ("large", "v1")}
    text = run("import", "--by-digest", "-I", "a", "b").out.splitlines()
    assert [line.partition(":")[0] for line in text] == [f"imported {x} as sha256" for x in "ab"]


@pytest.mark.slow
def test_import_continues_after_failed_path(
    run: RunCli, daemon: EmbeddedDaemon, files: Path
) -> None:
    daemon.put("large", b"other")
    result = run("--json", "import", "a", "large", "b")
    assert result.code == 7
    assert [json.loads(line)["path"] for line in result.out.splitlines()] == ["a", "b"]
    first = result.err.splitlines()[0]
    assert first.startswith("error: skipped large: ")
    assert result.error["message"].startswith("1 of 3 ")


def test_import_exits_with_common_code_when_all_paths_fail(
    run: RunCli, daemon: EmbeddedDaemon, files: Path
) -> None:
    for name in "ab":
        daemon.put(name, b"other")
    result = run("import", "a", "b")
    assert (result.code, result.out, result.err.count("error: ")) == (8, "", 3)


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        (["-i", "x", "a", "b"], "omit -i"),
        (["-i", "x", "-I", "a", "b"], "omit -i"),
        (["a", "-"], "separate command"),
        (["a", "b", "missing"], "check the path"),
        (["a", "model"], "import -i model a'"),
        (["model", "a"], "import -i model a'"),
        (["a", "b", "../files/a"], "-i NAME"),
        (["-i", "x", "--by-digest", "a"], "--by-digest"),
        (["-"], "--by-digest"),
        (["/dev/stdin"], "--by-digest"),
        (["/"], "--by-digest"),
    ],
)
def test_import_starts_no_node_when_paths_or_names_are_invalid(
    run: RunCli, home: Home, files: Path, arguments: list[str], hint: str
) -> None:
    result = run("--json", "import", *arguments)
    assert (result.code, result.out) == (2, "")
    assert hint in result.error["hint"]
    assert not home.path.exists()


def test_import_conflicts_when_name_has_different_content(
    run: RunCli, daemon: EmbeddedDaemon, file: Path
) -> None:
    daemon.put("x", b"other")
    result = run("--json", "import", "-i", "x", str(file))
    assert (result.code, result.out) == (8, "")
    assert result.err.startswith("error: ")
    assert result.error["code"] == "conflict"


@pytest.mark.parametrize("spelling", [["-i"], ["--cid"], []])
def test_stat_json_has_documented_keys(
    run: RunCli, daemon: EmbeddedDaemon, spelling: list[str]
) -> None:
    daemon.put("ünï", b"12345", "t")
    result = run("--json", "stat", *spelling, "ünï", "-t", "t")
    assert result.code == 0
    fields = (
        "name tag entry_id size digest version piece_size pieces publisher owner replicas holders"
        " local expires_at"
    )
    assert set(fields.split()) <= set(result.json)
    holder_fields = {"node", "name", "address", "pieces", "complete", "reachable", "size"}
    assert set(result.json["holders"][0]) == holder_fields


def test_stat_text_lists_copies_but_not_schedulers(run: RunCli, daemon: EmbeddedDaemon) -> None:
    daemon.put("x", b"12345")
    labels = [line.partition(":")[0] for line in run("stat", "x").out.splitlines()]
    assert labels == ["name", "size", "written by", "copy"]


def test_stat_marks_unreachable_holder(
    run: RunCli, daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon.put("x", b"12345")
    found = daemon.cache.stat("x")
    found = replace(found, holders=(replace(found.holders[0], reachable=False),))
    monkeypatch.setattr(daemon.node, "stat", AsyncMock(return_value=found))
    assert run("stat", "x").out.splitlines()[-1].endswith(", complete, unreachable")


def test_stat_exits_3_when_name_is_unknown(run: RunCli, daemon: EmbeddedDaemon) -> None:
    result = run("stat", "-i", "testid")
    assert (result.code, result.out) == (3, "")
    assert re.fullmatch(r"error: .*testid.*\nhint: .+\n", result.err)


@pytest.mark.slow
def test_stat_applies_local_digest_and_publisher(run: RunCli, daemon: EmbeddedDaemon) -> None:
    peer = daemon.add_peer()
    digest = peer.cache.import_bytes(b"data", "x").digest
    assert run("stat", "x", "--digest", digest, "--publisher", peer.node_id).code == 0
    assert run("stat", "x", "--digest", f"blake3:{'0' * 64}").code == 3
    assert run("stat", "x", "--publisher", daemon.node_id).code == 3
    assert run("stat", "x", "-l", "--timeout", "3s").code == 3


@pytest.mark.slow
def test_export_accepts_flags_or_arguments(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    daemon.put("x", b"data")
    assert run("export", "-i", "x", "-O", str(tmp_path / "one")).code == 0
    assert run("export", "x", str(tmp_path / "two")).code == 0
    assert run("export", "-i", "x", str(tmp_path / "three")).code == 0
    assert {path.read_bytes() for path in map(tmp_path.joinpath, ("one", "two", "three"))} == {
        b"data"
    }


def test_export_forwards_options_and_umask(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    exports = daemon.log_calls("open_export")
    daemon.put("x", b"data")
    monkeypatch.chdir(tmp_path)
    previous = os.umask(0o027)
    try:
        result = run(
            "--json", "export", "-i", "x", "-O", "out", "--overwrite", "--link", "-l",
            "--timeout", "0",
        )  # fmt: skip
    finally:
        os.umask(previous)
    assert set(result.json) >= {"path", "size", "seconds", "sources", "resumed_bytes"}
    (request,) = exports.requests
    assert request == FetchRequest(
        TaskQuery("x"),
        local=True,
        link=True,
        umask=0o027,
        disk_device=tmp_path.stat().st_dev,
        disk_free_bytes=request.disk_free_bytes,
        link_if_full=True,
        defer_verification=True,
    )


def test_export_does_not_overwrite_by_default(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    daemon.put("x", b"data")
    (tmp_path / "out").write_bytes(b"mine")
    assert run("export", "-i", "x", "-O", str(tmp_path / "out")).code == 8
    assert (tmp_path / "out").read_bytes() == b"mine"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "target", "expected"),
    [
        ("models/weights.bin", [], "weights.bin"),
        ("models/weights.bin", ["out/"], "out/weights.bin"),
        ("../escape", [], "escape"),
        ("models/-", [], "-"),
    ],
)
def test_export_defaults_to_last_component_of_name(
    run: RunCli, daemon: EmbeddedDaemon, files: Path, name: str, target: list[str], expected: str
) -> None:
    daemon.put(name, b"data")
    (files / "out").mkdir()
    assert run("--json", "export", name, *target).json["path"] == str(files / expected)
    assert (files / expected).read_bytes() == b"data"


@pytest.mark.parametrize("target", [[], ["./"]])
@pytest.mark.parametrize("name", ["models/.", "models/..", ".."])
def test_export_rejects_name_without_valid_last_component(
    run: RunCli, daemon: EmbeddedDaemon, files: Path, name: str, target: list[str]
) -> None:
    daemon.put(name, b"data")
    assert run("--json", "export", name, *target).error["code"] == "usage"


@pytest.mark.parametrize("target", [[], ["./"]])
def test_export_to_default_name_requires_overwrite_when_file_exists(
    run: RunCli, daemon: EmbeddedDaemon, files: Path, target: list[str]
) -> None:
    daemon.put("models/a", b"data")
    assert run("export", "models/a", *target).code == 8
    assert (files / "a").read_bytes() == b"a"
    assert run("export", "models/a", *target, "--overwrite").code == 0
    assert (files / "a").read_bytes() == b"data"


@pytest.fixture
def model(run: RunCli, daemon: EmbeddedDaemon, files: Path) -> Path:
    """Import a directory as `org/llama`, and export it beside another model."""
    (files / "source" / "sub").mkdir(parents=True)
    for name in ("config", "weights", "sub/vocabulary"):
        (files / "source" / name).write_text(name)
    (files / "source" / "link").symlink_to("config")
    (files / "models" / "other").mkdir(parents=True)
    assert run("import", "-i", "org/llama", "source").code == 0
    assert "4 added, 0 updated, 0 deleted" in run("export", "org/llama", "models/").out
    return files / "models" / "llama"


@pytest.mark.slow
@pytest.mark.both_kinds
def test_export_saves_directory_inside_path_with_trailing_slash(run: RunCli, model: Path) -> None:
    assert run("export", "org/llama", "models/", "--delete").code == 0
    assert sorted(os.listdir(model.parent)) == ["llama", "other"]
    assert (model / "config").read_text() == "config"


@pytest.mark.slow
@pytest.mark.parametrize("link_target", ["other", os.devnull])
@pytest.mark.both_kinds
def test_export_refuses_symlink_inside_path_with_trailing_slash(
    run: RunCli, model: Path, link_target: str
) -> None:
    (model.parent / "planted").symlink_to(link_target)
    assert run("cp", "org/llama", "planted").code == 0
    assert run("export", "planted", "models/", "--delete").code == 8
    assert os.listdir(model.parent / "other") == []


@pytest.mark.slow
@pytest.mark.both_kinds
def test_export_is_up_to_date_only_while_output_is_right(run: RunCli, model: Path) -> None:
    assert run("import", "-i", "config", "source/config").code == 0
    for name, target in (("org/llama", "models/"), ("config", "models/llama/")):
        assert "is up to date" in run("export", name, target).out
    (model / "config").write_text("CONFIG")
    for name, target in (("org/llama", "models/"), ("config", "models/llama/")):
        assert run("export", name, target).code == 8
    assert (model / "config").read_text() == "CONFIG"


@pytest.mark.both_kinds
def test_export_dry_run_lists_what_verbose_export_then_changes(run: RunCli, model: Path) -> None:
    (model / "config").write_text("edited")
    (model / "weights").unlink()
    (model / "weights").mkdir()
    (model / "weights" / "part").touch()
    (model / "extra").touch()

    def stat_all() -> dict[Path, int]:
        return {path: path.lstat().st_ctime_ns for path in (model, *model.rglob("*"))}

    before = stat_all()
    planned = run("export", "org/llama", "models/", "--delete", "--dry-run").out
    assert stat_all() == before
    done = run("export", "org/llama", "models/", "--delete", "-v").out
    expected = ["updated config", "added   weights", "deleted extra", "deleted weights/part"]
    for output in (planned, done):
        assert output.splitlines()[:4] == expected
        assert "1 added, 1 updated, 2 deleted" in output
    assert "is up to date" in run("export", "org/llama", "models/", "--delete").out


def test_export_delete_removes_nothing_when_file_is_saved_in_directory(
    run: RunCli, daemon: EmbeddedDaemon, files: Path
) -> None:
    daemon.put("a", b"data")
    (files / "other").touch()
    assert run("export", "a", "./", "--delete").code == 0
    assert (files / "a").read_bytes() == b"data"
    assert (files / "other").exists()


def test_paths_resolve_symlinks_before_dot_dot(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "v1" / "data").mkdir(parents=True)
    (tmp_path / "present").symlink_to("v1/data")
    (tmp_path / "file").write_bytes(b"another one")
    (tmp_path / "v1" / "file").write_bytes(b"content")
    monkeypatch.chdir(tmp_path)
    assert run("import", "-i", "x", "present/../file").code == 0
    assert daemon.cache.read("x") == b"content"
    assert run("export", "x", "present/../out").code == 0
    assert (tmp_path / "v1" / "out").read_bytes() == b"content"
    assert run("export", "x", "./-").out.startswith("wrote ")
    assert (tmp_path / "-").read_bytes() == b"content"


def test_export_to_stdout_prints_json_summary_on_stderr(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    daemon.put("x", b"0123456789" * 500)
    result = run("--json", "export", "-i", "x", "-O", "-")
    assert result.out == "0123456789" * 500
    summary = json.loads(result.err)
    assert (summary["path"], summary["size"]) == ("-", 5000)


def test_export_json_has_version(run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path) -> None:
    daemon.put("x", b"data")
    version = daemon.cache.stat("x").version
    assert version
    to_file = run("--json", "export", "x", str(tmp_path / "out")).out
    to_stdout = run("--json", "export", "x", "-").err
    assert json.loads(to_file)["version"] == json.loads(to_stdout)["version"] == version
    (batched,) = daemon.cache.export_files([("x", tmp_path / "batched")])
    assert batched.version == version


def test_export_treats_dev_stdout_as_stdout(run: RunCli, daemon: EmbeddedDaemon) -> None:
    daemon.put("x", b"0123456789")
    for path in ("/dev/stdout", "/dev/fd/1"):
        result = run("export", "x", path, "--overwrite")
        assert (result.code, result.out, result.err) == (0, "0123456789", "")


def test_export_to_stdout_exits_6_when_piece_is_corrupt(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    text = os.urandom(DOWNLOADED_BYTES).hex()
    daemon.put("x", text.encode())
    daemon.corrupt(text[-32:].encode())
    result = run("export", "-i", "x", "-O", "-")
    assert result.code == 6
    assert text[:-32].startswith(result.out)


@pytest.mark.slow
def test_export_cancels_download_and_exits_130_when_interrupted(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    def press_ctrl_c() -> None:
        exports.wait_started()
        signal.pthread_kill(cli_thread, signal.SIGINT)

    exports, cli_thread = daemon.put_stalled("x"), threading.get_ident()
    # A test run that was started in the background ignores SIGINT.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with ThreadPoolExecutor() as pool:
            pool.submit(press_ctrl_c)
            result = run("export", "-i", "x", "-O", str(tmp_path / "out"))
    finally:
        signal.signal(signal.SIGINT, previous)
    assert result.code == 130
    assert re.fullmatch(r"error: .+\nhint: .+\n", result.err)
    exports.wait_cancelled()


@pytest.mark.slow
def test_delete_local_removes_last_copy_only_with_force(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    daemon.put("x", b"data", "t")
    assert run("delete", "-i", "x", "-t", "t", "--local").code != 0
    assert daemon.cache.list(local=True)
    result = run("--json", "delete", "-i", "x", "-t", "t", "--local", "--force")
    assert [copy["dropped"] for copy in result.json["copies"]] == [True]
    assert not daemon.cache.list(local=True)


@pytest.mark.slow
def test_delete_succeeds_when_holder_does_not_confirm(run: RunCli, daemon: EmbeddedDaemon) -> None:
    peer = daemon.add_peer()
    peer.put("x", b"data")
    peer.stop()
    result = run("--json", "delete", "-i", "x", "--timeout", "2s")
    assert result.code == 0
    assert [copy["node"] for copy in result.json["copies"] if not copy["dropped"]] == [peer.node_id]


@pytest.mark.slow
def test_delete_prompts_when_other_node_is_publisher(
    run: RunCli, daemon: EmbeddedDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer = daemon.add_peer()
    for answer, option, code in (("n", "", 130), ("y", "", 0), ("", "--yes", 0)):
        peer.put("x", b"data")
        monkeypatch.setattr("sys.stdin", FakeTerminal(f"{answer}\n"))
        result = run("delete", "x", *option.split())
        assert (result.code, daemon.cache.exists("x")) == (code, code != 0)
        assert ("peer" in result.err) == bool(answer)
    daemon.put("x", b"data")
    assert run("delete", "x").code == 0


@pytest.mark.slow
def test_rm_notes_pending_copies(run: RunCli, daemon: EmbeddedDaemon) -> None:
    peer = daemon.add_peer()
    for holder in (daemon, peer):
        holder.put("x", b"data", "v1")
    peer.stop()
    result = run("rm", "x", "-t", "v1", "--timeout", "2s")
    assert (result.code, result.out) == (0, "deleted x (tag v1)\n")
    assert re.fullmatch("note: peer .*\n", result.err)
