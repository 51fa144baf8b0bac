"""End-to-end tests for upgrades."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

import gossipcache
from gossipcache.errors import UnsupportedVersion
from tests.e2e.cluster import Node, create_cluster, random_file, wait_until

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


def list_version_hints(node: Node) -> list[str]:
    problems = json.loads(node.run("status", "--json").stdout)["problems"]
    return [problem["hint"] for problem in problems if problem["code"] == UnsupportedVersion.code]


@pytest.mark.slow
def test_status_and_doctor_report_other_build_and_incompatible_protocol(tmp_path: Path) -> None:
    folder = build_next_version(tmp_path / "next")
    with create_cluster(tmp_path) as cluster:
        old, new = cluster.start(2)
        assert list_version_hints(old) == []

        def upgrade() -> None:
            new.kill()
            new.environment, new.use_fork_server = {"PYTHONPATH": str(folder)}, False
            cluster.restart(new)

        upgrade()
        wait_until(lambda: bool(list_version_hints(old)), "the new build is known")
        assert "cluster add --upgrade" in list_version_hints(old)[0]
        assert f"but {new.name} runs" in old.run("doctor").stdout

        tls = folder / "gossipcache/net/tls.py"
        tls.write_text(tls.read_text().replace('"gossipcache/1"', '"gossipcache/2"'))
        upgrade()
        wait_until(lambda: "incompatible" in old.run("status").stdout, "a handshake has failed")
        doctor = old.run("doctor")
        assert f"FAIL build: cannot connect to {new.name}" in doctor.stdout
        assert "cluster forget" not in doctor.stdout + old.run("status").stderr
