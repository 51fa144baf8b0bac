"""End-to-end tests for `follow` and `pin`."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from gossipcache import Cache
from gossipcache.model.results import PinnedEntry
from tests.e2e.cluster import (
    LARGE_FILE_BYTES,
    MANY_SMALL_PIECES,
    Node,
    create_cluster,
    random_file,
    throttle_uploads,
    wait_until,
)
from tests.embedded import EmbeddedDaemon

pytestmark = pytest.mark.slow


@contextmanager
def follow(node: Node, *words: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "gossipcache", "--home", str(node.home.path), "follow", *words]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def test_follow_runs_command_for_each_version_across_node_restart(tmp_path: Path) -> None:
    with create_cluster(tmp_path / "nodes") as cluster:
        here, there = cluster.start(2)
        file, seen = tmp_path / "file", tmp_path / "seen"
        command = [sys.executable, "-m", "gossipcache", "--home", str(there.home.path), "--quiet"]
        command += ["follow", "model", "-t", "latest", "--exec", f'echo "$DIGEST" >> "{seen}"']
        following = subprocess.Popen(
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
            os.kill(following.pid, signal.SIGINT)
            output, errors = following.communicate()
        assert (following.returncode, errors) == (130, "")
        history = Cache(here.home.path).history("model", "latest").versions
        assert [int(line.split()[0]) for line in output.splitlines()] == [
            item.version for item in history
        ]


def test_follow_survives_node_restart_when_name_is_missing(tmp_path: Path) -> None:
    with create_cluster(tmp_path / "nodes") as cluster:
        (node,) = cluster.start(1)
        with follow(node, "x") as following:
            assert following.stdout is not None
            assert following.stderr is not None
            assert following.stderr.readline().startswith("waiting for content")
            node.kill()
            cluster.restart(node)
            version = node.import_file(random_file(tmp_path / "file", 10), "x")["version"]
            assert following.stdout.readline().split()[0] == str(version)


def test_follow_updates_directory_before_it_runs_command(tmp_path: Path) -> None:
    source, output, seen = tmp_path / "source", tmp_path / "output", tmp_path / "seen"
    source.mkdir()
    seen.touch()
    with create_cluster(tmp_path / "nodes") as cluster:
        here, there = cluster.start(2)
        cache = Cache(here.home.path)
        record_and_fail = f'test "$NAME" = data && ls "{output}" >> "{seen}"; false'
        with follow(there, "data", str(output), "--delete", "--exec", record_and_fail):
            (source / "one").write_text("1")
            cache.import_file(source, "data")
            wait_until(lambda: seen.read_text() == "one\n", "it ran")
            cache.delete("data")
            (source / "one").rename(source / "two")
            cache.import_file(source, "data")
            wait_until(lambda: seen.read_text() == "one\ntwo\n", "it ran again")


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGTERM])
def test_follow_completes_path_when_node_restarts_during_download(
    tmp_path: Path, signum: int
) -> None:
    source = random_file(tmp_path / "source", LARGE_FILE_BYTES)
    output, seen = tmp_path / "output", tmp_path / "seen"
    output.write_text("old")
    seen.touch()
    with create_cluster(tmp_path / "nodes", MANY_SMALL_PIECES) as cluster:
        here, there = cluster.start(2)
        with follow(there, "model", str(output), "--exec", f'echo $DIGEST >> "{seen}"') as process:
            with throttle_uploads(here):
                digest = here.import_file(source, "model")["digest"]
                wait_until(lambda: there.metric("pieces_received") > 0, "it has begun")
                os.kill(there.pid, signum)
                wait_until(lambda: not there.is_running, "it has stopped")
            assert (output.read_text(), seen.read_text()) == ("old", "")
            cluster.restart(there)
            wait_until(lambda: seen.read_text().split() == [digest], "it ran")
            process.send_signal(signal.SIGINT)
            printed, _ = process.communicate()
        assert (process.returncode, len(printed.splitlines())) == (130, 1)
        assert output.read_bytes() == source.read_bytes()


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
        complete = (PinnedEntry("model", "latest", "complete", digest, size=3, network_bytes=3),)
        wait_until(lambda: cache.pins() == complete, "the first content is here")
        there.kill()
        digest = publish("two")
        cluster.restart(there)
        complete = (PinnedEntry("model", "latest", "complete", digest, size=3, network_bytes=3),)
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


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_follow_warns_about_slow_command_and_ends_its_children(
    daemon: EmbeddedDaemon, signum: int
) -> None:
    daemon.put("model", b"content")
    script = "from gossipcache import __main__; import gossipcache.cli.follow as follow; "
    script += "follow.SLOW_COMMAND_S = follow.TERMINATION_GRACE_S = 0.05; exit(__main__.main())"
    hook = "trap '' TERM INT HUP; sleep 60 & echo started; wait"
    command = [sys.executable, "-c", script, "--home", str(daemon.home.path), "follow", "model"]
    pipe = subprocess.PIPE
    with subprocess.Popen([*command, "--exec", hook], stdout=pipe, stderr=pipe, text=True) as child:
        assert child.stdout is not None
        assert child.stderr is not None
        assert "started\n" in child.stdout
        warnings = [child.stderr.readline() for _ in range(2)]
        child.send_signal(signum)
        child.communicate(timeout=20)  # The pipes stay open while `sleep` lives.
    assert child.returncode == 130
    assert all(hook in warning for warning in warnings)


def test_follow_keeps_what_it_excludes(tmp_path: Path) -> None:
    for path in ("source/train.py", "clone/train.py", "clone/old.py", "clone/.git/HEAD"):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(path)
    clone, seen = tmp_path / "clone", tmp_path / "seen"
    with create_cluster(tmp_path / "nodes") as cluster:
        here, there = cluster.start(2)
        here.import_file(tmp_path / "source", "project")
        options = "--delete", "--exclude", ".git", "--exec", f"touch {seen}"
        with follow(there, "project", str(clone), *options):
            wait_until(seen.exists, "it has written a version")
    assert sorted(os.listdir(clone)) == [".git", "train.py"]
    assert (clone / "train.py").read_text() == "source/train.py"
