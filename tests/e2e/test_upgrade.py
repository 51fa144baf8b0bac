"""End-to-end test for a rolling upgrade."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import gossipcache
from tests.e2e.cluster import Node, create_cluster, random_file

PACKAGE = Path(gossipcache.__file__).parent
NEW_FIELDS = {
    "protocol/messages/membership.py": "    digest: Annotated",
    "protocol/messages/records.py": "    task_ids: TaskIdBatch",
    "protocol/manifest.py": "\n    @property\n    def blob(",  # An array grows only at its end.
}
"""The simulated next version adds a field before each of these lines."""


def build_next_version(folder: Path) -> Path:
    """Create a copy of the package that sends and signs fields unknown to this version."""
    # Keep the bytecode, except for the temporary files that other processes are writing.
    shutil.copytree(PACKAGE, folder / "gossipcache", ignore=shutil.ignore_patterns("*.pyc.*"))
    for name, line in NEW_FIELDS.items():
        path = folder / "gossipcache" / name
        text = path.read_text()
        assert line in text
        path.write_text(text.replace(line, f'    mood: str = "new mood"\n{line}', 1))
    return folder


def has_new_field(node: Node) -> bool:
    """Return whether the node has stored the unknown signed field intact."""
    files = [path for path in node.home.path.rglob("*") if path.is_file()]
    return any(b"mood" in path.read_bytes() for path in files)


@pytest.mark.slow
def test_exports_work_throughout_rolling_upgrade(tmp_path: Path) -> None:
    newer = {"PYTHONPATH": str(build_next_version(tmp_path / "next"))}
    source = random_file(tmp_path / "source", 100_000)

    def transfer(sender: Node, receiver: Node, cid: str) -> None:
        sender.import_file(source, cid, copies=2)
        receiver.export(cid, tmp_path / f"{cid} on {receiver.name}")
        assert (tmp_path / f"{cid} on {receiver.name}").read_bytes() == source.read_bytes()

    with create_cluster(tmp_path) as cluster:
        nodes = cluster.start(3)
        transfer(nodes[0], nodes[2], "before")
        for number, node in enumerate(nodes):
            node.kill()
            node.environment, node.use_fork_server = newer, False
            others = [each for each in nodes if each is not node]
            transfer(others[0], others[1], f"during {number}")
            cluster.restart(node)
            for each in nodes:
                each.expect_members(3)
            transfer(node, others[0], f"from new to others {number}")
            assert has_new_field(others[0])
            transfer(others[1], node, f"from others to new {number}")
        for node in nodes:
            node.export("before", tmp_path / f"after on {node.name}")
