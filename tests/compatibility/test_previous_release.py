"""Upgrade two real nodes in turn from the previous release, whose code comes from Git."""

import subprocess
from pathlib import Path

import pytest

from bench.directory_data import verify_copy
from tests.compatibility.homes import write_model
from tests.compatibility.installation import ROOT, Installation, run_pair
from tests.compatibility.releases import RELEASES_DIRECTORY


def run_git(*arguments: str | Path) -> str:
    """Return the output of a Git command, which is empty if it fails."""
    result = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=False)
    return result.stdout.decode().strip()


def find_previous_release() -> str:
    """Return the last tag before this commit, or else the commit that has frozen the formats."""
    if run_git("rev-parse", "--is-shallow-repository") != "false":
        pytest.skip("this needs a clone with its history")
    tag = run_git("describe", "--tags", "--abbrev=0", "--match", "v*", "HEAD^")
    return tag or run_git("log", "--reverse", "--format=%H", "--", RELEASES_DIRECTORY).split()[0]


def upgrade(machine: Installation) -> None:
    machine.source = ROOT
    machine.run("node", "restart")  # The new command has to stop the old node.


@pytest.mark.slow
def test_cluster_works_throughout_upgrade_from_previous_release(tmp_path: Path) -> None:
    archive = tmp_path / "previous.tar"
    run_git("archive", "--output", archive, find_previous_release(), "gossipcache")
    subprocess.run(["tar", "--extract", "--file", archive], cwd=tmp_path, check=True)
    first, second = (Installation(tmp_path / name, tmp_path) for name in ("first", "second"))
    versions = [write_model(tmp_path / f"{number}/model", number) for number in range(3)]

    def check_export(machine: Installation, version: int, *options: str) -> None:
        output = machine.home.with_suffix(".model")
        machine.run("export", "model", output, "--overwrite", *options)
        verify_copy(versions[version], output)

    with run_pair(first, second):
        first.run("import", versions[0])
        check_export(second, 0)

        upgrade(first)
        check_export(first, 0, "--local")
        first.run("import", versions[1], "--replace")
        check_export(second, 1, "--consistent")
        second.run("import", versions[2], "--replace")
        check_export(first, 2, "--consistent")

        upgrade(second)
        check_export(second, 2, "--local")
        second.run("rollback", "model")
        check_export(first, 1, "--consistent")
        first.run("delete", "model")
        assert second.run("ls")["entries"] == []
