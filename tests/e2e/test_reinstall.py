"""A machine loses its home, and joins again under its old name and address."""

import re
import shutil
from pathlib import Path

import pytest

from tests.e2e.cluster import create_cluster, random_file, wait_until


@pytest.mark.slow
def test_hinted_command_restores_cluster_when_founder_is_reinstalled(tmp_path: Path) -> None:
    with create_cluster(tmp_path / "nodes") as cluster:
        founder, survivor = cluster.start(2)
        wait_until(lambda: len(founder.ring("model")["schedulers"]) == 2, "both keep records")
        founder.import_file(random_file(tmp_path / "model", 1000), "model", copies=2)
        founder.kill()
        shutil.rmtree(founder.home.path)
        founder.spawn(survivor.address, "--listen", founder.address)
        founder.await_ready()

        def find_hinted_commands() -> list[str]:
            return re.findall("(cluster forget .+?)'", survivor.run("members").stderr)

        # The warning pauses while the survivor consults the new member, so keep the first hint.
        commands: list[str] = []

        def collect_commands() -> bool:
            commands.extend(find_hinted_commands())
            return bool(commands)

        wait_until(collect_commands, "the old member is missed")
        assert survivor.run(*commands[0].split()).returncode == 0
        assert not find_hinted_commands()
        assert founder.run("stat", "model", "--consistent").returncode == 0
        wait_until(lambda: any(task["complete"] for task in founder.list()), "it has a copy again")
