"""Tests for the files of the fsspec file system that nobody closes."""

import gc
import gzip
import io
import json
import os
import pickle
import subprocess
import sys
import threading
from contextlib import suppress
from zipfile import ZipFile

import fsspec
import pytest

from tests.client.test_fsspec import files, node  # noqa: F401

# ruff: noqa: F811
pytestmark = pytest.mark.slow

LARGE = "x" * 3 * 2**20
"""More than a writer keeps in memory, so that its upload has begun."""


def drop(*objects, in_cycle):
    owner = list(objects)
    if in_cycle:
        owner.append(owner)


@pytest.mark.parametrize("in_cycle", [False, True])
@pytest.mark.parametrize("text", ["", "new", LARGE], ids=len)
@pytest.mark.parametrize("mode", ["wb", "ab"])
def test_dropped_file_is_published(files, capsys, mode, text, in_cycle):
    files.pipe("x", b"old")
    held = [files.open("x", mode)]
    held[0].write(text.encode())
    drop(held.pop(), in_cycle=in_cycle)
    gc.collect()
    assert files.cat("x") == (b"old" if mode == "ab" else b"") + text.encode()
    assert not capsys.readouterr().err


@pytest.mark.parametrize("in_cycle", [False, True])
@pytest.mark.parametrize("compression", [None, "gzip"])
def test_dropped_text_file_is_published_with_its_buffered_text(files, compression, in_cycle):
    held = [files.open("x", "w", compression=compression)]
    held[0].write("new")
    drop(held.pop(), in_cycle=in_cycle)
    gc.collect()
    with files.open("x", "r", compression=compression) as file:
        assert file.read() == "new"


def test_dropped_file_is_published_when_an_exception_was_handled_before(files):
    file = files.open("x", "wb")
    file.write(b"new")
    with suppress(FileNotFoundError):
        files.open("missing")
    with suppress(ValueError):
        json.loads("invalid")
    del file
    assert files.cat("x") == b"new"


@pytest.mark.parametrize("mode", ["wb", "xb", "ab"])
def test_file_is_published_as_soon_as_its_function_returns(files, mode):
    def write_once():
        assert not files.exists("x")
        file = files.open("x", mode)
        file.write(b"new")

    write_once()
    assert files.cat("x") == b"new"


def fail_in_argument(files):
    files.open("x", "wb").write(len(1))


def fail_in_extension(files):
    pickle.dump([1, sys.stdout], files.open("x", "wb"))


def drop_in_handler(files):
    file = files.open("x", "wb")
    try:
        file.write(b"new")
        raise TypeError
    except TypeError:
        del file


def drop_text_after_its_file(files):
    file = io.TextIOWrapper(files.open("x", "wb"))
    file.write("first")
    file.flush()
    file.write("second")
    drop(file, in_cycle=True)


@pytest.mark.filterwarnings("ignore:Exception ignored .*TextIOWrapper")
@pytest.mark.parametrize(
    "write", [fail_in_argument, fail_in_extension, drop_in_handler, drop_text_after_its_file]
)
def test_dropped_file_replaces_nothing_when_it_is_cut_short(files, capsys, write):
    files.pipe("x", b"old")
    with suppress(TypeError):
        write(files)
    gc.collect()
    assert files.cat("x") == b"old"
    assert capsys.readouterr().err.count("'x'") == 1


def test_rollback_undoes_a_file_that_was_dropped_after_its_exception(files, node):
    def write_half():
        file = files.open("x", "wb")
        file.write(b"half")
        raise TypeError

    files.pipe("x", b"old")
    with suppress(TypeError):
        write_half()
    assert files.cat("x") == b"half"
    node.rollback("x")
    assert files.cat("x") == b"old"


def test_write_installs_no_hook(files):
    def list_hooks():
        tools = [sys.monitoring.get_tool(number) for number in range(6)]
        return [*gc.callbacks, *tools, sys.excepthook, sys.getprofile(), threading.excepthook]

    before = list_hooks()
    with files.open("x", "wb") as file:
        file.write(b"new")
        assert list_hooks() == before
    assert "gossipcache" not in list_hooks()
    assert not [hook for hook in gc.callbacks if hook.__module__.startswith("gossipcache")]


def test_file_of_a_function_is_discarded_when_the_program_dies_of_its_exception(files, node):
    program = """if True:
        import fsspec, sys
        def save():
            file = fsspec.filesystem("gossipcache", home=sys.argv[1]).open("x", "wb")
            file.write(b"half")
            1 / 0
        save()
    """
    files.pipe("x", b"old")
    command = [sys.executable, "-c", program, str(node.home)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert "gossipcache: cannot import 'x'" in done.stderr
    assert files.cat("x") == b"old"


def test_dropped_file_says_why_it_cannot_be_published(files, capsys):
    file = files.open("x", "xb")
    file.write(b"ours")
    files.pipe("x", b"theirs")
    del file
    assert files.cat("x") == b"theirs"
    assert "'x'" in capsys.readouterr().err


def test_forked_child_leaves_file_to_its_parent(files):
    file = files.open("x", "wb")
    file.write(b"half")
    if (child := os.fork()) == 0:
        del file
        os._exit(0)
    os.waitpid(child, 0)
    assert not files.exists("x")
    file.discard()


@pytest.mark.parametrize(
    ("end", "is_published"),
    [("pass", True), ("sys.exit()", True), ("1 / 0", False), ("raise KeyboardInterrupt", False)],
)
def test_file_that_is_open_at_exit_is_published_unless_the_program_fails(
    files, node, end, is_published
):
    program = f"""if True:
        import fsspec, gzip, sys, threading, zipfile
        files = fsspec.filesystem("gossipcache", home=sys.argv[1])
        text = files.open("text", "w")
        packed = files.open("packed", "w", compression="gzip")
        wrapped = gzip.open(files.open("wrapped", "wb"), "wt")
        for file in (text, packed, wrapped):
            file.write("data")
        archive = zipfile.ZipFile(files.open("archive", "wb"), "w")
        archive.writestr("member", "data")
        started = threading.Event()
        def write_forever():
            file = files.open("background", "wb")
            file.write(b"half")
            started.set()
            threading.Event().wait()
        threading.Thread(target=write_forever, daemon=True).start()
        started.wait()
        {end}
    """
    command = [sys.executable, "-c", program, str(node.home)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert "'background'" in done.stderr
    assert files.find("") == (["archive", "packed", "text", "wrapped"] if is_published else [])
    if is_published:
        assert files.cat("text") == b"data"
        assert [gzip.decompress(files.cat(name)) for name in ("packed", "wrapped")] == [b"data"] * 2
        with files.open("archive") as file, ZipFile(file) as archive:
            assert archive.read("member") == b"data"


def test_file_of_fsspec_open_is_published_when_dropped(files, node):
    fsspec.open("gossipcache://x", "w", home=str(node.home)).open().write("new")
    assert files.cat("x") == b"new"
