"""End-to-end tests that a spread directory loses nothing that a plain one would keep."""

import json
from functools import partial
from pathlib import Path

import fsspec
import pytest

from gossipcache.errors import NodeUnreachable
from gossipcache.testing import cluster
from tests.e2e.cluster import BackgroundCall, wait_until
from tests.e2e.test_restarts import Machine
from tests.e2e.test_spread import QUOTA, list_stored_bytes, make_dataset, read_all, run

pytestmark = pytest.mark.slow


def test_second_run_keeps_previous_version_and_lifetime_when_machine_is_off(tmp_path: Path) -> None:
    source = tmp_path / "data"
    first = make_dataset(source, 60, 30_000)
    with cluster(3, QUOTA) as (importer, _, absent):
        importer.import_file(source, spread=True)
        for name in list(first)[::7]:
            (source / name).write_bytes(first[name][::-1])
        importer.import_file(source, spread=True, replace=True)
        absent.kill()
        wait_until(lambda: importer.list()[0].copies == 0, "the machine is missed")

        assert importer.import_file(source, spread=True, ttl_s=1000).spread.imported_files
        absent.start()
        importer.gc()

        assert importer.stat("data").expires_at is None
        importer.rollback("data")
        assert read_all(importer, "data") == first


def test_fsspec_fails_at_once_when_file_is_on_machine_that_is_off(tmp_path: Path) -> None:
    paths = [f"data/{name}" for name in make_dataset(tmp_path / "data", 9, 60_000)]
    with cluster(3, QUOTA) as (importer, _, absent):
        importer.import_file(tmp_path / "data", spread=True)
        absent.kill()
        wait_until(lambda: importer.list()[0].copies == 0, "the machine is missed")
        paths.sort(key=lambda path: run(importer, "stat", path).returncode)
        kept, lost = paths[0], paths[-1]
        filesystem = fsspec.filesystem("gossipcache", home=str(importer.home))

        for sources in ([lost], [kept, lost]):
            targets = [str(tmp_path / f"output-{n}") for n in range(len(sources))]
            call = BackgroundCall(partial(filesystem.get, sources, targets))
            with pytest.raises(NodeUnreachable):
                call.result(timeout_s=20)


def test_gc_all_on_each_machine_frees_previous_version(tmp_path: Path) -> None:
    source = tmp_path / "data"
    with cluster(3, QUOTA) as nodes:
        for seed in range(2):
            files = make_dataset(source, 10, 100_000, seed)
            nodes[0].import_file(source, spread=True, replace=True)

        for node in reversed(nodes):
            node.gc(all=True)

        wait_until(lambda: sum(list_stored_bytes(nodes)) < 1_200_000, "one version is left", 10)
        assert read_all(nodes[1], "data") == files


@pytest.mark.parametrize("was_spread", [False, True], ids=["plain", "spread"])
def test_previous_version_stays_when_part_of_current_one_is_lost(
    tmp_path: Path, was_spread: bool
) -> None:
    first = make_dataset(tmp_path / "first", 1, 10_000)
    make_dataset(tmp_path / "second", 10, 100_000, seed=1)
    with cluster(3, QUOTA) as (importer, other, lost):
        importer.import_file(tmp_path / "first", "data", spread=was_spread, copies=2)
        importer.import_file(tmp_path / "second", "data", spread=True, replace=True, copies=1)
        lost.kill()
        wait_until(lambda: importer.list()[0].copies == 0, "the machine is missed")
        forgotten = run(importer, "cluster", "forget", "--yes", "node-3")
        assert forgotten.returncode == 0, forgotten.stderr

        for node in (importer, other):
            node.gc(all=True)

        importer.rollback("data")
        assert read_all(importer, "data") == first


def test_join_names_unpublished_directory_once_for_all_its_shards(tmp_path: Path) -> None:
    make_dataset(tmp_path / "data", 10, 30_000)
    founder, peer = Machine(tmp_path, "founder"), Machine(tmp_path, "peer")
    try:
        assert not peer.run("import", "--spread", str(tmp_path / "data")).returncode
        assert not founder.run("cluster", "init", "--listen", "127.0.0.1:0").returncode
        code = json.loads(founder.run("cluster", "invite", "--write", "team/").stdout)["code"]
        assert not peer.run("join", code, "--listen", "127.0.0.1:0").returncode

        wait_until(lambda: "a part of 'data'" in peer.run("status").stdout, "it is reported")
        problems = json.loads(peer.run("status").stdout)["node"]["problems"]
        assert sum(item["message"].count("a part of 'data'") for item in problems) == 1
    finally:
        founder.kill()
        peer.kill()
