"""Upgrade two real nodes in turn from the previous release, whose code comes from Git."""

import subprocess
from pathlib import Path
from random import Random

import pytest

from bench.directory_data import verify_copy
from gossipcache.errors import Conflict
from tests.compatibility.homes import write_model
from tests.compatibility.installation import ROOT, Installation, run_pair
from tests.compatibility.releases import RELEASES_DIRECTORY

LAST_BUILD_THAT_SPREADS_FOLDERS = "de4ca6d6"


def run_git(*arguments: str | Path) -> str:
    """Return the output of a Git command, which is empty if it fails."""
    result = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=False)
    return result.stdout.decode().strip()


@pytest.fixture(autouse=True)
def require_history() -> None:
    if run_git("rev-parse", "--is-shallow-repository") != "false":
        pytest.skip("this needs a clone with its history")


def find_previous_release() -> str:
    """Return the last tag before this commit, or else the commit that has frozen the formats."""
    tag = run_git("describe", "--tags", "--abbrev=0", "--match", "v*", "HEAD^")
    return tag or run_git("log", "--reverse", "--format=%H", "--", RELEASES_DIRECTORY).split()[0]


def upgrade(machine: Installation) -> None:
    machine.source = ROOT
    machine.run("node", "restart")  # The new command has to stop the old node.


def extract_release(commit: str, directory: Path) -> None:
    archive = directory / "previous.tar"
    run_git("archive", "--output", archive, commit, "gossipcache")
    subprocess.run(["tar", "--extract", "--file", archive], cwd=directory, check=True)


def write_dataset(directory: Path, seed: int) -> Path:
    directory.mkdir(parents=True)
    for number in range(60):
        (directory / f"{number}").write_bytes(Random(100 * seed + number).randbytes(20_000))
    return directory


@pytest.mark.slow
def test_cluster_works_throughout_upgrade_from_previous_release(tmp_path: Path) -> None:
    extract_release(find_previous_release(), tmp_path)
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


@pytest.mark.slow
def test_old_node_neither_misreads_nor_damages_a_spread_directory(tmp_path: Path) -> None:
    extract_release(LAST_BUILD_THAT_SPREADS_FOLDERS, tmp_path)
    new, old = Installation(tmp_path / "new"), Installation(tmp_path / "old", tmp_path)
    versions = [write_dataset(tmp_path / f"{seed}/set", seed) for seed in range(2)]
    output = tmp_path / "output"

    def check_export(machine: Installation, name: str, version: int) -> None:
        machine.run("export", name, output, "--overwrite", "--checksum")
        verify_copy(versions[version], output)

    with run_pair(new, old):
        for version in versions:
            digest = new.run("import", "--spread", "--replace", version)["digest"]
        assert old.run("status")["node"]["store_bytes"] > 500_000
        for arguments in (["set"], ["set/7"], ["set", "--include=7"], ["set", "--digest", digest]):
            assert old.try_run("export", arguments[0], output, *arguments[1:]).returncode != 0
            assert not output.exists()
        assert old.try_run("export", "set", "-").stdout == ""

        old.run("gc", "--all")
        check_export(new, "set", 1)
        old.run("cp", "set", "kept")
        old.run("mv", "kept", "moved")
        new.run("delete", "set")
        new.run("gc", "--all")
        old.run("gc", "--all")
        check_export(new, "moved", 1)
        upgrade(old)
        check_export(old, "moved", 1)


@pytest.mark.slow
def test_folder_that_an_old_node_has_spread_stays_readable(tmp_path: Path) -> None:
    extract_release(LAST_BUILD_THAT_SPREADS_FOLDERS, tmp_path)
    first, second = (Installation(tmp_path / name, tmp_path) for name in ("first", "second"))
    dataset = write_dataset(tmp_path / "set", 0)
    with run_pair(first, second):
        first.run("import", "--spread", dataset)
        upgrade(first)
        upgrade(second)
        refusal = first.try_run("import", "--spread", "--replace", dataset)
        assert refusal.returncode == Conflict.exit_code
        second.run("gc", "--all")
        second.run("export", "set/", tmp_path / "output")
        verify_copy(dataset, tmp_path / "output")
