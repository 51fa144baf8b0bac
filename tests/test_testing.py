"""Clusters for the tests of users end, whatever happens to the test."""

from __future__ import annotations

import pickle
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from gossipcache import Cache
from gossipcache.errors import NodeUnreachable
from gossipcache.home.directory import Home
from gossipcache.testing import LocalNode, cluster
from tests.e2e.cluster import wait_until
from tests.fakes.served import served

PROGRAM = """
import signal
from gossipcache.testing import cluster
with cluster(nodes=2):
    print("ready", flush=True)
    signal.pause()
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    return tmp_path


def test_a_failed_test_leaves_nothing(folder: Path) -> None:
    def fail() -> None:
        with cluster(nodes=1) as (node,):
            node.import_bytes(b"data", "x")
            again = pickle.loads(pickle.dumps(node))
            assert type(again) is Cache
            assert again.read("x") == b"data"
            _ = 1 / 0

    with pytest.raises(ZeroDivisionError):
        fail()
    assert list(folder.iterdir()) == []


def test_a_killed_test_leaves_nothing(folder: Path) -> None:
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE) as program:
        assert program.stdout is not None
        assert program.stdout.readline() == b"ready\n"
        processes = subprocess.run(
            ["pgrep", "-f", str(folder)], capture_output=True, text=True, check=True
        ).stdout.split()
        assert len(processes) == 2
        program.send_signal(signal.SIGKILL)
    wait_until(
        lambda: not any(Path("/proc", one).exists() for one in processes), "the nodes have ended"
    )
    assert list(folder.iterdir()) == []


def test_a_node_that_cannot_start_says_why(folder: Path) -> None:
    with (
        pytest.raises(NodeUnreachable, match="quota"),
        cluster(settings={"store.quota_bytes": "much"}),
    ):
        pytest.fail("it started")
    assert list(folder.iterdir()) == []


def test_a_node_that_ends_at_the_last_step_of_its_start_is_told_with_its_cause(
    tmp_path: Path,
) -> None:
    home = Home(tmp_path / "home")
    with served(home):  # It answers already, as a node does before its gateway has started.
        home.log_path.write_text("cannot read the tokens")
        node = LocalNode(home.path, {})
        node._process = subprocess.Popen(["sleep", "0.1"])
        with pytest.raises(NodeUnreachable, match="cannot start the node: cannot read the tokens"):
            node._wait_until_ready()
        node.close()
