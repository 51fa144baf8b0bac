"""Tests for how the scripts reach a host."""

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import gossipcache
from gossipcache.ssh.shell import build_script_command
from gossipcache.system.build import compute_build_id


@pytest.mark.parametrize("name", ["launch.sh", "install.sh"])
def test_command_has_nothing_that_csh_or_fish_would_change(name: str) -> None:
    line = shlex.join(build_script_command(name))
    assert not any(text in line for text in ("\n", "!", "\\\\", "\\'"))


@pytest.mark.slow
def test_build_id_covers_the_scripts(tmp_path: Path) -> None:
    def compute_id_of_copy() -> str:
        code = "from gossipcache.system.build import *; print(compute_build_id(), end='')"
        return subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path, text=True)

    copy = tmp_path / "gossipcache"
    shutil.copytree(gossipcache.__path__[0], copy, ignore=shutil.ignore_patterns("__pycache__"))
    assert compute_id_of_copy() == compute_build_id()
    with open(copy / "ssh/scripts/launch.sh", "a") as script:
        script.write("\n")
    assert compute_id_of_copy() != compute_build_id()
