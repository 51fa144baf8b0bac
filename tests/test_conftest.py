"""Tests of the fixtures that apply to every test."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.cpu_times import measure_cpu_s

ROOT = Path(__file__).parent.parent
MODULE = """
import pytest

@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    path = tmp_path_factory.mktemp("shared") / f"{__name__}.shared"
    path.touch()
    yield
    assert path.exists()

def test_write(shared, tmp_path):
    (tmp_path / f"{__name__}.own").touch()
    assert __name__ != "test_failing"
"""


@pytest.mark.slow
def test_run_leaves_only_the_files_of_a_module_that_failed(tmp_path: Path) -> None:
    modules = [tmp_path / f"test_{name}.py" for name in ("earlier", "failing", "later")]
    for module in modules:
        module.write_text(MODULE)
    base = tmp_path / "base"
    options = ["-p", "tests.conftest", f"--rootdir={tmp_path}", f"--basetemp={base}"]

    command = [sys.executable, "-m", "pytest", *options, *map(str, modules)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert "1 failed, 2 passed in" in result.stdout
    left = {path.name for path in base.glob("*/test_*")}
    assert left == {"test_failing.own", "test_failing.shared"}
    assert len(list(base.glob("test_write[0-9]"))) == len(modules)


@pytest.mark.slow
def test_cpu_time_includes_a_running_grandchild():
    program = "import sys, time\nwhile time.process_time() < 0.2: pass\nprint(flush=True); input()"
    command = ["sh", "-c", '"$@"; :', "sh", sys.executable, "-c", program]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
        shell.stdout.readline()
        assert measure_cpu_s(shell.pid) >= 0.18  # The kernel rounds two times down to 10 ms.
        shell.communicate(b"\n")
