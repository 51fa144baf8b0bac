"""Patches between versions on real processes, as the CLI, the library and the API report them."""

import json
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from gossipcache import Cache
from gossipcache.model.results import Progress
from gossipcache.model.units import format_size
from gossipcache.node.fetch.patch_fetch import STALL_TIMEOUT_S
from gossipcache.requests import FetchRequest, TaskQuery
from tests.control import call_api
from tests.e2e.cluster import BackgroundCall, Node, create_cluster, throttle_uploads, wait_until
from tests.fakes.python import hide_zstandard

pytestmark = pytest.mark.slow

SIZE = 20 * 2**20
DOWNLOAD_RATE = "100MiB/s"
"""Low enough for a patch to be faster than a download."""


@cache
def make_training_step() -> tuple[bytes, bytes]:
    """Return bf16 weights before and after a step that changes 1.5% of them."""
    rng = np.random.default_rng(0)
    weights = rng.standard_normal(SIZE // 2, np.float32) * np.float32(0.02)
    old = (weights.view(np.uint32) >> 16).astype(np.int32)
    steps = rng.choice([-1, 0, 1], len(old), p=[0.0075, 0.985, 0.0075])
    return old.astype("<u2").tobytes(), (old + steps).astype("<u2").tobytes()


def run_text(node: Node, *words: str) -> str:
    result = node.run(*words)
    assert result.returncode == 0, result.stderr
    return result.stdout


def run_json(node: Node, *words: str) -> Any:
    result = node.run("--json", *words)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def publish(node: Node, path: Path, content: bytes, name: str = "model") -> str:
    """Write `content` to `path`, import it or the directory `name`, and return the digest."""
    path.write_bytes(content)
    source = path.parent if path.parent.name == name else path
    return str(run_json(node, "import", "--replace", "-i", name, str(source))["digest"])


def wait_for_version(follower: Node, digest: str) -> None:
    def is_complete() -> bool:
        [task] = call_api(follower.client, "GET", "/v1/pins")["entries"]
        return (task["state"], task["digest"]) == ("complete", digest)

    wait_until(is_complete, "the follower has the version")


def measure_store_bytes(node: Node) -> int:
    return int(run_json(node, "status")["node"]["store_bytes"])


def test_replace_transfers_only_patch_and_delete_frees_it(tmp_path: Path) -> None:
    old, new = make_training_step()
    source, output = tmp_path / "weights", tmp_path / "output"
    with create_cluster(tmp_path) as cluster:
        publisher, exporter, follower = nodes = cluster.start(3)
        for node in (exporter, follower):
            node.limit(download_rate=DOWNLOAD_RATE)
        run_json(follower, "pin", "model")
        first = publish(publisher, source, old)
        assert run_json(exporter, "export", "model", str(output))["network_bytes"] == SIZE
        wait_for_version(follower, first)

        second = publish(publisher, source, new)
        result = run_json(exporter, "export", "model", str(output), "--overwrite")
        patch_bytes = result["network_bytes"]
        assert 0 < patch_bytes < 0.02 * SIZE
        assert (result["size"], output.read_bytes() == new) == (SIZE, True)
        wait_for_version(follower, second)
        [followed] = run_json(follower, "pin", "--list")["entries"]
        assert (followed["size"], followed["network_bytes"]) == (SIZE, patch_bytes)
        expected = f"20.0 MiB, {format_size(patch_bytes)} transferred"
        assert expected in run_text(follower, "pin", "--list")
        run_json(follower, "export", "model", str(output), "--overwrite", "--local")
        assert output.read_bytes() == new

        for node in nodes:
            for words in (["ls"], ["ls", "--local"]):
                tasks = run_json(node, *words)["entries"]
                assert {(task["name"], task["size"]) for task in tasks} == {("model", SIZE)}
            versions = run_json(node, "history", "model")["versions"]
            assert sorted(item["digest"] for item in versions) == sorted([first, second])

        run_json(publisher, "delete", "model")
        wait_until(lambda: not any(map(measure_store_bytes, nodes)), "all stores are empty")


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    with create_cluster(tmp_path_factory.mktemp("pair")) as cluster:
        nodes = cluster.start(2)
        nodes[1].limit(download_rate=DOWNLOAD_RATE)
        yield nodes


def export_by(interface: str, node: Node, name: str, output: Path) -> int:
    """Export `name` through one interface, and return the `network_bytes` that it reports."""
    match interface:
        case "directory":
            return int(run_json(node, "export", name, str(output))["network_bytes"])
        case "selection":
            result = run_json(node, "export", name, str(output), "--include", "*.bin")
            return int(result["network_bytes"])
        case "stream":
            return int(run_json(node, "export", name, "/dev/null")["network_bytes"])
        case "fetch":
            with node.client.open_fetch(FetchRequest(TaskQuery(name)), None) as (result, *_):
                return result.network_bytes
    with Cache(node.home.path) as client:
        if interface == "library":
            return client.export(name, output).network_bytes
        [item] = client.export_files([(name, output)])
        return item.network_bytes


@pytest.mark.parametrize(
    "interface", ["directory", "selection", "stream", "fetch", "library", "batch"]
)
def test_export_reports_patch_bytes(pair: list[Node], tmp_path: Path, interface: str) -> None:
    publisher, node = pair
    old, new = (interface.encode() + content for content in make_training_step())
    source = tmp_path / (interface if interface in ("directory", "selection") else "in") / "w.bin"
    source.parent.mkdir()
    publish(publisher, source, old, interface)
    node.export(interface, tmp_path / "old", sync=True)
    publish(publisher, source, new, interface)
    before = node.metric("patch_bytes_received")
    network_bytes = export_by(interface, node, interface, tmp_path / "new")
    assert 0 < network_bytes == node.metric("patch_bytes_received") - before < 0.02 * SIZE


def test_progress_counts_patch_and_content_in_separate_phases(
    pair: list[Node], tmp_path: Path
) -> None:
    publisher, node = pair
    old, new = (b"progress" + content for content in make_training_step())
    publish(publisher, tmp_path / "weights", old, "progress")
    node.export("progress", tmp_path / "old", sync=True)
    publish(publisher, tmp_path / "weights", new, "progress")
    events: list[Progress] = []

    def record(event: Progress) -> None:
        events.append(event)
        if event.phase == "patch":
            publisher.limit(upload_rate="none")

    with Cache(node.home.path) as client, throttle_uploads(publisher):
        result = client.export("progress", tmp_path / "new", progress=record)
    totals = {(event.phase, event.total_bytes) for event in events if event.phase != "verify"}
    assert totals == {("patch", result.network_bytes), ("export", len(new))}
    assert sum(events[-1].sources.values()) == result.network_bytes


@pytest.mark.parametrize(
    ("outage", "flags"), [("freeze", []), ("restart", ["--include", "*.bin"])], ids=["all", "some"]
)
def test_export_of_directory_keeps_patch_when_only_holder_has_outage(
    tmp_path: Path, outage: str, flags: list[str]
) -> None:
    old, new = make_training_step()
    source, output = tmp_path / "model" / "w.bin", tmp_path / "output"
    source.parent.mkdir()
    words = ["export", "model", str(output), "--overwrite", "--sync", *flags]
    with create_cluster(tmp_path) as cluster:
        publisher, node = cluster.start(2)
        node.limit(download_rate=DOWNLOAD_RATE)
        publish(publisher, source, old)
        run_json(node, *words)
        publish(publisher, source, new)
        publisher.limit(upload_rate="64KiB/s")
        export = BackgroundCall(lambda: run_json(node, *words))
        wait_until(lambda: node.metric("patch_bytes_received") > 0, "the patch starts to arrive")
        if outage == "freeze":
            publisher.freeze()
            time.sleep(1.5 * STALL_TIMEOUT_S)
            publisher.thaw()
        else:
            publisher.kill()
            cluster.restart(publisher)
        assert not export.is_done
        publisher.limit(upload_rate="none")
        assert export.result()["network_bytes"] < 0.02 * SIZE
        assert (output / "w.bin").read_bytes() == new


def test_export_downloads_everything_when_patches_are_disabled(tmp_path: Path) -> None:
    with create_cluster(tmp_path) as cluster:
        publisher, node = cluster.add(), cluster.create_node()
        run_json(node, "config", "set", "transfer.patches", "false")
        cluster.restart(node)
        publisher.expect_members(2)
        node.limit(download_rate=DOWNLOAD_RATE)
        for content in make_training_step():
            publish(publisher, tmp_path / "weights", content)
            result = node.export("model", tmp_path / "output", overwrite=True, sync=True)
            assert result["network_bytes"] == SIZE
        assert publisher.metric("patches_created") == 0


def test_new_tag_transfers_only_patch(pair: list[Node], tmp_path: Path) -> None:
    publisher, node = pair
    source, transferred = tmp_path / "weights", []
    for tag, content in zip(("v1", "v2"), make_training_step(), strict=True):
        source.write_bytes(b"tagged" + content)
        run_json(publisher, "import", "-i", "tagged", "-t", tag, str(source))
        result = run_json(node, "export", "tagged", "-t", tag, str(tmp_path / tag), "--sync")
        assert (tmp_path / tag).read_bytes() == b"tagged" + content
        transferred.append(result["network_bytes"])
    assert 0 < transferred[1] < 0.02 * transferred[0]


def test_export_prints_saving(pair: list[Node], tmp_path: Path) -> None:
    publisher, node = pair
    words = ["export", "text", str(tmp_path / "output"), "--overwrite", "--sync"]
    outputs = []
    for content in make_training_step():
        publish(publisher, tmp_path / "weights", content, "text")
        outputs.append(run_text(node, *words))
    (tmp_path / "output").unlink()
    first, patched, cached = *outputs, run_text(node, *words)
    assert "transferred" not in first + cached
    assert ": 20.0 MiB, " in patched
    assert " KiB transferred in " in patched
    assert patched.endswith(" MiB already on this machine\n")
    assert cached.endswith("  20.0 MiB already cached\n")


def test_versions_travel_both_ways_when_one_node_lacks_zstandard(tmp_path: Path) -> None:
    old, new = make_training_step()
    source, output = tmp_path / "weights", tmp_path / "output"
    with create_cluster(tmp_path) as cluster:
        publisher, follower = cluster.start(2)
        plain = cluster.create_node()
        plain.use_fork_server = False
        plain.environment = {**plain.environment, "PYTHONPATH": hide_zstandard(tmp_path)}
        plain.spawn(publisher.address)
        plain.await_ready()
        for node in cluster.nodes:
            node.expect_members(3)
            node.limit(download_rate=DOWNLOAD_RATE, upload_rate="20MiB/s")
        for content in (old, new):
            publish(publisher, source, content)
            run_text(follower, "export", "model", str(tmp_path / "followed"), "--overwrite")
            output.unlink(missing_ok=True)
            result = run_json(plain, "export", "model", str(output))
            assert output.read_bytes() == content
            assert result["wire_bytes"] == result["network_bytes"] == SIZE
        assert publisher.metric("patches_created") == 1

        publish(plain, source, old)
        run_text(follower, "export", "model", str(output), "--overwrite")
        assert output.read_bytes() == old
