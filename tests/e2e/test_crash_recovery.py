"""Tests that `stat` and `export` recover automatically when nodes are killed."""

import filecmp
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gossipcache.errors import EntryNotFound, NodeUnreachable
from gossipcache.model.results import Progress
from tests.e2e.cluster import (
    LARGE_FILE_BYTES,
    MANY_SMALL_PIECES,
    PIECE_BYTES,
    BackgroundCall,
    Cluster,
    create_cluster,
    random_file,
    start_export,
    throttle_uploads,
    wait_until,
)

SMALL_BYTES = 100_000


def count_bytes_by_source(result: dict[str, Any]) -> dict[str, int]:
    return {source["node"]: source["size_bytes"] for source in result["sources"]}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with create_cluster(tmp_path / "nodes", MANY_SMALL_PIECES) as cluster:
        yield cluster


@pytest.fixture
def small_file(tmp_path: Path) -> Path:
    return random_file(tmp_path / "small", SMALL_BYTES)


@pytest.fixture
def large_file(tmp_path: Path) -> Path:
    return random_file(tmp_path / "long", LARGE_FILE_BYTES)


def has_same_content(one: Path, other: Path) -> bool:
    return filecmp.cmp(one, other, shallow=False)


@pytest.mark.slow
def test_stat_succeeds_when_owner_is_killed_after_import(
    cluster: Cluster, small_file: Path, tmp_path: Path
) -> None:
    holder, other, owner = cluster.start(3)
    cid = cluster.find_cid_for_replicas(owner)
    holder.import_file(small_file, cid)
    owner.kill()
    assert [found["name"] for found in other.stat(cid)["holders"]] == [holder.name]
    other.export(cid, tmp_path / "out")
    assert has_same_content(small_file, tmp_path / "out")


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 5])
def test_export_succeeds_when_owner_and_replica_are_killed(
    cluster: Cluster, small_file: Path, tmp_path: Path, count: int
) -> None:
    *rest, replica, owner = cluster.start(count)
    cid = cluster.find_cid_for_replicas(owner, replica)
    rest[0].import_file(small_file, cid)
    replica.kill()
    owner.kill()
    assert rest[-1].stat(cid)["size"] == SMALL_BYTES
    rest[-1].export(cid, tmp_path / "out")
    assert has_same_content(small_file, tmp_path / "out")


def test_export_continues_when_owner_is_killed(
    cluster: Cluster, large_file: Path, tmp_path: Path
) -> None:
    holder, child, owner = cluster.start(3)
    cid = cluster.find_cid_for_replicas(owner)
    holder.import_file(large_file, cid)
    with throttle_uploads(holder):
        export = start_export(child, cid, tmp_path / "out")
        owner.kill()
    result = export.result()
    assert has_same_content(large_file, tmp_path / "out")
    assert count_bytes_by_source(result) == {holder.id: LARGE_FILE_BYTES}, (
        "nothing was fetched twice"
    )
    assert child.metric("pieces_received") == LARGE_FILE_BYTES // PIECE_BYTES


@pytest.mark.slow
def test_export_continues_when_parent_is_killed(
    cluster: Cluster, large_file: Path, tmp_path: Path
) -> None:
    parent, other, child = cluster.start(3)
    cid = cluster.find_cid_for_replicas(other)
    for holder in (parent, other):
        holder.import_file(large_file, cid)
    with throttle_uploads(parent, other):
        export = start_export(child, cid, tmp_path / "out")
        wait_until(lambda: parent.metric("sent_bytes_piece") > 0, "the parent gives pieces")
        parent.kill()
    result = export.result()
    assert has_same_content(large_file, tmp_path / "out")
    assert set(count_bytes_by_source(result)) == {parent.id, other.id}
    assert result["network_bytes"] == LARGE_FILE_BYTES, "nothing was fetched twice"


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGKILL])
def test_export_continues_when_own_node_restarts(
    cluster: Cluster, large_file: Path, tmp_path: Path, signum: int
) -> None:
    holder, child = cluster.start(2)
    cid = holder.import_file(large_file)["name"]
    events: list[Progress] = []
    with throttle_uploads(holder):
        export = BackgroundCall(
            lambda: child.export(cid, tmp_path / "out", on_progress=events.append)
        )
        wait_until(lambda: any(event.done_bytes for event in events), "data arrives")
        wait_until(lambda: any(task["pieces_present"] for task in child.list()), "it is saved")
        os.kill(child.pid, signum)
        wait_until(lambda: not child.is_running, "the node has stopped")
    cluster.restart(child)
    assert export.result()["resumed_bytes"] > 0
    assert has_same_content(large_file, tmp_path / "out")


@pytest.mark.slow
def test_export_resumes_after_exporting_node_restarts(
    cluster: Cluster, large_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossipcache.client.commands.export.restarts.RESTART_TIMEOUT_S", 1.0)
    holder, child = cluster.start(2)
    cid = holder.import_file(large_file)["name"]
    target = tmp_path / "out" / "file"
    target.parent.mkdir()
    with throttle_uploads(holder):
        export = start_export(child, cid, target)
        wait_until(lambda: any(task["pieces_present"] for task in child.list()), "progress is made")
        child.kill()
    with pytest.raises(NodeUnreachable):
        export.result()
    assert not child.client.is_node_listening(), "the export has not started the node"
    assert not target.exists()
    cluster.restart(child)
    assert list(target.parent.iterdir()) == [], "its start removes what it left half written"
    result = child.export(cid, target)
    assert has_same_content(large_file, target)
    assert result["resumed_bytes"] > 0
    assert result["resumed_bytes"] + result["network_bytes"] == LARGE_FILE_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("link", [False, True])
def test_completed_export_survives_sigkill(
    cluster: Cluster, large_file: Path, tmp_path: Path, link: bool
) -> None:
    holder, child = cluster.start(2)
    cid = holder.import_file(large_file)["name"]
    child.export(cid, tmp_path / "out", link=link)
    child.kill()
    assert has_same_content(large_file, tmp_path / "out")
    holder.kill()
    cluster.restart(child)
    assert [task["pieces_present"] for task in child.list()] == [LARGE_FILE_BYTES // PIECE_BYTES]
    child.export(cid, tmp_path / "again", local=True)
    assert has_same_content(large_file, tmp_path / "again")


@pytest.mark.slow
def test_export_continues_when_scheduler_joins(
    cluster: Cluster, large_file: Path, tmp_path: Path
) -> None:
    holder, child = cluster.start(2)
    cid = holder.import_file(large_file)["name"]
    with throttle_uploads(holder):
        export = start_export(child, cid, tmp_path / "out")
        new_node = cluster.add()
        new_node.expect_members(3)
        assert not export.is_done
    result = export.result()
    assert has_same_content(large_file, tmp_path / "out")
    assert count_bytes_by_source(result) == {holder.id: LARGE_FILE_BYTES}
    assert new_node.stat(cid)["size"] == LARGE_FILE_BYTES


@pytest.mark.slow
def test_sigkill_during_import_leaves_no_partial_task(
    cluster: Cluster, small_file: Path, tmp_path: Path
) -> None:
    importer, other = cluster.start(2)
    command = [sys.executable, "-P", "-m", "gossipcache", "--home", str(importer.home.path)]
    with subprocess.Popen(
        [*command, "import", "-i", "x", "-"],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    ) as importing:  # fmt: skip
        assert importing.stdin is not None
        importing.stdin.write(b"x" * 3_000_000)
        importing.stdin.flush()
        content = importer.home.path / "store" / "content"
        wait_until(
            lambda: any(path.stat().st_size > 0 for path in content.iterdir()),
            "content has reached the disk",
        )
        importer.kill()
        importing.stdin.close()
        assert importing.wait() == 4
    cluster.restart(importer)
    assert importer.list() == []
    for node, local in ((importer, True), (importer, False), (other, False)):
        with pytest.raises(EntryNotFound):
            node.stat("x", local=local)
    importer.import_file(small_file, "x")
    other.export("x", tmp_path / "out")
    assert has_same_content(small_file, tmp_path / "out")


@pytest.mark.slow
def test_content_survives_killing_all_nodes(
    cluster: Cluster, small_file: Path, tmp_path: Path
) -> None:
    nodes = cluster.start(3)
    nodes[0].import_file(small_file, "x")
    for node in nodes:
        node.kill()
    for node in nodes:
        cluster.restart(node)
    for number, node in enumerate(nodes):
        node.export("x", tmp_path / f"out{number}")
        assert has_same_content(small_file, tmp_path / f"out{number}")
