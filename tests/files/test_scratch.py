"""Tests that the temporary files of killed commands are removed, and no others."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch

import pytest

from gossipcache.files.scratch import register_scratch, remove_abandoned_scratch
from gossipcache.home.directory import Home
from gossipcache.home.file_lock import FileLock
from tests.embedded import DOWNLOADED_BYTES, EmbeddedDaemon

PRELUDE = """
import os, sys
from gossipcache import Cache
from gossipcache.files.atomic_write import StagedOutput
cache, output = Cache(sys.argv[1]), sys.argv[2]
die = lambda *_arguments, **_options: os.kill(os.getpid(), 9)
"""
KILLED_PROGRAMS = {
    "once": "cache.get_or_create('new', lambda path: die(path.write_bytes(bytes(9999))))",
    "export": "StagedOutput.commit = die; cache.export('file', output + '/file')",
    "update": "StagedOutput.commit = die; cache.export('directory', output, overwrite=True)",
}


@pytest.mark.slow
@pytest.mark.parametrize("program", KILLED_PROGRAMS)
def test_gc_removes_scratch_when_command_was_killed(
    daemon: EmbeddedDaemon, tmp_path: Path, program: str
) -> None:
    source, output = tmp_path / "source", tmp_path / "output"
    for directory in (source, output):
        (directory / "inner").mkdir(parents=True)
        (directory / "inner" / "file").write_bytes(os.urandom(DOWNLOADED_BYTES))
    daemon.cache.import_file(source, "directory")
    daemon.put("file", os.urandom(DOWNLOADED_BYTES))
    before = set(output.rglob("*"))
    code = PRELUDE + KILLED_PROGRAMS[program]
    command = [sys.executable, "-c", code, str(daemon.home.path), str(output)]
    killed = subprocess.run(command, env=os.environ | {"TMPDIR": str(output)}, check=False)
    assert killed.returncode == -signal.SIGKILL

    assert daemon.cache.gc(dry_run=True).removed_scratch_bytes
    assert set(output.rglob("*")) > before
    assert daemon.cache.gc().removed_scratch_bytes
    assert set(output.rglob("*")) == before


def test_scratch_stays_when_its_command_is_running(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    with register_scratch(home, tmp_path / "output") as token:
        directory = tmp_path / f".gossipcache-{token}.part"
        directory.mkdir()
        with patch("gossipcache.files.scratch._own_tokens", set()):  # As in another process.
            remove_abandoned_scratch(home.checkouts_path)
        assert directory.exists()


def test_concurrent_commands_of_one_process_do_not_try_each_others_locks(tmp_path: Path) -> None:
    home, count = Home(tmp_path / "home"), 10
    with patch("gossipcache.files.scratch.FileLock", wraps=FileLock) as lock, ExitStack() as stack:
        for _ in range(count):
            stack.enter_context(register_scratch(home, tmp_path / "output"))
    assert lock.call_count == count


def test_register_scratch_yields_token_when_home_is_unusable(tmp_path: Path) -> None:
    (tmp_path / "home").touch()
    with register_scratch(Home(tmp_path / "home"), tmp_path / "output") as token:
        assert token
