"""Tests of a folder whose files are on several real nodes."""

import os
from pathlib import Path

import pytest

from gossipcache.errors import FolderUnavailable
from gossipcache.testing import cluster

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("nodes", [2, 3])
def test_stat_names_lost_files_right_after_their_holder_is_killed(nodes: int) -> None:
    with cluster(nodes) as (reader, victim, *_):
        for name in ("run/1/a", "run/1/b"):
            victim.import_bytes(name.encode(), name, copies=nodes)
        reader.import_bytes(b"a", "run/2/a")
        victim.import_bytes(b"b", "run/2/b")
        victim.import_bytes(b"", "run/2/done")
        assert (reader.stat("run/1/").fewest_copies, reader.stat("run/2/").files) == (nodes, 3)

        victim.kill()

        with pytest.raises(FolderUnavailable) as caught:
            reader.stat("run/2/")
        assert caught.value.result.unavailable == ("run/2/b",)
        assert reader.stat("run/1/").fewest_copies == nodes - 1


def test_copy_restores_destination_whose_holder_has_just_died() -> None:
    with cluster(3) as (source, reader, victim):
        source.import_bytes(b"shard", "run/a")
        victim.import_bytes(b"shard", "best/a")
        victim.kill()
        source.copy("run/", "best/")
        assert reader.read("best/a") == b"shard"


def test_push_reports_node_that_evicts_first_files_to_take_the_last() -> None:
    with cluster(3, {"store.quota_bytes": "8MiB"}) as (first, second, target):
        for number in range(12):
            holder = (first, second)[number % 2]
            holder.import_bytes(os.urandom(1_000_000), f"data/{number:02}")
        (copy,) = first.push("data/", to=target.status().node.name).copies
        assert copy.state == "missing"


def test_second_export_downloads_nothing_when_files_were_evicted(tmp_path: Path) -> None:
    (tmp_path / "source").mkdir()
    for number in range(300):
        (tmp_path / f"source/{number}").write_bytes(os.urandom(1000))
    with cluster(2) as (source, reader):
        source.import_files((path, f"data/{path.name}") for path in (tmp_path / "source").iterdir())
        first = reader.export("data/", tmp_path / "out")
        assert reader.gc(all=True).removed
        second = reader.export("data/", tmp_path / "out")
    assert (first.added, first.network_bytes) == (300, 300_000)
    assert (second.added, second.updated, second.network_bytes) == (0, 0, 0)


def test_pushed_and_moved_folder_outlives_its_publisher(tmp_path: Path) -> None:
    files = {str(number): os.urandom(100) for number in range(260)} | {"big": os.urandom(2**21)}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    with cluster(2) as (first, second):
        first.import_files((tmp_path / name, f"tmp/{name}") for name in files)
        assert [copy.state for copy in first.push("tmp/").copies] == ["complete", "complete"]
        assert second.stat("tmp/", local=True).files == len(files)
        second.move("tmp/", "final/")
        assert first.list("tmp/") == ()
        assert first.stat("final/").fewest_copies == 2
        second.kill()
        assert {path.name: path.read_bytes() for path in first.get("final/").iterdir()} == files
