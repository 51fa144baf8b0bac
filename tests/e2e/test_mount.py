"""End-to-end tests for `gossipcache mount`. They are skipped where FUSE is not available."""

import errno
import mmap
import os
import random
import shutil
import signal
import stat
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from gossipcache.errors import Conflict, EntryNotFound, UsageError
from gossipcache.system.real_env import MIN_WORKER_THREADS
from gossipcache.testing import cluster
from tests.e2e.test_spread import MIB, QUOTA, make_dataset, run

pytestmark = pytest.mark.slow
needs_fuse = pytest.mark.skipif(
    not (shutil.which("fusermount3") and os.access("/dev/fuse", os.W_OK)), reason="needs FUSE"
)


@pytest.fixture(scope="module")
def pair():
    with cluster(2) as nodes:
        yield nodes


@pytest.fixture
def files(pair, tmp_path):
    files = make_dataset(tmp_path / "data", 6, 1000)
    pair[0].import_file(tmp_path / "data", replace=True)
    return files


@contextmanager
def mount(node, name, path, *options):
    command = [sys.executable, "-m", "gossipcache", "--home", node.home, "mount", name, path]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([*command, *options], text=True, **pipes) as process:
        try:
            process.first_line = process.stdout.readline()
            assert process.first_line.startswith("mounted"), process.stderr.read()
            yield process
        finally:
            process.terminate()


def read_error(process):
    return next(line for line in process.stderr if not line.startswith("warning: "))


def describe_tree(root):
    paths = [root, *root.rglob("*")]
    return {path.relative_to(root): stat.filemode(path.lstat().st_mode) for path in paths}


@needs_fuse
@pytest.mark.parametrize("spread", [False, True], ids=["plain", "spread"])
def test_mount_has_the_content_modes_and_symlinks_of_an_export(pair, tmp_path, spread):
    source, point = tmp_path / "tree", tmp_path / "point"
    make_dataset(source, 30, 200_000)
    (source / "hollow").mkdir()
    (source / "part-0.txt").touch()
    (source / os.fsdecode(b"caf\xc3\xa9 \n\xff")).write_text("text")
    (source / "link").symlink_to("part-0/0000")
    (source / "linked").symlink_to("part-1")
    (source / "dangling").symlink_to("/nowhere")
    (source / "part-0/0000").chmod(0o750)
    (source / "part-2").chmod(0o700)
    weights = {"layer": np.random.default_rng(0).random(3 * MIB)}
    save_file(weights, source / "model.safetensors")
    imported = pair[0].import_file(source, spread=spread, replace=True)
    with mount(pair[1], "tree", point) as process:
        assert process.first_line == f"mounted 'tree' at {point}: {imported.digest}\n"
        assert np.array_equal(load_file(point / "model.safetensors")["layer"], weights["layer"])
        subprocess.run(["diff", "-r", "--no-dereference", source, point], check=True)
        pair[0].export("tree", tmp_path / "export")
        assert describe_tree(point) == describe_tree(tmp_path / "export")
        with (
            (point / "link").open("rb") as file,
            mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE) as m,
        ):
            assert m[:] == (source / "link").read_bytes()
        with pytest.raises(OSError, match="Read-only"):
            (point / "new").touch()
        assert not (point / "part-0/missing").exists()


@needs_fuse
def test_dataset_of_three_quotas_keeps_its_version(tmp_path):
    source, point = tmp_path / "data", tmp_path / "point"
    files = make_dataset(source, 240, 100_000)
    shutil.copytree(source, tmp_path / "first")
    with cluster(4, QUOTA) as nodes:
        nodes[0].import_file(source, spread=True)
        with mount(nodes[1], "data", point):
            for path in list(files)[:3]:
                (source / path).write_bytes(b"changed")
                nodes[0].import_file(source, spread=True, replace=True)
            subprocess.run(["diff", "-r", tmp_path / "first", point], check=True)


@needs_fuse
@pytest.mark.parametrize("end", [signal.SIGINT, signal.SIGTERM, "fusermount3", signal.SIGKILL])
def test_mount_ends_and_can_be_repeated(pair, files, tmp_path, end):
    point = tmp_path / "point"
    with mount(pair[1], "data", point) as process:
        assert (point / "part-0/0000").read_bytes() == files["part-0/0000"]
        assert run(pair[1], "mount", "data", point).returncode == Conflict.exit_code
        if end == "fusermount3":
            subprocess.run([end, "-u", point], check=True)
        else:
            process.send_signal(end)
        assert process.wait(30) == (-end if end == signal.SIGKILL else 0)
        assert process.stderr.read() == ""
    assert end == signal.SIGKILL or not point.exists()
    with mount(pair[1], "data/part-1", point):
        assert (point / "0001").read_bytes() == files["part-1/0001"]


@needs_fuse
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_other_users_are_not_admitted(pair, files, tmp_path):
    def read_as_nobody(directory):
        command = ["cat", "part-0/0000"]
        return subprocess.run(command, cwd=directory, user=65534, capture_output=True, check=False)

    with mount(pair[1], "data", tmp_path / "point"):
        assert read_as_nobody(tmp_path / "data").stdout == files["part-0/0000"]
        assert b"Permission denied" in read_as_nobody(tmp_path / "point").stderr


@needs_fuse
@pytest.mark.parametrize("size", [50_000, 40 * MIB], ids=["small", "large"])
def test_lost_holder_gives_eio_and_is_named(tmp_path, size):
    make_dataset(tmp_path / "data", 2 if size > MIB else 400, size)
    with cluster(2) as (writer, reader):
        writer.import_file(tmp_path / "data")
        with mount(reader, "data", tmp_path / "point") as process:
            writer.kill()
            with pytest.raises(OSError, match=os.strerror(errno.EIO)):
                (tmp_path / "point/part-1/0001").read_bytes()
            line = read_error(process)
            assert line.startswith(f"error: cannot read {tmp_path}/point/part-1/0001: ")
            assert "node-1" in line


@needs_fuse
def test_holder_that_is_lost_during_a_read_gives_no_short_file(tmp_path):
    make_dataset(tmp_path / "data", 1, 64 * MIB)
    with cluster(2, {"transfer.upload_rate": "8MiB/s"}) as (writer, reader):
        writer.import_file(tmp_path / "data")
        with (
            mount(reader, "data", tmp_path / "point") as process,
            (tmp_path / "point/part-0/0000").open("rb") as file,
        ):
            assert len(file.read(MIB)) == MIB
            writer.kill()
            with pytest.raises(OSError, match=os.strerror(errno.EIO)):
                file.read()
            assert "node-1" in read_error(process)


@needs_fuse
def test_machines_that_read_one_large_file_cost_its_source_about_one_copy(tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/model").write_bytes(content := random.Random(0).randbytes(48 * MIB))
    with cluster(4, {"transfer.upload_rate": "16MiB/s"}) as (source, *readers):
        source.import_file(tmp_path / "data")
        with (
            mount(readers[0], "data", tmp_path / "0"),
            mount(readers[1], "data", tmp_path / "1"),
            mount(readers[2], "data", tmp_path / "2"),
            ThreadPoolExecutor() as pool,
        ):
            copies = pool.map(lambda at: (tmp_path / f"{at}/model").read_bytes(), range(3))
            assert all(copy == content for copy in copies)
        assert source.status().node.metrics["sent_bytes_piece"] <= 1.5 * len(content)


@needs_fuse
def test_bad_input_is_refused_and_leaves_no_directory(pair, files, tmp_path):
    point = tmp_path / "new/parents/point"
    assert run(pair[1], "mount", "data").returncode == UsageError.exit_code
    assert run(pair[1], "mount", "missing", point).returncode == EntryNotFound.exit_code
    assert run(pair[1], "mount", "data/part-0/0000", point).returncode == UsageError.exit_code
    assert run(pair[1], "mount", "data", tmp_path / "data").returncode == Conflict.exit_code
    assert not (tmp_path / "new").exists()


@needs_fuse
def test_second_mount_is_refused_when_the_first_shows_an_empty_directory(pair, files, tmp_path):
    (tmp_path / "hollow").mkdir()
    pair[0].import_file(tmp_path / "hollow")
    with mount(pair[1], "hollow", tmp_path / "point"):
        # If the path were accepted, this name would fail with another code, and not block.
        assert run(pair[1], "mount", "missing", tmp_path / "point").returncode == Conflict.exit_code


@needs_fuse
def test_access_time_is_that_of_the_mount(pair, files, tmp_path):
    started_ns = time.time_ns()
    with mount(pair[1], "data", tmp_path / "point"):
        assert started_ns <= (tmp_path / "point/part-0/0000").stat().st_atime_ns <= time.time_ns()


@needs_fuse
def test_mount_is_refused_inside_the_home(pair):
    refused = run(pair[1], "mount", "missing", pair[1].home / "point")
    assert refused.returncode == UsageError.exit_code


@pytest.mark.parametrize(
    ("module", "advice"), [("raise ImportError", "'.[mount]'"), ("raise OSError", "fuse3")]
)
def test_error_says_what_to_install(pair, tmp_path, monkeypatch, module, advice):
    (tmp_path / "mfusepy.py").write_text(module)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    # A forked command would ignore PYTHONPATH.
    command = [sys.executable, "-m", "gossipcache", "--home", pair[1].home, "mount", "data"]
    refused = subprocess.run(
        [*command, tmp_path / "point"], capture_output=True, text=True, timeout=120, check=False
    )
    assert refused.returncode == UsageError.exit_code
    assert advice in refused.stderr


@needs_fuse
def test_files_of_a_mount_can_be_imported_by_more_threads_than_the_node_has(pair, tmp_path):
    node, source, point = pair[0], tmp_path / "data", tmp_path / "point"
    count = 2 * max(MIN_WORKER_THREADS, 2 * os.process_cpu_count())
    source.mkdir()
    for number in range(count):
        (source / str(number)).write_bytes(os.urandom(3 * 2**19))
    node.import_file(source, "mounted")

    def import_file(path):
        return node.import_file(path, f"selected/{path.name}", timeout_s=60)

    with mount(node, "mounted", point), ThreadPoolExecutor(count) as pool:
        assert len(list(pool.map(import_file, point.iterdir()))) == count
    assert node.read("selected/0") == (source / "0").read_bytes()
