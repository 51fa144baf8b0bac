"""End-to-end tests for `import --spread` of a directory."""

import json
import mmap
import os
import random
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    NoSpace,
    NotPermitted,
    QuorumLost,
    SourceChanged,
    UsageError,
)
from gossipcache.testing import cluster
from tests.e2e.cluster import wait_until
from tests.fakes.permissions import run_unprivileged
from tests.forkserver import PYTHON_MODULE_COMMAND, run_forked

pytestmark = pytest.mark.slow

MIB = 2**20
QUOTA = {"store.quota_bytes": "8MiB"}
SETTLE_S = 0.1
"""After this, the stat cache remembers a file."""


class StoppedError(Exception):
    """Stands for Ctrl-C."""


def make_dataset(directory, count, size, seed=0):
    rng = random.Random(seed)
    files = {f"part-{n % 3}/{n:04}": rng.randbytes(size) for n in range(count)}
    for name, data in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(data)
    return files


def move_files(directory, files, count):
    """Give some files another class, and return the new files."""
    moved = dict(files)
    (directory / "relabelled").mkdir(exist_ok=True)
    for name in random.Random(0).sample(sorted(files), count):
        new_name = f"relabelled/{name.rpartition('/')[2]}"
        (directory / name).rename(directory / new_name)
        moved[new_name] = moved.pop(name)
    return moved


def run(node, *arguments):
    command = [*PYTHON_MODULE_COMMAND, "gossipcache", "--home", node.home, *arguments]
    return run_forked(command, timeout_s=120)


def read_all(node, name, tag=""):
    paths = [file.path for file in node.files(name, tag)]
    contents = node.read_many((f"{name}/{path}" for path in paths), tag=tag)
    return dict(zip(paths, contents, strict=True))


def list_stored_bytes(nodes):
    return [node.status().node.store_bytes for node in nodes]


def wait_until_empty(nodes):
    wait_until(lambda: not any(list_stored_bytes(nodes)), "every shard is gone")


def stop_after(done_bytes, action=None):
    def on_progress(progress):
        if progress.phase == "import" and progress.done_bytes >= done_bytes:
            if action is None:
                raise StoppedError
            action()

    return on_progress


@pytest.fixture(scope="module")
def pair():
    with cluster(2, QUOTA) as nodes:
        yield nodes


@pytest.fixture
def importer(pair):
    yield pair[0]
    for entry in pair[0].list():
        pair[0].delete(entry.name, entry.tag)
    wait_until_empty(pair)


@pytest.mark.parametrize("size", [20_000, 3 * MIB // 2], ids=["small", "large"])
def test_four_machines_take_three_quotas_evenly(tmp_path, size):
    files = make_dataset(tmp_path / "data", 24 * MIB // size, size)
    with cluster(4, QUOTA) as nodes:
        refused = run(nodes[0], "import", tmp_path / "data")
        assert refused.returncode == NoSpace.exit_code
        assert "--spread" in refused.stderr
        assert "--link" not in refused.stderr

        done = run(nodes[0], "--json", "import", "--spread", tmp_path / "data")
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout)["spread"]["imported_files"] == len(files)
        kept = list_stored_bytes(nodes)
        assert size * len(files) <= sum(kept) <= 1.05 * size * len(files)
        assert max(kept) <= 1.25 * sum(kept) / 4
        assert read_all(nodes[3], "data") == files


def test_week_of_a_dataset_of_three_quotas(tmp_path):
    """Follows docs/how-to/datasets-and-checkpoints.md."""
    source = tmp_path / "images"
    first = make_dataset(source, 24 * MIB // 20_000, 20_000)
    with cluster(5, QUOTA) as (importer, trainer, third, retired, new), cluster(1) as (plain,):
        new.kill()
        assert run(importer, "import", "--spread", source).returncode == 0
        assert run(importer, "cp", "images", "images-v1").returncode == 0
        assert importer.stat("images").digest == plain.import_file(source).digest

        second = move_files(source, first, 12)
        with ThreadPoolExecutor(1) as pool:
            epoch = pool.submit(read_all, trainer, "images-v1")
            replaced = run(importer, "import", "--spread", "--replace", source)
        assert "0 B is new" in replaced.stdout, replaced.stderr
        assert epoch.result() == first
        assert read_all(trainer, "images-v1") == first
        assert read_all(trainer, "images") == second

        assert run(third, "rollback", "images").returncode == 0
        assert read_all(third, "images") == first

        assert run(retired, "node", "drain").returncode == NoSpace.exit_code
        new.start()
        assert run(retired, "members", "--expect", 5).returncode == 0
        drained = run(retired, "node", "drain")
        assert drained.returncode == 0, drained.stderr
        staying = importer, trainer, third, new
        assert run(trainer, "stat", "images").returncode == 0
        assert read_all(importer, "images") == first

        for name in ("images", "images-v1"):
            assert run(importer, "delete", name).returncode == 0
        wait_until_empty(staying)


@pytest.mark.parametrize("tag", ["", "v2"])
def test_versions_share_their_content_when_files_move(importer, pair, tmp_path, tag):
    source = tmp_path / "data"
    first = make_dataset(source, 500, 20_000)
    importer.import_file(source, spread=True)
    one_version_bytes = sum(list_stored_bytes(pair))
    second = move_files(source, first, 5)
    result = pair[1].import_file(source, tag=tag, spread=True, replace=True)
    assert (result.spread.files, result.spread.imported_bytes) == (500, 0)
    importer.copy("data", "kept")
    assert sum(list_stored_bytes(pair)) <= 1.05 * one_version_bytes
    assert read_all(importer, "data", tag) == second


def test_second_run_is_up_to_date_and_a_change_needs_replace(importer, pair, tmp_path):
    source = tmp_path / "data"
    files = make_dataset(source, 12, 30_000)
    first, second, *_ = files
    time.sleep(SETTLE_S)
    events = []
    result = importer.import_file(source, spread=True, progress=events.append)
    assert (result.name, result.size, result.spread.imported_files) == ("data", 360_000, 12)
    assert events[-1].done_bytes == events[-1].total_bytes == 360_000
    assert "up to date" in run(importer, "import", "--spread", source).stdout
    assert pair[1].import_file(source, spread=True).version == result.version

    (source / first).write_bytes(b"changed")
    (source / second).unlink()
    with pytest.raises(Conflict):
        importer.import_file(source, spread=True)
    importer.import_file(source, spread=True, if_digest=result.digest)
    del files[second]
    assert read_all(pair[1], "data") == files | {first: b"changed"}


def test_shard_that_is_mostly_dead_is_not_reused(importer, pair, tmp_path):
    source = tmp_path / "data"
    files = make_dataset(source, 400, 20_000)
    importer.import_file(source, spread=True)
    for name in sorted(files):
        if not name.endswith("0"):
            (source / name).unlink()
    for step in ("second", "third"):
        (source / step).write_text(step)
        importer.import_file(source, spread=True, replace=True)
    wait_until(lambda: sum(list_stored_bytes(pair)) < 2 * 40 * 20_000, "the first version is gone")
    assert len(read_all(pair[1], "data")) == 42


def test_copy_keeps_the_files_when_the_original_is_deleted(importer, pair, tmp_path):
    files = make_dataset(tmp_path / "data", 20, 30_000)
    importer.import_file(tmp_path / "data", spread=True)
    pair[1].copy("data", "copy")
    pair[1].move("copy", "moved")
    importer.delete("data")
    for node in pair:
        node.gc(all=True)
    assert read_all(importer, "moved") == files
    assert importer.import_file(tmp_path / "data", "moved", spread=True).already_present


def test_directory_changes_its_kind_only_with_replace(importer, pair, tmp_path):
    files = make_dataset(tmp_path / "data", 20, 30_000)
    digest = importer.import_file(tmp_path / "data").digest
    for spread in (True, False):
        with pytest.raises(Conflict):
            importer.import_file(tmp_path / "data", spread=spread)
        assert importer.import_file(tmp_path / "data", spread=spread, replace=True).digest == digest
        assert read_all(pair[1], "data") == files
    importer.rollback("data")
    assert read_all(pair[1], "data") == files


def test_second_run_adds_copies(importer, pair, tmp_path):
    files = make_dataset(tmp_path / "data", 20, 30_000)
    importer.import_file(tmp_path / "data", spread=True)
    assert importer.import_file(tmp_path / "data", spread=True, copies=2).copies == 2
    assert min(list_stored_bytes(pair)) >= 20 * 30_000
    (tmp_path / "data/new").write_bytes(b"new")
    assert importer.import_file(tmp_path / "data", spread=True, replace=True).copies == 2
    for number, node in enumerate(pair):
        node.export("data", tmp_path / f"output-{number}", local=True)
    assert read_all(importer, "data") == files | {"new": b"new"}


def test_expiry_frees_the_shards(importer, pair, tmp_path):
    make_dataset(tmp_path / "data", 20, 30_000)
    # With the short TTL at once, the shards could expire before we have seen them.
    importer.import_file(tmp_path / "data", spread=True, ttl_s=1000)
    assert sum(list_stored_bytes(pair)) >= 20 * 30_000
    (tmp_path / "data/new").write_text("The same content would keep its longer TTL.")
    importer.import_file(tmp_path / "data", spread=True, ttl_s=3, replace=True)
    wait_until(lambda: sum(list_stored_bytes(pair)) < 30_000, "the shards have expired")


def test_second_run_without_ttl_keeps_the_files_for_good(importer, tmp_path):
    make_dataset(tmp_path / "data", 1, 10)
    importer.import_file(tmp_path / "data", spread=True, ttl_s=1000)
    importer.import_file(tmp_path / "data", spread=True)
    assert importer.stat("data").expires_at is None


def test_files_stay_on_their_machines_when_copies_is_omitted(tmp_path):
    make_dataset(tmp_path / "data", 40, 30_000)
    with cluster(4) as nodes:
        nodes[0].import_file(tmp_path / "data", spread=True, copies=2)
        shares = list_stored_bytes(nodes)
        assert nodes[0].import_file(tmp_path / "data", spread=True).copies == 2
        assert list_stored_bytes(nodes) == pytest.approx(shares, abs=20_000)


def test_unreadable_file_is_refused_before_any_import(importer, tmp_path):
    name, *_ = make_dataset(tmp_path / "data", 3, 10)
    (tmp_path / "data" / name).chmod(0)
    arguments = "--home", importer.home, "import", "--spread", tmp_path / "data"
    refused = run_unprivileged(*arguments)
    assert refused.returncode == NotPermitted.exit_code
    assert "--exclude" in refused.stderr
    assert not importer.list("data")
    assert run_unprivileged(*arguments, "--exclude", name).returncode == 0


def test_export_restores_every_kind_of_entry(importer, pair, tmp_path):
    source, output = tmp_path / "data", tmp_path / "output"
    name, *_ = make_dataset(source, 6, 200_000)
    (source / os.fsdecode(b"caf\xe9")).write_bytes(b"latin-1")
    (source / "empty").touch()
    (source / "void").mkdir()
    (source / "link").symlink_to(name)
    shutil.copy(source / name, source / "duplicate")
    with open(source / "sparse", "wb") as file:
        file.seek(3 * MIB)
        file.write(b"end")
    importer.import_file(source, spread=True)
    pair[1].export("data", output)
    subprocess.run(["diff", "-r", "--no-dereference", source, output], check=True)

    (source / "sparse").rename(source / "renamed")
    importer.import_file(source, spread=True, replace=True)
    pair[1].export("data", output, delete=True)
    subprocess.run(["diff", "-r", "--no-dereference", source, output], check=True)


def test_directory_without_data_is_imported(importer, pair, tmp_path):
    make_dataset(tmp_path / "data", 2, 0)
    importer.import_file(tmp_path / "data", spread=True)
    assert set(read_all(pair[1], "data").values()) == {b""}


def test_second_run_restores_the_share_of_a_machine_that_is_gone(tmp_path):
    files = make_dataset(tmp_path / "data", 30, 30_000)
    with cluster(3) as nodes:
        nodes[0].import_file(tmp_path / "data", spread=True)
        nodes[2].kill()
        result = nodes[0].import_file(tmp_path / "data", spread=True)
        assert 0 < result.spread.imported_files < len(files)
        assert read_all(nodes[1], "data") == files


def test_write_through_memory_map_is_noticed(importer, tmp_path):
    (name,) = make_dataset(tmp_path / "data", 1, 4096)
    with open(tmp_path / "data" / name, "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:1] = b"a"
        time.sleep(SETTLE_S)
        importer.import_file(tmp_path / "data", spread=True)
        mapped[:1] = b"b"
    importer.import_file(tmp_path / "data", spread=True, replace=True)
    assert importer.read(f"data/{name}")[:1] == b"b"


def test_file_that_changes_after_it_was_hashed_is_refused(importer, tmp_path):
    (name,) = make_dataset(tmp_path / "data", 1, 4096)
    with open(tmp_path / "data" / name, "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:1] = b"a"  # Later writes to this page leave the times of the file as they are.

        def write(progress):
            if progress.phase == "hashing":
                mapped[:1] = b"b"

        with pytest.raises(SourceChanged):
            importer.import_file(tmp_path / "data", spread=True, progress=write)
    assert not importer.exists("data")
    importer.gc()


def test_file_is_closed_to_whoever_cannot_search_its_directory(importer, pair, tmp_path):
    closed, opened = make_dataset(tmp_path / "data", 2, 10)
    (tmp_path / "data" / closed).parent.chmod(0o700)
    importer.import_file(tmp_path / "data", spread=True)
    for name, mode in ((closed, 0o600), (opened, 0o644)):
        pair[1].export(f"data/{name}", tmp_path / f"{mode}")
        assert (tmp_path / f"{mode}").stat().st_mode & 0o777 == mode


def test_dataset_may_fill_the_importer_too(importer, pair, tmp_path):
    make_dataset(tmp_path / "data", 10, 3 * MIB // 2)
    importer.import_file(tmp_path / "data", spread=True)
    assert min(list_stored_bytes(pair)) >= 7 * MIB


def test_nothing_is_imported_when_the_cluster_has_no_room(importer, pair, tmp_path):
    make_dataset(tmp_path / "data", 9, MIB)
    with pytest.raises(NoSpace):
        importer.import_file(tmp_path / "data", spread=True, copies=2)
    assert not any(list_stored_bytes(pair))
    make_dataset(tmp_path / "data", 17, MIB)
    assert "--spread" not in run(importer, "import", tmp_path / "data").stderr


def test_bad_input_is_refused_before_any_import(importer, pair, tmp_path):
    source = tmp_path / "data"
    make_dataset(source, 2, 10)
    with pytest.raises(UsageError):
        importer.import_file(tmp_path / "missing", "data", spread=True)
    for option in ("link", "no_wait", "by_digest"):
        with pytest.raises(UsageError):
            importer.import_file(source, spread=True, **{option: True})
    assert not any(list_stored_bytes(pair))

    digest = importer.import_file(source, spread=True).digest
    with pytest.raises(UsageError):
        importer.copy("data", digest)
    with pytest.raises(Conflict):
        importer.import_bytes(b"new", "data/new")
    importer.import_bytes(b"old", "folder/old")
    with pytest.raises(Conflict):
        importer.import_file(source, "folder", spread=True)


def test_interrupted_import_resumes_and_gc_frees_an_abandoned_one(importer, pair, tmp_path):
    files = make_dataset(tmp_path / "data", 24, MIB // 2)

    def interrupt():
        def stop():
            wait_until(lambda: sum(list_stored_bytes(pair)) >= 4 * MIB, "some shards are stored")
            raise StoppedError

        with pytest.raises(StoppedError):
            importer.import_file(tmp_path / "data", spread=True, progress=stop_after(MIB, stop))
        assert not importer.exists("data")

    interrupt()
    wait_until(lambda: pair[1].gc() and not any(list_stored_bytes(pair)), "gc has freed the shards")

    interrupt()
    importer.import_file(tmp_path / "data", spread=True)
    assert sum(list_stored_bytes(pair)) <= 12.1 * MIB
    assert read_all(pair[1], "data") == files


@pytest.mark.parametrize("victim", [0, 1], ids=["importer", "other"])
def test_old_version_stays_and_import_resumes_when_a_machine_dies(tmp_path, victim):
    source = tmp_path / "data"
    old = make_dataset(source, 16, MIB // 2)
    with cluster(4) as nodes:
        nodes[0].import_file(source, spread=True, copies=2)
        new, killed = make_dataset(source, 16, 3 * MIB // 2, seed=1), []

        def kill():
            if not killed:
                killed.append(nodes[victim].kill())

        try:
            nodes[0].import_file(
                source, spread=True, replace=True, progress=stop_after(8 * MIB, kill)
            )
        except GossipcacheError:
            assert victim == 0
        assert read_all(nodes[3], "data") == (old if victim == 0 else new)
        nodes[victim].start()
        assert nodes[0].import_file(source, spread=True, replace=True).copies == 2
        assert read_all(nodes[2], "data") == new
        nodes[2].delete("data")
        wait_until_empty(nodes)


def test_deletion_frees_online_machines_and_the_other_when_it_returns(tmp_path):
    make_dataset(tmp_path / "data", 30, 30_000)
    with cluster(3, QUOTA) as (first, second, dead):
        first.import_file(tmp_path / "data", spread=True, copies=3)
        dead.kill()
        first.delete("data")
        wait_until_empty([first, second])
        dead.start()
        wait_until_empty([dead])


def test_writes_are_refused_without_a_quorum(tmp_path):
    files = make_dataset(tmp_path / "data", 10, 30_000)
    with cluster(2) as (first, second):
        first.import_file(tmp_path / "data", spread=True, copies=2)
        second.kill()
        wait_until(lambda: run(first, "stat", "--consistent", "data").returncode, "it is noticed")
        assert read_all(first, "data") == files
        with pytest.raises(QuorumLost):
            first.import_file(tmp_path / "data", "other", spread=True)
        with pytest.raises(QuorumLost):
            first.copy("data", "other")


def test_full_machine_shows_previous_version_and_its_hint_frees_that(tmp_path):
    with cluster(2, QUOTA) as (first, second):
        for seed in (0, 1):
            make_dataset(tmp_path / "set", 60, 100_000, seed)
            first.import_file(tmp_path / "set", spread=True, replace=True)
        checkpoint = random.Random(2).randbytes(3_600_000)

        with pytest.raises(NoSpace) as caught:
            second.import_bytes(checkpoint, "checkpoint")

        assert "gc --all" in caught.value.hint
        rows = [row for node in (first, second) for row in node.usage("set").rows]
        for reason in ("imported", "previous"):
            assert sum(row.disk_bytes for row in rows if row.reason == reason) >= 6_000_000
        for node in (first, second):
            node.gc(all=True)
        second.import_bytes(checkpoint, "checkpoint")
