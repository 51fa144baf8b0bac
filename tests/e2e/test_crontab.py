"""Compare the stand-in for `crontab` with the real command."""

import shutil
from pathlib import Path

import pytest

from bench.netns import create_network
from tests.admin.test_boot import CRONTAB_SCRIPT, OTHER_JOB

pytestmark = pytest.mark.slow


@pytest.mark.skipif(shutil.which("crontab") is None, reason="needs cron")
@pytest.mark.parametrize(
    "crontab", [["crontab"], ["sh", "-c", CRONTAB_SCRIPT, "crontab"]], ids=["real", "fake"]
)
def test_crontab_lists_what_was_last_written(tmp_path: Path, crontab: list[str]) -> None:
    with create_network(tmp_path, 1) as network:
        (machine,) = network.machines
        machine.run("mount", "-t", "tmpfs", "none", "/var/spool/cron")
        machine.run("mkdir", "/var/spool/cron/crontabs")

        assert "no crontab" in machine.run(*crontab, "-l", exit_code=1).stderr
        for table in (f"{OTHER_JOB}@reboot true 100\\% # marker\n", ""):
            machine.run("sh", "-c", 'printf %s "$0" | "$@" -', table, *crontab)
            assert machine.run(*crontab, "-l").stdout == table
