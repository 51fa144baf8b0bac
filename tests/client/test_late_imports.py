"""A module that one thread is still importing must not break the calls of the others."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.embedded import EmbeddedDaemon

pytestmark = pytest.mark.slow

EVERY_CALL = """
import os, pathlib, sys
from gossipcache import Cache

cache = Cache(sys.argv[1], start=False)
with cache.open("large") as file:
    file.seek(3_000_000)
    assert len(file.read(4096)) == 4096
assert "gossipcache.client.library.stored_file" in sys.modules
os.mkdir("data")
pathlib.Path("data/file").write_text("file")
cache.import_file("data", exclude="*.tmp")
cache.import_file("data", "spread", spread=True)
cache.import_file("data/file", "folder/file")
cache.export("data", "out", include="file")
cache.export("data", "out", overwrite=True, delete=True)
cache.export("data", os.devnull)
cache.export_files([("folder/file", "file")])
cache.get("folder/")
cache.get("spread/")
assert not cache.list("missing/")
cache.get_or_create("created", pathlib.Path.mkdir)
assert "trio" not in sys.modules
"""
CALL_DURING_IMPORT = """
import sys
from concurrent.futures import ThreadPoolExecutor
from gossipcache import Cache

def read_in_other_thread(event, arguments):
    if event == "import" and arguments[0].startswith("trio.") and not contents:
        contents.append(None)
        with ThreadPoolExecutor() as pool:
            contents[0] = pool.submit(Cache(sys.argv[1], start=False).read, "small").result(30)

contents = []
sys.addaudithook(read_in_other_thread)
import trio
assert contents == [b"label"]
"""
FIRST_CALLS_AT_ONCE = """
import os, pathlib, sys, threading
from concurrent.futures import ThreadPoolExecutor
import gossipcache

def read_directly(cache, _):
    with cache.open("large") as file:
        file.seek(3_000_000)
        file.read(4096)

CALLS = [
    read_directly,
    lambda cache, name: cache.import_file("data", name, exclude="*.tmp"),
    lambda cache, name: cache.import_file("data", name, spread=True),
    lambda cache, name: cache.export("large", name),
    lambda cache, name: cache.export_files([("large", name)]),
    lambda cache, name: cache.get_or_create(name, pathlib.Path.mkdir),
    lambda cache, _: cache.get("large"),
    lambda cache, _: cache.read_many(["large"]),
    lambda cache, _: cache.status(),
] * 2

def call(number):
    start.wait()
    CALLS[number](gossipcache.Cache(sys.argv[1], start=False), f"name-{number}")

os.mkdir("data")
pathlib.Path("data/file").write_text("file")
sys.setswitchinterval(1e-5)
start = threading.Barrier(len(CALLS))
with ThreadPoolExecutor(len(CALLS)) as pool:
    list(pool.map(call, range(len(CALLS))))
"""


def test_first_calls_of_many_threads_load_their_modules_safely(daemon, tmp_path) -> None:
    daemon.put("large", os.urandom(2**22))
    command = [sys.executable, "-c", FIRST_CALLS_AT_ONCE, daemon.home.path]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=120)


def test_blocking_library_needs_no_trio(daemon: EmbeddedDaemon, tmp_path: Path) -> None:
    daemon.put("large", os.urandom(2**22))
    subprocess.run([sys.executable, "-c", EVERY_CALL, daemon.home.path], cwd=tmp_path, check=True)


def test_call_succeeds_when_other_thread_is_importing_trio(daemon: EmbeddedDaemon) -> None:
    daemon.put("small", b"label")
    subprocess.run([sys.executable, "-c", CALL_DURING_IMPORT, daemon.home.path], check=True)
