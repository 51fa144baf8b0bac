"""Tests that the commands which count copies see a spread directory's shards, on real processes."""

import random
import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from gossipcache.client.fsspec.filesystem import CacheFileSystem
from gossipcache.errors import Conflict, EntryNotFound, NodeUnreachable, NoSpace, NotPermitted
from gossipcache.home.directory import Home
from gossipcache.requests import (
    CopyRequest,
    DrainRequest,
    MembersRequest,
    StopRequest,
    TaskQuery,
    VerifyRequest,
)
from gossipcache.testing import LocalNode, cluster
from tests.e2e.cluster import wait_until
from tests.embedded import read_metrics
from tests.forkserver import PYTHON_MODULE_COMMAND, run_forked
from tests.gateway.conftest import GatewayClient

pytestmark = pytest.mark.slow

MIB = 2**20
FILE_BYTES = 50_000
FILE_COUNT = 120
SIZE = FILE_COUNT * FILE_BYTES
HIDDEN = ".gossipcache/"


def run(node: LocalNode, *arguments: object) -> subprocess.CompletedProcess[str]:
    command = [*PYTHON_MODULE_COMMAND, "gossipcache", "--home", node.home, *arguments]
    result = run_forked(list(map(str, command)), timeout_s=120)
    assert HIDDEN not in result.stdout + result.stderr
    return result


def write_files(root: Path, seed: int = 0) -> dict[str, bytes]:
    generate = random.Random(seed).randbytes
    files = {f"c{number % 3}/{number}": generate(FILE_BYTES) for number in range(FILE_COUNT)}
    for path, data in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(data)
    return files


@contextmanager
def start_with_dataset(
    source: Path, count: int, quota: str = "64MiB", **options: object
) -> Iterator[list[LocalNode]]:
    """Start nodes with the spread directory `images`, which was imported under another name."""
    write_files(source)
    with cluster(count, {"store.quota_bytes": quota}) as nodes:
        nodes[0].import_file(source, "upload", spread=True, **options)
        nodes[0].move("upload", "images")
        yield nodes


def sum_metric(nodes: list[LocalNode], name: str) -> float:
    pattern = re.compile(rf"^gossipcache_{name} (\S+)", re.MULTILINE)
    return sum(float(pattern.search("\n".join(read_metrics(Home(node.home))))[1]) for node in nodes)


def test_loss_is_reported_once_per_name_and_other_files_stay_readable(tmp_path: Path) -> None:
    with start_with_dataset(tmp_path, 4) as (*others, victim):
        first, reader = others[:2]
        files = write_files(tmp_path)
        info = first.stat("images")
        assert (info.is_spread, info.fewest_copies, info.local.complete) == (True, 1, False)
        assert sum(holder.size for holder in info.holders) == SIZE
        assert not any(holder.complete for holder in info.holders)
        assert [(row.copies, len(row.holders)) for row in first.list()] == [(1, 4)]
        assert run(first, "stat", "images/").stdout.count("\npart:") == 4
        assert run(first, "doctor", "-i", "images").stdout.count("of it") == 4
        where = {path: first.stat(f"images/{path}").holders[0].name for path in files}
        lost = [path for path in files if where[path] == "node-4"]
        kept = [path for path in files if path not in lost]
        first.copy("images", "run/data")

        victim.kill()

        assert run(reader, "stat", "images").returncode == NodeUnreachable.exit_code
        assert run(reader, "stat", "run/").returncode == NodeUnreachable.exit_code
        assert reader.exists(f"images/{lost[0]}")
        assert reader.stat(f"images/{kept[0]}").fewest_copies == 1
        assert list(reader.read_many(f"images/{path}" for path in kept)) == [files[p] for p in kept]
        filesystem = CacheFileSystem(home=str(first.home))
        found = filesystem.cat([f"images/{path}" for path in files], on_error="return")
        assert [path for path in files if found[f"images/{path}"] == files[path]] == kept
        with pytest.raises(NodeUnreachable, match="'images'"):
            reader.stat(f"images/{lost[0]}")
        with (
            pytest.raises(NodeUnreachable, match="'images'"),
            filesystem.open(f"images/{lost[0]}") as file,
        ):
            file.read()
        wait_until(lambda: "2 files have no copy" in run(first, "status").stderr, "status warns")
        assert "'images', 'run/data'" in run(reader, "doctor").stdout
        assert "content on node-4" in run(reader, "doctor", "-i", "images").stdout
        assert [row.copies for row in first.list()] == [0, 0]
        assert sum_metric(others, "entries_without_copy") == 2
        assert "has images" in run(first, "cluster", "forget", "-y", "node-4").stderr

        first.delete("run/data")
        first.import_file(tmp_path, "images", spread=True)
        assert first.stat("images").fewest_copies == 1
        wait_until(lambda: not sum_metric(others, "entries_without_copy"), "the alarm ends")


def test_previous_version_is_not_restorable_when_shard_is_lost(tmp_path: Path) -> None:
    with start_with_dataset(tmp_path, 4) as nodes:
        write_files(tmp_path, seed=1)
        nodes[0].import_file(tmp_path, "images", spread=True, replace=True)
        assert nodes[0].history("images").is_restorable
        nodes[3].kill()
        wait_until(lambda: not nodes[0].history("images").is_restorable, "history notices")


def test_gateway_and_once_tell_lost_files_from_readable_ones(tmp_path: Path) -> None:
    files = write_files(source := tmp_path / "source")
    with cluster(4, {"gateway.listen": "127.0.0.1:0"}) as (first, reader, _, victim):
        first.import_file(source, "images", spread=True)
        where = {first.stat(f"images/{path}").holders[0].name: path for path in files}
        victim.kill()

        gateway = GatewayClient(reader)
        assert gateway("GET", f"/s3/images/{where['node-4']}").status == 503
        assert gateway("GET", f"/s3/images/{where['node-3']}").body == files[where["node-3"]]
        assert gateway("GET", "/s3/images?list-type=2").status == 200

        wait_until(lambda: not reader.list()[0].copies, "the holder counts as offline")
        assert run(first, "cluster", "forget", "-y", "node-4").returncode == 0
        created = reader.get_or_create("images", lambda path: path.write_text("anew"))
        assert created.read_text() == "anew" == first.read("images").decode()


def test_too_few_copies_count_once(tmp_path: Path) -> None:
    with start_with_dataset(tmp_path, 3, copies=3) as (*others, victim):
        assert others[0].stat("images").fewest_copies == 3
        victim.kill()
        warning = "1 file has fewer copies than requested: 'images'"
        wait_until(lambda: warning in run(others[0], "status").stderr, "status warns")
        assert [row.copies for row in others[0].list()] == [2]
        assert sum_metric(others, "entries_under_replicated") <= 1


def test_drain_shares_shards_out_and_names_their_directory(tmp_path: Path) -> None:
    with start_with_dataset(tmp_path, 4) as (drained, first, second, stopped):
        report = stopped.client.send(StopRequest(report_unreplicated=True)).unreplicated
        assert [task.name for task in report.entries] == ["images"]
        stopped.kill()
        stopped.start()
        for node in (drained, first, second):
            node.client.send(MembersRequest(expect=4, timeout_s=30), timeout_s=30)
        before = {holder.name: holder.size for holder in first.stat("images").holders}

        result = drained.client.send(DrainRequest())

        assert (result.copied, result.copied_bytes) == (1, before["node-1"])
        after = {holder.name: holder.size for holder in first.stat("images").holders}
        assert sum(after.values()) == SIZE
        assert sum(size > before[name] for name, size in after.items()) > 1
        heads = [node for node in (first, second, stopped) if node.list(local=True)]
        assert len(heads) >= 2, "the listing outlasts another machine"


def test_local_commands_count_shards(tmp_path: Path) -> None:
    with start_with_dataset(tmp_path, 2) as (first, second):
        with pytest.raises(EntryNotFound):
            first.stat("images", local=True)
        assert [(row.name, row.complete) for row in first.list(local=True)] == [("images", False)]
        rows = [row for row in second.usage("images").rows if row.reason == "imported"]
        assert [(row.name, row.size) for row in rows] == [("images", SIZE)]
        assert rows[0].disk_bytes > SIZE // 3
        assert "upload" not in run(second, "ls", "--local").stdout
        with pytest.raises(NotPermitted):
            second.delete("images", local=True)

        assert [copy.state for copy in first.push("images").copies] == ["complete"] * 2

        assert first.stat("images", local=True).local.complete
        assert first.stat("images").fewest_copies == 2
        shard = max(
            (p for p in (second.home / "store").rglob("*") if p.is_file()), key=is_shard_file
        )
        shard.chmod(0o600)
        with shard.open("r+b") as file:
            file.write(b"rotten")
        result = second.client.send(VerifyRequest(TaskQuery("images")))
        assert (result.checked, [(row.name, row.repaired) for row in result.rotten]) == (
            1,
            [("images", True)],
        )
        second.delete("images", local=True)
        assert not second.usage("images").rows
        assert [holder.name for holder in first.stat("images").holders] == ["node-1"]


def is_shard_file(path: Path) -> bool:
    return path.stat().st_size > FILE_BYTES and path.stat().st_size % FILE_BYTES == 0


def test_pin_keeps_shards_of_latest_version_across_restart(tmp_path: Path) -> None:
    with start_with_dataset(tmp_path / "source", 3) as (first, _, node):
        assert node.pin("images").state == "complete"
        files = write_files(tmp_path / "source", seed=1)
        digest = first.import_file(tmp_path / "source", "images", spread=True, replace=True).digest
        wait_until(
            lambda: [(pin.digest, pin.state) for pin in node.pins()] == [(digest, "complete")],
            "the pin follows",
        )
        node.kill()
        node.start()
        node.gc(all=True)
        node.export("images", tmp_path / "out", local=True)
        assert all((tmp_path / "out" / path).read_bytes() == files[path] for path in files)

        node.unpin("images")
        node.gc(all=True)
        with pytest.raises(EntryNotFound):
            node.stat("images", local=True)
        first.import_file(tmp_path / "source", "other", spread=True, pin=True)
        assert first.stat("other", local=True).local.complete


def test_pin_and_push_are_refused_at_once_when_directory_cannot_fit(tmp_path: Path) -> None:
    with start_with_dataset(tmp_path, 4, quota="5MiB") as nodes:
        first, before = nodes[0], nodes[0].stat("images").holders
        with pytest.raises(NoSpace):
            first.pin("images")
        with pytest.raises(NoSpace):
            first.import_file(tmp_path, "other", spread=True, pin=True)
        assert {copy.state for copy in first.push("images").copies} == {"missing"}
        assert not first.pins()
        assert [row.name for row in first.list()] == ["images"]
        assert first.stat("images").holders == before


def follow_hint(node: LocalNode, hint: str) -> None:
    assert (
        run(
            node, *shlex.split(re.findall(r"""['"]gossipcache (.*?)['"](?: |$)""", hint)[-1])
        ).returncode
        == 0
    )


def test_calls_for_spread_folder_work_on_spread_directory(tmp_path: Path) -> None:
    files = write_files(source := tmp_path / "source")
    with cluster(2) as (first, second):
        first.import_bytes(b"old", "images/c0/0")
        with pytest.raises(Conflict) as refusal:
            first.import_file(source, "images/", spread=True)
        follow_hint(first, refusal.value.hint)
        assert run(first, "import", "--spread", source, "-i", "images/").returncode == 0
        with pytest.raises(Conflict) as refusal:
            first.import_bytes(b"new", "images/new")
        assert "spread" in refusal.value.hint

        assert "c1/1 " in run(second, "ls", "images/").stdout
        assert second.stat("images/").size == SIZE
        second.export("images/", tmp_path / "out")
        for root in (tmp_path / "out", second.get("images/")):
            assert (root / "c1/1").read_bytes() == files["c1/1"]
        second.copy("images/", "best/")
        assert {copy.state for copy in second.push("best/").copies} == {"complete"}
        second.delete("images")
        assert [entry.name for entry in second.list()] == ["best", "images-old/c0/0"]


def count_received(node: LocalNode) -> float:
    kinds = ("piece", "inline")
    return sum(sum_metric([node], f'received_bytes_total{{kind="{kind}"}}') for kind in kinds)


def test_export_counts_every_shard_that_it_downloads(tmp_path: Path) -> None:
    with start_with_dataset(tmp_path / "source", 2) as (_, reader):
        before = count_received(reader)
        result = reader.export("images", tmp_path / "out")
        received = count_received(reader) - before
        assert result.network_bytes == received > SIZE / 4


@pytest.mark.parametrize("command", ["move", "copy", "rollback"])
def test_name_has_the_copies_that_its_write_reports(tmp_path: Path, command: str) -> None:
    with start_with_dataset(tmp_path / "first", 2) as (node, other):
        write_files(tmp_path / "second", seed=1)
        if command == "rollback":
            node.import_file(tmp_path / "second", "images", spread=True, copies=2, replace=True)
            result = node.rollback("images")
        else:
            node.import_file(tmp_path / "second", "live", spread=True, copies=2)
            result = getattr(node, command)("images", "live", replace=True)
        assert (result.copies, result.warnings) == (2, ())
        node.kill()
        other.export(result.name, tmp_path / "out", local=True)
        assert (tmp_path / "out/c1/1").read_bytes() == (tmp_path / "first/c1/1").read_bytes()


def test_only_a_rollback_goes_on_when_the_copies_cannot_fit(tmp_path: Path) -> None:
    with start_with_dataset(tmp_path / "source", 2, quota="5MiB") as (node, _):
        node.import_bytes(b"old", "live", copies=2)
        with pytest.raises(NoSpace):
            node.move("images", "live", replace=True)
        assert (node.read("live"), node.stat("images").fewest_copies) == (b"old", 1)

        node.move("live", "images", replace=True)
        result = node.rollback("images")
        assert result.copies == node.stat("images").fewest_copies == 1
        assert "only 1 of 2 copies" in result.warnings[0]


def test_refused_copy_asks_for_no_further_copy_of_a_shard(tmp_path: Path) -> None:
    with start_with_dataset(tmp_path / "source", 2) as (node, _):
        node.import_bytes(b"small", "small", copies=2)
        node.import_bytes(b"inner", "folder/inner")
        with pytest.raises(Conflict):
            node.copy("images", "small")
        with pytest.raises(Conflict):  # It would enclose another name.
            node._start_call(None).send(CopyRequest(TaskQuery("images"), "folder", min_copies=2))
        assert node.stat("images").fewest_copies == 1
