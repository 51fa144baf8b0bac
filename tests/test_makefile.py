"""Tests for the Makefile."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
FAKE_PYTHON = """#!/bin/sh
case "$1 $2" in
"-c "*) exec "$REAL_PYTHON" -c "import sys; sys.version_info = $VERSION; $2" ;;
"-m venv") mkdir -p "$3/bin"; [ -L "$3/bin/python" ] || ln -s "$0" "$3/bin/python" ;;
esac
echo "$*" >>calls
[ "$2" != "$FAILING_MODULE" ]
"""
"""Logs the modules that it should run. Like `venv`, it links the interpreter before it fails."""


def run_make(
    checkout: Path,
    target: str,
    *,
    python: str = "python",
    version: tuple[int, int] = (3, 15),
    failing_module: str = "",
) -> list[str]:
    """Make `target` in `checkout` with `FAKE_PYTHON`, and return the calls that it logged."""
    interpreter, calls = checkout / python, checkout / "calls"
    interpreter.write_text(FAKE_PYTHON)
    interpreter.chmod(0o755)
    calls.write_text("")
    environment = {
        "PATH": os.environ["PATH"],
        "REAL_PYTHON": sys.executable,
        "VERSION": str(version),
        "FAILING_MODULE": failing_module,
    }
    command = ["make", "--file", str(ROOT / "Makefile"), target, f"PYTHON={interpreter}"]
    result = subprocess.run(command, cwd=checkout, env=environment, capture_output=True)
    assert result.returncode == (2 if failing_module else 0), result.stderr
    return calls.read_text().splitlines()


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    (tmp_path / "pyproject.toml").touch()
    (tmp_path / "constraints.txt").touch()
    return tmp_path


def test_help_lists_every_target() -> None:
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    output = subprocess.check_output(["make", "--no-print-directory", "help"], cwd=ROOT, text=True)
    assert [line.split()[0] for line in output.splitlines()] == targets


def test_environment_is_created_again_when_venv_has_failed(checkout: Path) -> None:
    run_make(checkout, ".venv/.installed", python="without-venv", failing_module="venv")

    calls = run_make(checkout, ".venv/.installed", python="with-venv")

    assert calls[0] == "-m venv .venv"
    assert (checkout / ".venv/bin/python").readlink().name == "with-venv"
    assert run_make(checkout, ".venv/.installed") == []


@pytest.mark.parametrize("failed", [".venv/.installed", ".venv/.installed-dev"])
def test_packages_are_unpacked_again_when_pip_has_failed(checkout: Path, failed: str) -> None:
    run_make(checkout, failed, failing_module="pip")

    repair, _ = run_make(checkout, ".venv/.installed-dev")
    (checkout / ".venv/.installed-dev").unlink()
    update, _ = run_make(checkout, ".venv/.installed-dev")

    assert "--ignore-installed" in repair
    assert "--ignore-installed" not in update


@pytest.mark.parametrize(("version", "is_pinned"), [((3, 15), True), ((3, 16), False)])
def test_versions_are_pinned_unless_python_is_newer_than_pins(
    checkout: Path, version: tuple[int, int], is_pinned: bool
) -> None:
    _, installation, _ = run_make(checkout, ".venv/.installed", version=version)
    assert ("constraints.txt" in installation) == is_pinned


def make_with_old_python3(checkout: Path) -> subprocess.CompletedProcess[str]:
    """Install the package where `python3` and `python3.15` are too old, and HOME is `checkout`."""
    for name in ("python3", "python3.15"):
        write_python(checkout / "bin" / name, (3, 11))
    environment = {
        "PATH": f"{checkout}/bin:{os.environ['PATH']}",
        "HOME": str(checkout),
        "REAL_PYTHON": sys.executable,
    }
    command = ["make", "--file", str(ROOT / "Makefile"), ".venv/.installed"]
    return subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True)


def write_python(path: Path, version: tuple[int, int]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(FAKE_PYTHON.replace("$VERSION", str(version)))
    path.chmod(0o755)


def test_python_of_readme_is_used_when_python3_is_too_old(checkout: Path) -> None:
    installed = checkout / ".venvs/gossipcache/bin/python"
    write_python(installed, (3, 15))
    assert make_with_old_python3(checkout).returncode == 0
    assert (checkout / ".venv/bin/python").readlink() == installed


@pytest.mark.parametrize(("has_old_venv", "advice"), [(False, "README"), (True, "make clean")])
def test_make_says_what_to_do_before_pip_runs_when_python_is_too_old(
    checkout: Path, has_old_venv: bool, advice: str
) -> None:
    if has_old_venv:
        write_python(checkout / ".venv/bin/python", (3, 11))
    result = make_with_old_python3(checkout)
    assert result.returncode == 2
    assert advice in result.stderr
    assert not (checkout / "calls").exists()
