"""End-to-end tests for `import --spread`."""

import json
import mmap
import os
import random
import subprocess
import sys
import time

import pytest

from gossipcache.errors import Conflict, NoSpace, NotPermitted, PartialFailure, UsageError
from gossipcache.testing import cluster
from tests.e2e.cluster import wait_until
from tests.fakes.permissions import run_unprivileged

pytestmark = pytest.mark.slow

MIB = 2**20
QUOTA = {"store.quota_bytes": "8MiB"}
SETTLE_S = 0.1
"""After this, the stat cache remembers a file."""


def make_dataset(directory, count, size):
    files = {f"part-{n % 3}/{n:04}": random.Random(n).randbytes(size) for n in range(count)}
    for name, data in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(data)
    return files


def run(node, *arguments):
    command = [sys.executable, "-m", "gossipcache", "--home", node.home, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def count_kept_bytes(node):
    return sum(row.size for row in node.usage("data/").rows if row.reason == "imported")


def wait_for_copies(node, count):
    """Wait for the listing, which learns of a copy soon after the import has returned."""
    wait_until(lambda: {entry.copies for entry in node.list("data/")} == {count}, "it is listed")


@pytest.fixture(scope="module")
def pair():
    with cluster(2, QUOTA) as nodes:
        yield nodes


@pytest.fixture
def importer(pair):
    yield pair[0]
    pair[0].delete_prefix("data")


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
        kept = list(map(count_kept_bytes, nodes))
        assert sum(kept) == size * len(files)
        assert max(kept) <= 1.25 * sum(kept) / 4
        for name in random.Random(0).sample(list(files), 8):
            assert nodes[3].read(f"data/{name}") == files[name]


def test_second_run_updates_what_differs_and_deletes_nothing(importer, pair, tmp_path):
    source = tmp_path / "data"
    first, second, *_ = make_dataset(source, 12, 1000)
    time.sleep(SETTLE_S)
    events = []
    result = importer.import_file(source, spread=True, progress=events.append)
    assert (result.name, result.size, result.spread.imported_files) == ("data/", 12_000, 12)
    assert events[-1].done_bytes == events[-1].total_bytes == 12_000
    assert all(map(count_kept_bytes, pair))

    for node in pair:
        wait_for_copies(node, 1)
    versions = [entry.version for entry in importer.list("data/")]
    assert "up to date" in run(importer, "import", "--spread", source).stdout
    assert [entry.version for entry in importer.list("data/")] == versions, "nothing was written"
    assert pair[1].import_file(source, spread=True).already_present
    assert sum(map(count_kept_bytes, pair)) == 12_000

    (source / first).write_bytes(b"changed")
    (source / second).unlink()
    with pytest.raises(Conflict):
        importer.import_file(source, spread=True)
    (source / "new").write_bytes(b"new")
    with pytest.raises(PartialFailure) as caught:
        importer.import_file(source, spread=True)
    assert list(caught.value.failures) == [f"data/{first}"]

    result = importer.import_file(source, spread=True, replace=True)
    assert result.spread.imported_files == 1
    assert result.spread.leftover_names == (f"data/{second}",)
    assert pair[1].read(f"data/{first}") == b"changed"
    assert pair[1].exists(f"data/{second}")
    assert f"data/{second}" in run(importer, "import", "--spread", source).stderr


def test_second_run_adds_copies_and_restores_lost_file(importer, pair, tmp_path):
    name, *_ = make_dataset(tmp_path / "data", 6, 1000)
    time.sleep(SETTLE_S)
    importer.import_file(tmp_path / "data", spread=True)
    (holder,) = [node for node in pair if node.list(f"data/{name}", local=True)]
    holder.delete(f"data/{name}", local=True, force=True)
    assert not importer.import_file(tmp_path / "data", spread=True).already_present
    wait_for_copies(importer, 1)
    assert len(importer.list("data/")) == 6
    assert importer.import_file(tmp_path / "data", spread=True, copies=2).copies == 2
    for node in pair:
        assert [entry.complete for entry in node.list("data/", local=True)] == [True] * 6
    wait_for_copies(importer, 2)


def test_second_run_without_ttl_keeps_the_files_for_good(importer, tmp_path):
    (name,) = make_dataset(tmp_path / "data", 1, 10)
    time.sleep(SETTLE_S)
    importer.import_file(tmp_path / "data", spread=True, ttl_s=1000)
    importer.import_file(tmp_path / "data", spread=True)
    assert importer.stat(f"data/{name}").expires_at is None


def test_warnings_name_empty_directory_and_file_that_keeps_no_ttl(importer, tmp_path):
    (name,) = make_dataset(tmp_path / "data", 1, 10)
    assert not importer.import_file(tmp_path / "data", spread=True).warnings
    (tmp_path / "data/empty").mkdir()
    no_ttl, empty = importer.import_file(tmp_path / "data", spread=True, ttl_s=1000).warnings
    assert f"data/{name}" in no_ttl
    assert "data/empty" in empty


def test_files_stay_on_their_machines_when_copies_is_omitted(tmp_path):
    source = tmp_path / "data"
    files = make_dataset(source, 16, 100)
    with cluster(4) as nodes:

        def list_shares():
            return [{row.name for row in node.usage("data/").rows} for node in nodes]

        nodes[0].import_file(source, spread=True, copies=2)
        shares = list_shares()
        wait_for_copies(nodes[0], 2)  # The plan takes the holders from the listing.
        nodes[0].import_file(source, spread=True)
        assert list_shares() == shares
        wait_for_copies(nodes[0], 2)
        for name in files:
            (source / name).write_text(name)
        assert nodes[0].import_file(source, spread=True, replace=True).copies == 2
        assert list_shares() == shares


def test_unreadable_file_is_refused_before_any_import(importer, tmp_path):
    name, *_ = make_dataset(tmp_path / "data", 3, 10)
    (tmp_path / "data" / name).chmod(0)
    arguments = "--home", importer.home, "import", "--spread", tmp_path / "data"
    refused = run_unprivileged(*arguments)
    assert refused.returncode == NotPermitted.exit_code
    assert "--exclude" in refused.stderr
    assert not importer.list("data")
    assert run_unprivileged(*arguments, "--exclude", name).returncode == 0


def test_file_whose_name_is_invalid_is_named(importer, tmp_path):
    make_dataset(tmp_path / "data", 1, 10)
    (tmp_path / "data" / os.fsdecode(b"caf\xe9")).touch()
    with pytest.raises(UsageError, match="caf"):
        importer.import_file(tmp_path / "data", spread=True)
    assert not importer.list("data")


def test_second_run_restores_the_share_of_a_machine_that_has_just_died(tmp_path):
    files = make_dataset(tmp_path / "data", 12, 1000)
    time.sleep(SETTLE_S)
    with cluster(3) as nodes:
        nodes[0].import_file(tmp_path / "data", spread=True)
        assert count_kept_bytes(nodes[2])
        nodes[2].kill()
        nodes[0].import_file(tmp_path / "data", spread=True)
        assert nodes[1].stat("data/").files == len(files)


def test_write_through_memory_map_is_noticed(importer, tmp_path):
    (name,) = make_dataset(tmp_path / "data", 1, 4096)
    with open(tmp_path / "data" / name, "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[:1] = b"a"
        time.sleep(SETTLE_S)
        importer.import_file(tmp_path / "data", spread=True)
        mapped[:1] = b"b"
    importer.import_file(tmp_path / "data", spread=True, replace=True)
    assert importer.read(f"data/{name}")[:1] == b"b"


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
    assert list(map(count_kept_bytes, pair)) == [15 * MIB // 2] * 2


def test_nothing_is_imported_when_the_cluster_has_no_room(importer, tmp_path):
    make_dataset(tmp_path / "data", 9, MIB)
    with pytest.raises(NoSpace):
        importer.import_file(tmp_path / "data", spread=True, copies=2)
    assert not importer.list("data")
    make_dataset(tmp_path / "data", 17, MIB)
    assert "--spread" not in run(importer, "import", tmp_path / "data").stderr


def test_bad_input_is_refused_before_any_import(importer, tmp_path):
    source = tmp_path / "data"
    name, _ = make_dataset(source, 2, 10)
    (tmp_path / "empty").mkdir()
    for path in (source / name, tmp_path / "empty", tmp_path / "missing"):
        with pytest.raises(UsageError):
            importer.import_file(path, "data", spread=True)
    for option in ("link", "pin", "no_wait", "by_digest"):
        with pytest.raises(UsageError):
            importer.import_file(source, spread=True, **{option: True})
    (source / "link").symlink_to(name)
    assert "--follow-links" in run(importer, "import", "--spread", source).stderr
    assert not importer.list("data")

    importer.import_file(source)
    with pytest.raises(Conflict):
        importer.import_file(source, spread=True, follow_links=True)
    importer.delete("data")
    assert importer.import_file(source, spread=True, follow_links=True).spread.files == 3


@pytest.mark.parametrize("victim", [0, 1], ids=["importer", "other"])
def test_spread_resumes_and_loses_nothing_when_a_machine_dies(tmp_path, victim):
    size = 3 * MIB // 2
    files = make_dataset(tmp_path / "data", 16, size)
    with cluster(4) as nodes:
        reported = []

        def list_copied():
            return [entry.name for entry in nodes[3].list("data/") if entry.copies > 1]

        def kill_midway(progress):
            if progress.done_bytes >= 4 * size and not reported:
                wait_until(lambda: len(list_copied()) >= 4, "the reported files are listed")
                reported.extend(list_copied())
                nodes[victim].kill()

        try:
            nodes[0].import_file(tmp_path / "data", spread=True, copies=2, progress=kill_midway)
        except PartialFailure:
            assert victim == 0
        assert len(reported) >= 4
        for name in reported:
            assert nodes[3].read(name) == files[name.removeprefix("data/")]
        nodes[victim].start()
        assert nodes[0].import_file(tmp_path / "data", spread=True, copies=2).copies >= 2
        assert len(nodes[2].list("data/")) == len(files)


def test_delete_prefix_frees_online_holders_and_names_the_dead_one(tmp_path):
    files = make_dataset(tmp_path / "data", 30, 1000)
    with cluster(3, QUOTA) as (first, second, dead):
        first.import_file(tmp_path / "data", spread=True, copies=3)
        dead_id = dead.status().node.id
        wait_for_copies(first, 3)
        dead.kill()
        result = first.delete_prefix("data/")
        assert (len(result.deleted), result.pending) == (len(files), (dead_id,))
        assert not second.list("data/", local=True)
