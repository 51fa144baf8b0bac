"""Check that `Cache` works inside other programs, and leaves nothing running in them."""

import os
import subprocess
import sys
import venv
from pathlib import Path

import pytest
import trio

import gossipcache
from tests.embedded import EmbeddedDaemon

PRELUDE = """
import os, sys, threading
from pathlib import Path
from gossipcache import Cache
from gossipcache.errors import NotFound

cache = Cache(sys.argv[1], start=False)

def use_cache():
    Path("tree").mkdir()
    for name in "abc":
        Path("tree", name).write_text(name)
    cache.import_file("tree")
    cache.export("tree", "copy", sync=True)
    cache.import_files(["tree/a", "tree/b"])
    print(cache.get("a").read_text())
"""


def run_program(daemon: EmbeddedDaemon, directory: Path, program: str) -> str:
    command = [sys.executable, "-c", PRELUDE + program, str(daemon.home.path)]
    return subprocess.check_output(command, cwd=directory, text=True, timeout=60)


@pytest.mark.slow
def test_cache_leaves_no_thread_running(daemon: EmbeddedDaemon, tmp_path: Path) -> None:
    program = """
try:
    cache.export("missing", "output")
except NotFound:
    print(threading.active_count())
use_cache()
print(threading.active_count())
"""
    assert run_program(daemon, tmp_path, program).split() == ["1", "a", "1"]


@pytest.mark.slow
def test_cache_works_when_main_thread_has_ended(daemon: EmbeddedDaemon, tmp_path: Path) -> None:
    program = """
def outlive_main():
    threading.main_thread().join()
    use_cache()

threading.Thread(target=outlive_main).start()
"""
    assert run_program(daemon, tmp_path, program) == "a\n"


@pytest.mark.slow
def test_cache_starts_node_when_package_is_only_on_sys_path(tmp_path: Path) -> None:
    venv.create(tmp_path / "empty", symlinks=True)
    (tmp_path / "h11.py").write_text("raise SystemExit('the node imported a file of the user')")
    roots = [str(Path(path).parents[1]) for path in (gossipcache.__file__, trio.__file__)]
    program = f"import sys; sys.path += {roots}; import gossipcache; gossipcache.Cache().members()"
    environment = os.environ | {"GOSSIPCACHE_HOME": str(tmp_path / "home"), "PYTHONPATH": ""}
    try:
        command = [str(tmp_path / "empty/bin/python"), "-c", program]
        subprocess.run(command, cwd=tmp_path, env=environment, timeout=60, check=True)
    finally:
        stop = [sys.executable, "-P", "-m", "gossipcache", "node", "stop"]
        subprocess.run(stop, env=environment, check=False)


@pytest.mark.slow
def test_cache_starts_node_when_server_embeds_python(tmp_path: Path) -> None:
    """uWSGI sets `sys.executable` to its own binary."""
    program = "import sys, gossipcache; sys.executable = 'false'; gossipcache.Cache().members()"
    environment = os.environ | {"GOSSIPCACHE_HOME": str(tmp_path / "home")}
    try:
        subprocess.run([sys.executable, "-c", program], env=environment, timeout=60, check=True)
    finally:
        stop = [sys.executable, "-P", "-m", "gossipcache", "node", "stop"]
        subprocess.run(stop, env=environment, check=False)
