"""End-to-end tests for upgrades."""

import json
import shutil
from pathlib import Path

import pytest

import gossipcache
from bench.directory_data import verify_copy
from gossipcache.errors import UnsupportedVersion
from gossipcache.requests import OverviewRequest
from tests.compatibility.installation import Installation, run_pair
from tests.e2e.cluster import Node, create_cluster, random_file, wait_until

PACKAGE = Path(gossipcache.__file__).parent
NEW_FIELDS = {
    "protocol/messages/membership.py": ["    digest: MemberListDigest"],
    "protocol/messages/records.py": ["    task_ids: TaskIdBatch"],
    # An array grows only at its end.
    "protocol/manifest.py": ["\n    @property\n    def blob("],
    "protocol/listing.py": ["\n\nclass DirectoryEntry(", "\n    def files("],
}
"""The simulated next version adds a field before each of these lines."""


def build_next_version(folder: Path) -> Path:
    """Create a copy of the package that sends and signs fields unknown to this version."""
    # Keep the bytecode, except for the temporary files that other processes are writing.
    shutil.copytree(PACKAGE, folder / "gossipcache", ignore=shutil.ignore_patterns("*.pyc.*"))
    for name, lines in NEW_FIELDS.items():
        path = folder / "gossipcache" / name
        text = path.read_text()
        for line in lines:
            assert line in text
            text = text.replace(line, f'    mood: str = "new mood"\n{line}', 1)
        path.write_text(text)
    return folder


@pytest.mark.slow
def test_directories_travel_both_ways_when_one_node_has_appended_fields(tmp_path: Path) -> None:
    source = tmp_path / "model"
    source.mkdir()
    random_file(source / "weights", 5 * 2**20)
    old = Installation(tmp_path / "old")
    new = Installation(tmp_path / "new", build_next_version(tmp_path / "next"))

    with run_pair(old, new):
        for name, writer, reader in (("from-old", old, new), ("from-new", new, old)):
            output = tmp_path / name
            (source / "config.json").write_text(name)
            writer.run("import", source, "-i", name)
            assert reader.read(f"{name}/config.json") == name.encode()
            reader.run("export", name, output)
            verify_copy(source, output)

            (source / "config.json").write_text("replaced")
            writer.run("import", source, "-i", name, "--replace")
            reader.run("gc", "--all")  # The update then has to compare the output.
            reader.run("export", name, output, "--overwrite")
            verify_copy(source, output)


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
        overview = old.client.send(OverviewRequest())
        assert [problem.hint for problem in overview.build_problems] == list_version_hints(old)
        assert len({member.build for member in overview.members}) == 2

        tls = folder / "gossipcache/net/tls.py"
        tls.write_text(tls.read_text().replace('"gossipcache/1"', '"gossipcache/2"'))
        upgrade()
        wait_until(lambda: "incompatible" in old.run("status").stdout, "a handshake has failed")
        doctor = old.run("doctor")
        assert f"FAIL build: cannot connect to {new.name}" in doctor.stdout
        assert "cluster forget" not in doctor.stdout + old.run("status").stderr
