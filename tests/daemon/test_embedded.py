"""Nodes inside this program, and the documented example."""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
import trio

from gossipcache import Cache, open_node
from gossipcache.client.arguments import Importable
from gossipcache.client.autostart import read_settings
from gossipcache.daemon.embedded import running_node
from gossipcache.daemon.listeners import ControlServer
from gossipcache.errors import HomeInUse, NodeUnreachable, NotPermitted, UsageError
from gossipcache.home.directory import Home
from gossipcache.protocol.signing import Identity
from tests.fakes.authority import FakeCluster

EXAMPLE = Path(__file__).parents[2] / "docs" / "examples" / "library.py"


async def test_a_node_without_network_keeps_files(tmp_path: Path) -> None:
    async with open_node(tmp_path / "home") as cache:
        imported = await cache.import_bytes(b"kept", "x")
        assert imported.record_copies == 1
    async with open_node(tmp_path / "home") as cache:
        assert await cache.read("x") == b"kept"


async def test_the_log_names_the_user(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "gossipcache.audit")
    async with open_node(tmp_path / "home") as cache:
        await cache.import_bytes(b"kept", "x")
    (line,) = [one for one in caplog.records if one.name == "gossipcache.audit"]
    assert vars(line)["fields"]["user"] == str(os.getuid())


async def test_a_node_that_was_broken_off_has_nobody_to_say_goodbye_to(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    with trio.CancelScope() as scope:
        async with running_node(home, read_settings(home, {}), networked=False):
            scope.cancel()
            with trio.CancelScope(shield=True):
                await trio.sleep(0.5)  # Meanwhile the node ends.
    assert scope.cancelled_caught


async def test_files_of_the_kernel_are_imported_with_their_content(tmp_path: Path) -> None:
    version = Path("/proc/version").read_bytes()  # noqa: ASYNC240
    async with open_node(tmp_path / "home") as cache:
        await cache.import_file("/proc/version", "one")
        files: list[Importable] = [("/proc/version", "two"), (tmp_path / "missing", "three")]
        ended = [one async for one in cache.import_files(files)]
        assert [one.error is None for one in ended] == [True, False]
        for cid in ("one", "two"):
            assert await cache.read(cid) == version


async def test_a_folder_is_read_as_a_whole_archive(tmp_path: Path) -> None:
    """By the synchronous library from a real node."""
    folder = tmp_path / "folder"
    folder.mkdir()
    (folder / "a").write_bytes(os.urandom(300_000))
    (folder / "b").write_bytes(b"last")

    def use() -> None:
        cache = Cache(home.path)
        cache.import_file(folder, "x")
        with tarfile.open(fileobj=cache.open("x")) as archive:
            assert archive.getnames() == ["a", "b"]
            for name in ("b", "a"):
                member = archive.extractfile(name)
                assert member is not None
                assert member.read() == (folder / name).read_bytes()
        whole = cache.open("x").read()
        assert len(whole) == cache.open("x").seek(0, os.SEEK_END)
        assert whole.endswith(bytes(1024))
        cache.close()

    home = Home(tmp_path / "home")
    home.prepare()
    async with (
        running_node(home, read_settings(home, {}), networked=False) as node,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(ControlServer(home, node, lambda: None).serve, None)
        await trio.to_thread.run_sync(use)
        nursery.cancel_scope.cancel()


async def test_one_home_one_node(tmp_path: Path) -> None:
    async with open_node(tmp_path / "home"):
        with pytest.raises(HomeInUse):
            async with open_node(tmp_path / "home"):
                pytest.fail("two nodes on one home")


async def test_other_programs_use_the_node_but_do_not_end_it(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "gossipcache", "--home", str(tmp_path / "home")]
    async with open_node(tmp_path / "home") as cache:
        await cache.import_bytes(b"kept", "x")
        listed = await trio.run_process([*command, "ls"], capture_stdout=True)
        assert b"x" in listed.stdout
        stopped = await trio.run_process(
            [*command, "node", "stop"], check=False, capture_stderr=True
        )
        assert stopped.returncode == 1
        assert f"inside another program (process {os.getpid()})".encode() in stopped.stderr
        assert await cache.exists("x")


KILLED = """
import os, signal, sys, time, trio
from gossipcache import open_node

async def main():
    async with open_node(sys.argv[1]) as cache:
        await cache.import_bytes(b"kept", "x")
        worker = os.fork()
        if not worker:
            time.sleep(60)
            os._exit(0)
        print(worker, flush=True)
        os.kill(os.getpid(), signal.SIGKILL)

trio.run(main)
"""


def test_the_workers_of_a_killed_program_do_not_stand_in_for_its_node(tmp_path: Path) -> None:
    home = tmp_path / "home"
    with subprocess.Popen(
        [sys.executable, "-c", KILLED, str(home)], stdout=subprocess.PIPE
    ) as program:
        assert program.stdout is not None
        worker = int(program.stdout.readline())
        program.wait()
        try:
            with pytest.raises(NodeUnreachable):
                Cache(home, start=False).tasks()
        finally:
            os.kill(worker, signal.SIGKILL)


async def test_the_thread_of_the_node_is_not_made_to_wait_for_itself(tmp_path: Path) -> None:
    async with open_node(tmp_path / "home"):
        with pytest.raises(UsageError, match="this thread runs the node"):
            Cache(tmp_path / "home").tasks()


async def test_errors_inside_the_block_come_out_as_they_are(tmp_path: Path) -> None:
    with pytest.raises(ZeroDivisionError):
        async with open_node(tmp_path / "home"):
            _ = 1 / 0


async def test_a_network_is_not_faced_without_a_secret(tmp_path: Path) -> None:
    with pytest.raises(NotPermitted):
        async with open_node(tmp_path / "home", listen="0.0.0.0:0"):
            pytest.fail("listens without a secret")


async def test_a_node_without_the_right_to_its_only_role_does_not_start(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    home.prepare()
    credentials = FakeCluster().credentials(Identity(home.ensure_node_seed()))
    home.write_credentials(credentials._replace(roles=("peer",)))
    with pytest.raises(NotPermitted, match=r"as scheduler.*as peer"):
        async with open_node(home.path, settings={"roles": ["scheduler"]}):
            pytest.fail("runs without any role")


def test_the_documented_example_runs() -> None:
    done = subprocess.run(
        [sys.executable, "-W", "error", str(EXAMPLE)],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-1] == "gone everywhere"
    assert done.stderr == ""
