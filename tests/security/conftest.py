"""Fixtures that provide a node to attack and check its health after each test."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from gossipcache.home.node_lock import parse_ready_line, read_running_node
from tests.e2e.cluster import Node, create_cluster, random_file
from tests.security.attacker import MIB, rss_bytes

MAX_MEMORY_GROWTH_BYTES = 48 * MIB
"""Maximum memory growth during one test, including socket buffers in use."""


@dataclass
class Target:
    """A node under attack and a friendly node that downloads a task from it."""

    victim: Node
    friend: Node
    directory: Path
    exports: int = 0

    @property
    def metrics_address(self) -> str:
        """The address of an HTTP server that anyone can reach."""
        running = read_running_node(self.victim.home)
        assert running is not None
        return parse_ready_line(running.ready)["metrics"]

    def assert_serving(self) -> None:
        """Assert that the friend can still download the task from the victim."""
        self.exports += 1
        path = self.directory / f"export-{self.exports}"
        self.friend.delete("precious", local=True, force=True)
        self.friend.export("precious", path)
        assert path.read_bytes() == (self.directory / "content").read_bytes()
        assert self.victim.is_running
        assert self.friend.is_running


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    folder = tmp_path_factory.mktemp("nodes")
    with create_cluster(folder) as cluster:
        victim = cluster.create_node()
        victim.use_fork_server = False
        victim.spawn(None, "--metrics", "127.0.0.1:0")
        victim.await_ready()
        friend = cluster.add()
        victim.expect_members(2)
        friend.expect_members(2)
        victim.import_file(random_file(folder / "content", MIB), "precious")
        friend.export("precious", folder / "export-0")
        target = Target(victim, friend, folder)
        target.assert_serving()
        yield target


@pytest.fixture
def target(pair: Target) -> Iterator[Target]:
    """Yield the nodes, then check that the victim still serves and its memory is bounded."""
    before = rss_bytes(pair.victim)
    yield pair
    pair.assert_serving()
    assert rss_bytes(pair.victim) - before < MAX_MEMORY_GROWTH_BYTES
