"""A real virtualenv works on another node."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import click
import pytest

from tests.e2e.cluster import create_cluster

pytestmark = pytest.mark.slow


def list_compiled_modules(virtualenv: Path) -> list[str]:
    """Import a package, and return the virtualenv's modules that Python had to compile for it."""
    command = [str(virtualenv / "bin/python"), "-IBv", "-c", "import click; print(click.__file__)"]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    assert result.stdout.startswith(str(virtualenv))
    # Python reports the path of a source file as it is, and that of a .pyc file in quotes.
    prefix = f"# code object from {virtualenv}"
    return [line for line in result.stderr.splitlines() if line.startswith(prefix)]


def test_virtualenv_runs_without_recompiling_when_imported_with_times(tmp_path: Path) -> None:
    source = tmp_path / "source"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", source], check=True)
    assert (source / "bin/python").is_symlink()
    (site_packages,) = source.glob("lib/*/site-packages")
    shutil.copytree(Path(click.__file__).parent, site_packages / "click")
    for path in site_packages.rglob("*.py"):
        os.utime(path, (10**9, 10**9))
    compile_all = ["-m", "compileall", "-qf", "--invalidation-mode=timestamp", str(site_packages)]
    subprocess.run([source / "bin/python", "-I", *compile_all], check=True)

    with create_cluster(tmp_path) as cluster:
        sender, receiver = cluster.start(2)
        for name, flags in (("with-times", ["--times"]), ("without-times", [])):
            imported = sender.run("import", "-i", name, str(source), *flags)
            assert imported.returncode == 0, imported.stderr
            receiver.export(name, tmp_path / name)
    shutil.rmtree(source)

    assert list_compiled_modules(tmp_path / "with-times") == []
    assert list_compiled_modules(tmp_path / "without-times") != []
