"""End-to-end tests for `watch` and `follow`."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from gossipcache import Cache
from gossipcache.model.results import PinnedTask
from tests.e2e.cluster import (
    LARGE_FILE_BYTES,
    MANY_SMALL_PIECES,
    Node,
    create_cluster,
    random_file,
    throttle_uploads,
    wait_until,
)

pytestmark = pytest.mark.slow


def test_watch_runs_command_for_each_version_across_node_restart(tmp_path: Path) -> None:
    with create_cluster(tmp_path / "nodes") as cluster:
        here, there = cluster.start(2)
        file, seen = tmp_path / "file", tmp_path / "seen"
        command = [sys.executable, "-m", "gossipcache", "--home", str(there.home.path), "--quiet"]
        command += ["watch", "model", "-t", "latest", "--exec", f'echo "$DIGEST" >> "{seen}"']
        watching = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        told = []
        try:
            for version in ("one", "two", "three"):
                if version == "three":
                    there.kill()
                file.write_text(version)
                told.append(here.import_file(file, "model", tag="latest", replace=True)["digest"])
                if version == "three":
                    cluster.restart(there)
                wait_until(lambda: seen.exists() and seen.read_text().split() == told, "it ran")
        finally:
            os.kill(watching.pid, signal.SIGINT)
            output, errors = watching.communicate()
        assert (watching.returncode, errors) == (130, "")
        assert [line.split()[-1] for line in output.splitlines()] == told


def test_watch_for_missing_name_survives_node_restart(tmp_path: Path) -> None:
    with create_cluster(tmp_path / "nodes") as cluster:
        (node,) = cluster.start(1)
        command = [sys.executable, "-m", "gossipcache", "--home", str(node.home.path), "watch", "x"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as watching:
            assert watching.stdout is not None
            assert watching.stderr is not None
            assert watching.stderr.readline().startswith(b"waiting for content")
            node.kill()
            cluster.restart(node)
            digest = node.import_file(random_file(tmp_path / "file", 10), "x")["digest"]
            assert watching.stdout.readline().decode().split()[-1:] == [digest]
            watching.terminate()


def test_pin_catches_up_after_being_killed(tmp_path: Path) -> None:
    def run(*words: str) -> str:
        command = [sys.executable, "-m", "gossipcache", "--home", str(there.home.path), *words]
        done = subprocess.run(
            command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=True
        )
        return done.stdout

    def publish(text: str) -> str:
        file.write_text(text)
        return str(here.import_file(file, "model", tag="latest", replace=True)["digest"])

    file = tmp_path / "file"
    with create_cluster(tmp_path / "nodes") as cluster:
        here, there = cluster.start(2)
        cache = Cache(there.home.path)
        out = run("pin", "model", "-t", "latest")
        assert out.startswith("pinned model (tag latest)\nwaiting for content: ")
        digest = publish("one")
        assert "-t latest" in run("pin", "model")
        run("unpin", "model")
        complete = (PinnedTask("model", "latest", "complete", digest, size=3, network_bytes=3),)
        wait_until(lambda: cache.pins() == complete, "the first content is here")
        there.kill()
        digest = publish("two")
        cluster.restart(there)
        complete = (PinnedTask("model", "latest", "complete", digest, size=3, network_bytes=3),)
        wait_until(lambda: cache.pins() == complete, "the second content is here")
        row = run("pin", "--list").splitlines()[-1].split()
        assert [*row[:3], row[-1]] == ["model", "latest", "complete", digest]
        here.kill()
        assert cache.read("model", "latest") == b"two"
        run("unpin", "model", "-t", "latest")
        assert cache.pins() == ()


def test_pins_skip_intermediate_versions(tmp_path: Path) -> None:
    """Each follower finishes the version it has started and then fetches the latest."""

    def publish() -> None:
        file = random_file(tmp_path / "file", LARGE_FILE_BYTES)
        newest.append(here.import_file(file, "model", replace=True)["digest"])

    def has_begun(node: Node) -> bool:
        return node.metric("pieces_received") > 0

    def has_newest(cache: Cache) -> bool:
        [task] = cache.pins()
        return (task.state, task.digest) == ("complete", newest[-1])

    newest: list[str] = []
    with create_cluster(tmp_path / "nodes", MANY_SMALL_PIECES) as cluster:
        here, *followers = cluster.start(4)
        caches = [Cache(node.home.path) for node in followers]
        for cache in caches:
            cache.pin("model")
        with throttle_uploads(*cluster.nodes):
            publish()
            for node in followers:
                wait_until(partial(has_begun, node), "all have begun")
            for _ in range(5):
                publish()
        wait_until(lambda: all(map(has_newest, caches)), "all have the newest")
        for node in followers:
            assert node.metric("received_bytes_piece") < 3 * LARGE_FILE_BYTES
