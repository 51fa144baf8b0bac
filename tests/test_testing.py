"""Tests that `gossipcache.testing.cluster` cleans up however the test ends."""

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
from tests.embedded import EmbeddedDaemon

PROGRAM = """
import signal
from gossipcache.testing import cluster
with cluster(nodes=2):
    print("ready", flush=True)
    signal.pause()
"""


@pytest.fixture(scope="module")
def forked_nodes() -> None:
    """Start nodes as users do, without the fork server."""


@pytest.fixture(autouse=True)
def temp_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    return tmp_path


@pytest.mark.slow
def test_cluster_cleans_up_when_test_fails(temp_root: Path) -> None:
    def fail() -> None:
        with cluster(nodes=1) as (node,):
            node.import_bytes(b"data", "x")
            unpickled = pickle.loads(pickle.dumps(node))
            assert type(unpickled) is Cache
            assert unpickled.read("x") == b"data"
            _ = 1 / 0

    with pytest.raises(ZeroDivisionError):
        fail()
    assert list(temp_root.iterdir()) == []


@pytest.mark.slow
def test_cluster_cleans_up_when_test_is_killed(temp_root: Path) -> None:
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE) as program:
        assert program.stdout is not None
        assert program.stdout.readline() == b"ready\n"
        processes = subprocess.run(
            ["pgrep", "-f", str(temp_root)], capture_output=True, text=True, check=True
        ).stdout.split()
        assert len(processes) == 2
        program.send_signal(signal.SIGKILL)
    wait_until(
        lambda: not any(Path("/proc", pid).exists() for pid in processes), "the nodes have exited"
    )
    assert list(temp_root.iterdir()) == []


@pytest.mark.slow
def test_cluster_reports_cause_when_node_cannot_start(temp_root: Path) -> None:
    with (
        pytest.raises(NodeUnreachable, match="quota"),
        cluster(settings={"store.quota_bytes": "much"}),
    ):
        pytest.fail("it started")
    assert list(temp_root.iterdir()) == []


@pytest.mark.slow
def test_cluster_reports_cause_when_node_exits_late_in_startup(
    tmp_path: Path,
) -> None:
    home = Home(tmp_path / "home")
    with EmbeddedDaemon(home):  # A node responds before its gateway has started.
        home.log_path.write_text("cannot read the tokens")
        node = LocalNode(home.path, {})
        node._process = subprocess.Popen(["sleep", "0.1"])
        with pytest.raises(NodeUnreachable, match="cannot start the node: cannot read the tokens"):
            node._wait_until_ready()
        node.close()
