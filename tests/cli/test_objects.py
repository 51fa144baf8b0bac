"""import, stat, export, delete: flags, spellings, output and exit codes."""

from __future__ import annotations

import errno
import hashlib
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from io import StringIO
from pathlib import Path
from threading import Thread

import pytest

from gossipcache.home.directory import Home
from gossipcache.requests import DeleteRequest, FetchRequest, ImportRequest, TaskQuery
from gossipcache.transfer.files.mtimes import pack_mtimes
from tests.cli.conftest import Run
from tests.fakes.node import NODE_ID
from tests.fakes.served import Served


@contextmanager
def stdin_of(data: bytes) -> Iterator[None]:
    """Makes `data` what the process reads on descriptor 0, from a pipe."""
    reading, writing = os.pipe()

    def write() -> None:
        with open(writing, "wb") as pipe:
            pipe.write(data)

    saved = os.dup(0)
    os.dup2(reading, 0)
    os.close(reading)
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


@pytest.mark.parametrize("spelling", [["-I"], ["--input"], []])
def test_import_by_flag_or_positional(
    run: Run, fake: Served, file: Path, spelling: list[str]
) -> None:
    done = run("--format", "json", "import", "-i", "testid", "-t", "testtag", *spelling, str(file))
    assert (done.code, done.err) == (0, "")
    assert done.json["record_copies"] == 3
    assert fake.node.tasks == {("testid", "testtag"): b"content"}


def test_import_says_how_to_get_the_file_and_how_to_name_it(
    run: Run, fake: Served, file: Path
) -> None:
    cid = f"sha256:{hashlib.sha256(b'content').hexdigest()}"
    assert run("import", str(file)).out.splitlines()[-2:] == [
        f"to get it: gossipcache export -i {cid} -O 'name with spaces'",
        f"to name it: gossipcache import -i NAME '{file}'",
    ]
    last = run("import", "-i", "model", "-t", "v1", str(file)).out.splitlines()[-1]
    assert last == "to get it: gossipcache export -i model -t v1 -O 'name with spaces'"
    with stdin_of(b"piped"):
        assert run("import", "-").out.endswith(
            "-O FILE\nto name it: gossipcache import -i NAME -\n"
        )
    with file.open("rb") as opened:  # as by `<(command)`
        path = f"/dev/fd/{opened.fileno()}"
        assert "-O FILE" in run("import", "-i", "opened", path).out


def test_a_second_import_does_not_guess_how_many_nodes_have_the_content(
    run: Run, fake: Served, file: Path
) -> None:
    first, again = [run("import", "-i", "x", str(file)).out for _ in range(2)]
    assert "\ncontent on 1 node, record on 3 schedulers, " in first
    assert "\nrecord on 3 schedulers, " in again


def test_a_missing_file_is_noticed_before_a_node_starts(run: Run, home: Home) -> None:
    done = run("import", "missing")
    assert (done.code, done.out) == (2, "")
    assert "missing does not exist" in done.err
    assert not home.path.exists()


def test_import_passes_every_option(
    run: Run, fake: Served, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(file.parent)
    file.chmod(0o755)
    done = run(
        "import", "--cid=x", "--tag=t", "--ttl", "7d", "--copies", "2", "--pin", "--link",
        "--timeout", "30s", file.name,
    )  # fmt: skip
    assert done.code == 0
    assert fake.node.requests == [
        ImportRequest(
            path=file, cid="x", tag="t", ttl_s=604800, copies=2, pin=True, link=True, timeout_s=30,
            executable=True, times=pack_mtimes([file.stat().st_mtime_ns]),
        )
    ]  # fmt: skip


def test_import_of_stdin(run: Run, fake: Served) -> None:
    with stdin_of(b"piped"):
        done = run("--format", "json", "import", "-")
    cid = f"sha256:{hashlib.sha256(b'piped').hexdigest()}"
    assert done.json["cid"] == cid
    assert fake.node.tasks[cid, ""] == b"piped"


@pytest.mark.parametrize("can_splice", [True, False])
def test_import_of_a_long_pipe(
    run: Run, fake: Served, monkeypatch: pytest.MonkeyPatch, can_splice: bool
) -> None:
    def refuse(*_args: object) -> int:
        raise OSError(errno.EINVAL, "not on this kernel")

    if not can_splice:
        monkeypatch.setattr(os, "splice", refuse)
    data = os.urandom(3_000_001)
    with stdin_of(data):
        assert run("import", "-i", "x", "-").code == 0
    assert fake.node.tasks["x", ""] == data


def test_import_of_a_file_on_stdin(run: Run, fake: Served, file: Path) -> None:
    saved = os.dup(0)
    with file.open("rb") as opened:
        os.dup2(opened.fileno(), 0)
    try:
        assert run("import", "-i", "x", "-").code == 0
    finally:
        os.dup2(saved, 0)
        os.close(saved)
    assert fake.node.tasks["x", ""] == b"content"


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working folder with two small files, and a file that is imported alone."""
    folder = tmp_path / "files"
    folder.mkdir()
    for name, size in (("a", 1), ("b", 2), ("large", 2_000_000)):
        (folder / name).write_bytes(name[:1].encode() * size)
    monkeypatch.chdir(folder)
    return folder


def test_several_paths_make_several_tasks(run: Run, fake: Served, files: Path) -> None:
    done = run("--format", "json", "import", "-t", "v1", "a", "b", "large")
    assert (done.code, done.err) == (0, "")
    lines = [json.loads(line) for line in done.out.splitlines()]
    assert [(line["path"], line["size"]) for line in lines] == [
        ("a", 1), ("b", 2), ("large", 2_000_000),
    ]  # fmt: skip
    assert {(line["cid"], "v1") for line in lines} == set(fake.node.tasks)
    text = run("--format", "human", "import", "-I", "a", "b").out.splitlines()
    assert text == [
        f"imported {line['path']}: {line['cid']} ({line['size']} B)" for line in lines[:2]
    ]


def test_a_path_that_fails_does_not_stop_the_others(run: Run, fake: Served, files: Path) -> None:
    done = run("--format", "json", "import", "a", "missing", "b")
    assert done.code == 7
    assert [json.loads(line)["path"] for line in done.out.splitlines()] == ["a", "b"]
    first = done.err.splitlines()[0]
    assert first.startswith("error: missing was not imported (")
    assert "does not exist" in first
    assert done.error["message"] == "1 of 3 paths could not be imported"


def test_the_exit_code_names_the_cause_if_all_paths_fail(run: Run, fake: Served) -> None:
    done = run("import", "missing", "gone", "lost")
    assert (done.code, done.out, done.err.count("error: ")) == (2, "", 4)


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        (["-i", "x", "a", "b"], "leave out -i"),
        (["-i", "x", "-I", "a", "b"], "leave out -i"),
        (["a", "-"], "by a command of its own"),
        (["my model", "a"], "run `gossipcache import -i 'my model' a`"),
        (["a", "model", "v1"], "run `gossipcache import -i model -t v1 a`"),
    ],
)
def test_paths_that_cannot_become_several_tasks(
    run: Run, fake: Served, files: Path, arguments: list[str], hint: str
) -> None:
    done = run("import", *arguments)
    assert (done.code, done.out) == (2, "")
    assert hint in done.err
    assert fake.node.tasks == {}


def test_import_of_other_content_is_a_conflict(run: Run, fake: Served, file: Path) -> None:
    fake.node.tasks["x", ""] = b"other"
    done = run("--format", "json", "import", "-i", "x", str(file))
    assert (done.code, done.out) == (8, "")
    assert done.err.startswith(
        "error: other content stands under this cid and tag (conflict). TRY: "
    )
    assert done.error["code"] == "conflict"


@pytest.mark.parametrize("spelling", [["-i"], ["--cid"], []])
def test_stat(run: Run, fake: Served, spelling: list[str]) -> None:
    fake.node.tasks["ünï", "t"] = b"12345"
    done = run("--format", "json", "stat", *spelling, "ünï", "-t", "t")
    assert done.code == 0
    fields = (
        "cid tag task_id size digest generation piece_size pieces publisher owner replicas holders"
        " local expires_at"
    )
    assert set(fields.split()) <= set(done.json)
    holder_fields = {"node", "name", "address", "pieces", "complete", "reachable"}
    assert set(done.json["holders"][0]) == holder_fields
    assert done.err == "warning: only one holder\n"


def test_stat_says_which_holder_cannot_be_reached(run: Run, fake: Served) -> None:
    fake.node.tasks["x", ""] = b"12345"
    fake.node.holder_answers = False
    done = run("--format", "human", "stat", "x")
    assert done.out.splitlines()[-1] == "holder     fake 127.0.0.1:1 complete, cannot be reached"


def test_stat_of_nothing_exits_3(run: Run, fake: Served) -> None:
    done = run("stat", "-i", "testid")
    assert (done.code, done.out) == (3, "")
    assert done.err == (
        "error: no task testid (not found)."
        " TRY: `gossipcache ls --all` shows all names, or import the file first.\n"
    )


def test_stat_passes_every_option(run: Run, fake: Served) -> None:
    fake.node.tasks["x", ""] = b""
    run("stat", "x", "-l", "--digest", "blake3:00", "--publisher", "ab", "--timeout", "3s")
    assert fake.node.requests == [(TaskQuery("x", "", "blake3:00", "ab"), True, 3.0)]


def test_ls_lists_the_tasks_of_this_node_or_of_all(run: Run, fake: Served) -> None:
    fake.node.tasks |= {("b/1", "v1"): b"12345", ("a", ""): b"", ("b/2", ""): b"1"}
    assert [task["cid"] for task in run("--format", "json", "ls", "b/").json["tasks"]] == [
        "b/1",
        "b/2",
    ]
    done = run("--format", "human", "ls", "--all", "b/")
    assert done.code == 0
    header, first, second = done.out.splitlines()
    assert header.split() == ["CID", "TAG", "SIZE", "COPIES", "HOLDERS", "AGE", "PUBLISHER"]
    assert first.split()[:6] == ["b/1", "v1", "5", "B", "1", "fake"]
    assert second.startswith("b/2")


def test_ls_names_silent_schedulers_and_shows_what_is_known(run: Run, fake: Served) -> None:
    fake.node.tasks["a", ""] = b"content"
    fake.node.pending = ("c", "d")
    done = run("--format", "json", "ls", "--all")
    assert done.code == 7
    assert [task["cid"] for task in done.json["tasks"]] == ["a"]
    assert "2 schedulers do not answer: c, d" in done.error["message"]


def test_export_by_flags_or_positionals(run: Run, fake: Served, tmp_path: Path) -> None:
    fake.node.tasks["x", ""] = b"data"
    assert run("export", "-i", "x", "-O", str(tmp_path / "one")).code == 0
    assert run("export", "x", str(tmp_path / "two")).code == 0
    assert run("export", "-i", "x", str(tmp_path / "three")).code == 0
    assert {path.read_bytes() for path in map(tmp_path.joinpath, ("one", "two", "three"))} == {
        b"data"
    }


def test_export_asks_for_the_content_with_its_umask(
    run: Run, fake: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.node.tasks["x", ""] = b"data"
    monkeypatch.chdir(tmp_path)
    previous = os.umask(0o027)
    try:
        done = run(
            "--format", "json", "export", "-i", "x", "-O", "out", "--overwrite", "--link", "-l",
            "--timeout", "0",
        )  # fmt: skip
    finally:
        os.umask(previous)
    assert set(done.json) >= {"path", "size", "seconds", "bytes_by_source", "resumed_bytes"}
    assert fake.node.requests == [FetchRequest(TaskQuery("x"), local=True, link=True, umask=0o027)]


def test_export_does_not_replace_a_file(run: Run, fake: Served, tmp_path: Path) -> None:
    fake.node.tasks["x", ""] = b"data"
    (tmp_path / "out").write_bytes(b"mine")
    assert run("export", "-i", "x", "-O", str(tmp_path / "out")).code == 8
    assert (tmp_path / "out").read_bytes() == b"mine"


def test_paths_lead_where_the_system_says(
    run: Run, fake: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "v1" / "data").mkdir(parents=True)
    (tmp_path / "present").symlink_to("v1/data")
    (tmp_path / "file").write_bytes(b"another one")
    (tmp_path / "v1" / "file").write_bytes(b"content")
    monkeypatch.chdir(tmp_path)
    assert run("import", "-i", "x", "present/../file").code == 0
    assert fake.node.tasks["x", ""] == b"content"
    assert run("export", "x", "present/../out").code == 0
    assert (tmp_path / "v1" / "out").read_bytes() == b"content"
    assert run("export", "x", "./-").out.startswith("wrote ")
    assert (tmp_path / "-").read_bytes() == b"content"


def test_export_to_stdout_prints_the_content_and_nothing_else(run: Run, fake: Served) -> None:
    fake.node.tasks["x", ""] = b"0123456789" * 500
    done = run("--format", "json", "export", "-i", "x", "-O", "-")
    assert done.out == "0123456789" * 500
    told = json.loads(done.err)
    assert (told["path"], told["size"]) == ("-", 5000)


def test_stdout_by_its_path_is_stdout(run: Run, fake: Served) -> None:
    fake.node.tasks["x", ""] = b"0123456789"
    for path in ("/dev/stdout", "/dev/fd/1"):
        done = run("export", "x", path, "--overwrite")
        assert (done.code, done.out, done.err) == (0, "0123456789", "")


def test_export_to_stdout_that_meets_a_bad_piece_exits_6(run: Run, fake: Served) -> None:
    fake.node.tasks["x", ""] = b"0" * 5000
    fake.node.fail_after = 2000
    done = run("export", "-i", "x", "-O", "-")
    assert (done.code, len(done.out)) == (6, 2000)


def test_interrupted_export_exits_130_and_is_cancelled(
    run: Run, fake: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def press_ctrl_c(_bar: object, _event: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("gossipcache.cli.output.ProgressBar.__call__", press_ctrl_c)
    fake.node.tasks["x", ""] = b"data"
    fake.node.hang = True
    done = run("export", "-i", "x", "-O", str(tmp_path / "out"))
    assert done.code == 130
    assert done.err.startswith("error: the command was broken off (interrupted). TRY: ")
    assert done.err.count("\n") == 1
    fake.wait_for(fake.node.cancelled)


def test_delete(run: Run, fake: Served) -> None:
    fake.node.tasks["x", "t"] = b"data"
    done = run("--format", "json", "delete", "-i", "x", "-t", "t", "--local", "--force")
    assert (done.code, done.json["pending"]) == (0, [])
    assert len(done.json["confirmed"]) == 1
    assert fake.node.requests == [DeleteRequest(TaskQuery("x", "t"), local=True, force=True)]
    assert run("delete", "-i", "x", "-t", "t").code == 3


def test_delete_that_an_alive_holder_did_not_confirm_exits_7(run: Run, fake: Served) -> None:
    fake.node.tasks["x", ""] = b"data"
    fake.node.pending = ("cd" * 16,)
    done = run("--format", "json", "delete", "-i", "x")
    assert done.code == 7
    assert done.json["pending"] == ["cd" * 16]
    assert done.error["code"] == "partial"
    assert "c 127.0.0.1:3: silent" in done.error["message"]
    assert "the deletion is remembered" in done.error["hint"]


def test_delete_asks_on_a_terminal_before_it_deletes_what_another_node_published(
    run: Run, fake: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Terminal(StringIO):
        def isatty(self) -> bool:
            return True

    fake.node.publisher = "cd" * 16
    for answer, option, code in (("n", "", 130), ("y", "", 0), ("", "--yes", 0)):
        fake.node.tasks["x", ""] = b"data"
        monkeypatch.setattr("sys.stdin", Terminal(f"{answer}\n"))
        done = run("delete", "x", *option.split())
        assert (done.code, ("x", "") in fake.node.tasks) == (code, code != 0)
        assert ("c published x. Delete it everywhere?" in done.err) == bool(answer)
    fake.node.publisher = NODE_ID
    fake.node.tasks["x", ""] = b"data"
    assert run("delete", "x").code == 0


def test_delete_says_which_copies_went(run: Run, fake: Served) -> None:
    fake.node.tasks["x", "v1"] = b"data"
    fake.node.pending = ("cd" * 16,)
    done = run("--format", "human", "delete", "-i", "x", "-t", "v1")
    assert done.out.splitlines() == [
        "deleted x tag v1",
        "dropped by fake 127.0.0.1:1",
        "not confirmed by c 127.0.0.1:3 (silent)",
    ]


@pytest.mark.parametrize(
    "arguments",
    [
        ["stat"],
        ["stat", "a", "b"],
        ["stat", "-i", "a", "b"],
        ["stat", "-i", ""],
        ["stat", "-i", "x" * 2000],
        ["stat", "--no-such-option", "x"],
        ["export", "x"],
        ["import"],
        ["import", ""],
        ["import", "file", ""],
        ["export", "x", "-O", ""],
        ["import", "-i", "", "file"],
        ["import", "--copies", "0", "file"],
        ["import", "--ttl", "soon", "file"],
        ["cluster", "settings", "set", "admission", "closed"],
        ["cluster", "settings", "set", "admission="],
        ["no-such-command"],
        ["--format", "xml", "ls"],
    ],
)
def test_usage_errors_exit_2_on_one_line(run: Run, fake: Served, arguments: list[str]) -> None:
    done = run(*arguments)
    assert (done.code, done.out) == (2, "")
    assert done.err.startswith("error: ")
    assert ". TRY: " in done.err
    assert done.err.count("\n") == 1
    assert not fake.node.requests


@pytest.mark.parametrize("at", [0, 3])
def test_the_json_error_is_the_last_line_wherever_format_stands(
    run: Run, fake: Served, at: int
) -> None:
    arguments = ["stat", "-i", "x"]
    arguments[at:at] = ["--format", "json"]
    done = run(*arguments)
    assert done.code == 3
    assert done.error == {
        "code": "not_found",
        "message": "no task x",
        "hint": "`gossipcache ls --all` shows all names, or import the file first",
    }


def test_a_pending_cid_cannot_steer_the_terminal(run: Run, fake: Served) -> None:
    fake.node.tasks["\x1b[2Jevil", ""] = b"data"
    done = run("--format", "human", "ls")
    assert "\x1b" not in done.out
    assert "\\x1b[2Jevil" in done.out
