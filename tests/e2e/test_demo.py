"""End-to-end test for `gossipcache demo`, which kills the importing node."""

import json
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_demo_succeeds_and_cleans_up(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "gossipcache", "--json", "demo", "--size", "9MiB"],
        capture_output=True, text=True, timeout=60, check=False, cwd=tmp_path,
        env={"PATH": "/usr/bin:/bin", "TMPDIR": str(tmp_path)},
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert result["identical"] is True
    assert result["size"] == 9 * 2**20
    assert "SIGKILL" in done.stderr
    assert list(tmp_path.iterdir()) == [], "nothing is left behind"
