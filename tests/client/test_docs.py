"""Check that the library's documentation is complete, and that its examples run and type-check."""

import inspect
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import gossipcache
from gossipcache import AsyncCache, Cache
from gossipcache.model import results

ROOT = Path(__file__).parents[2]
PROGRAMS = re.findall(
    r"```python\n(.*?)```", (ROOT / "docs/how-to/python.md").read_text(), re.DOTALL
)
*STEPS, TESTS = PROGRAMS


def run(directory: Path, *arguments: str) -> str:
    environment = os.environ | {
        "GOSSIPCACHE_HOME": str(directory / "home"),
        "PYTHONPATH": str(ROOT),
    }
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=directory, env=environment, capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
def test_guide_examples_print_documented_output(tmp_path: Path) -> None:
    (tmp_path / "weights.bin").write_bytes(b"weights")
    try:
        printed = run(tmp_path, "-W", "error", "-c", "\n".join(STEPS)).splitlines()
    finally:
        run(tmp_path, "-m", "gossipcache", "node", "stop")
    expected = ["7", *re.findall(r"print\(error\.\w+\)  # (.*)", "".join(STEPS)), "model"]
    assert len(printed) == len(expected)
    for line, comment in zip(printed, expected, strict=True):
        assert re.fullmatch(".*".join(map(re.escape, comment.split("…"))), line)


@pytest.mark.slow
def test_guide_example_test_passes(tmp_path: Path) -> None:
    (tmp_path / "test_example.py").write_text(TESTS)
    # By default, pytest ends by deleting the files of earlier test runs, which can take minutes.
    basetemp = f"--basetemp={tmp_path / 'pytest'}"
    assert "1 passed" in run(tmp_path, "-m", "pytest", "-p", "no:cacheprovider", basetemp)


@pytest.mark.slow
def test_examples_pass_strict_mypy(tmp_path: Path) -> None:
    """Use this project's configuration, so that mypy can reuse its cache."""
    pytest.importorskip("mypy")
    files = []
    for number, program in enumerate(["\n".join(STEPS), TESTS]):
        files.append(tmp_path / f"program_{number}.py")
        files[-1].write_text(program)
    files.append(ROOT / "docs" / "examples" / "library.py")
    run(ROOT, "-m", "mypy", *map(str, files))


@pytest.mark.parametrize("method", [name for name in vars(Cache) if not name.startswith("_")])
def test_docstring_describes_every_argument(method: str) -> None:
    docstrings = f"{inspect.getdoc(Cache)}\n{inspect.getdoc(getattr(Cache, method))}"
    if method in ("import_bytes", "import_files"):  # Their docstrings refer to `import_file`.
        docstrings += str(inspect.getdoc(Cache.import_file))
    if method == "export_files":
        docstrings += str(inspect.getdoc(Cache.export))
    if method == "move":
        docstrings += str(inspect.getdoc(Cache.copy))
    for name in list(inspect.signature(getattr(Cache, method)).parameters)[1:]:
        assert re.search(rf"^ *\**{name}: \S", docstrings, re.MULTILINE), name


def test_async_cache_has_same_methods_as_cache() -> None:
    missing = {name for name in vars(Cache) if not name.startswith("_")} - set(vars(AsyncCache))
    assert missing == {"close"}
    assert inspect.signature(AsyncCache.get) == inspect.signature(Cache.get)
    assert all(getattr(gossipcache, name) for name in gossipcache.__all__)


def test_types_in_public_signatures_and_results_are_exported() -> None:
    reference = (ROOT / "docs/reference/api.md").read_text()
    named = set(re.findall(r"\w+", reference))
    structs = {name for name, item in vars(results).items() if inspect.isclass(item)}
    assert named & structs - {"GossipcacheError", "Callable", "Sequence"} <= set(
        gossipcache.__all__
    )


def test_importing_package_loads_nothing_else(tmp_path: Path) -> None:
    loaded = run(tmp_path, "-c", "import sys, gossipcache; print(*sys.modules)").split()
    assert not {"msgspec", "trio", "gossipcache.client"} & set(loaded)
