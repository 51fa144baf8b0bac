"""Tests for running a node inside the calling process."""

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
from gossipcache.client.library.arguments import Importable
from gossipcache.daemon.embedded import running_node
from gossipcache.daemon.listeners import ControlServer
from gossipcache.errors import HomeInUse, NodeUnreachable, NotPermitted, PartialFailure, UsageError
from gossipcache.home.config_file import read_settings
from gossipcache.home.directory import Home
from gossipcache.home.identity import ensure_node_key_seed, write_credentials
from gossipcache.home.saved_addresses import read_invite_hosts, write_invite_hosts
from gossipcache.model.ids import parse_address
from gossipcache.protocol.signing import Identity
from tests.fakes.authority import FakeCluster

EXAMPLE = Path(__file__).parents[2] / "docs" / "examples" / "library.py"


async def test_standalone_node_persists_files_across_restarts(tmp_path: Path) -> None:
    async with open_node(tmp_path / "home") as cache:
        imported = await cache.import_bytes(b"kept", "x")
        assert imported.record_copies == 1
    async with open_node(tmp_path / "home") as cache:
        assert await cache.read("x") == b"kept"


async def test_audit_log_records_uid(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "gossipcache.audit")
    async with open_node(tmp_path / "home") as cache:
        await cache.import_bytes(b"kept", "x")
    (line,) = [one for one in caplog.records if one.name == "gossipcache.audit"]
    assert vars(line)["fields"]["user"] == str(os.getuid())


@pytest.mark.slow
async def test_cancelled_node_exits_cleanly(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    with trio.CancelScope() as scope:
        async with running_node(home, read_settings(home, {}), networked=False):
            scope.cancel()
            with trio.CancelScope(shield=True):
                await trio.sleep(0.5)  # Let the node shut down first.
    assert scope.cancelled_caught


async def test_import_reads_procfs_files(tmp_path: Path) -> None:
    version = Path("/proc/version").read_bytes()  # noqa: ASYNC240
    async with open_node(tmp_path / "home") as cache:
        await cache.import_file("/proc/version", "one")
        files: list[Importable] = [("/proc/version", "two"), (tmp_path / "missing", "three")]
        with pytest.raises(PartialFailure) as caught:
            await cache.import_files(files)
        assert list(caught.value.failures) == [str(tmp_path / "missing")]
        for cid in ("one", "two"):
            assert await cache.read(cid) == version


async def test_directory_is_readable_as_tar_archive(tmp_path: Path) -> None:
    """Use the synchronous client against a real node."""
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
        await nursery.start(ControlServer(home, node, lambda: None).serve)
        await trio.to_thread.run_sync(use)
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_second_node_on_same_home_raises_home_in_use(tmp_path: Path) -> None:
    async with open_node(tmp_path / "home"):
        with pytest.raises(HomeInUse):
            async with open_node(tmp_path / "home"):
                pytest.fail("two nodes on one home")


@pytest.mark.slow
async def test_cli_can_use_but_not_stop_embedded_node(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "gossipcache", "--home", str(tmp_path / "home")]
    async with open_node(tmp_path / "home") as cache:
        await cache.import_bytes(b"kept", "x")
        listed = await trio.run_process([*command, "ls"], capture_stdout=True)
        assert b"x" in listed.stdout
        stopped = await trio.run_process(
            [*command, "node", "stop"], check=False, capture_stderr=True
        )
        assert stopped.returncode == 1
        assert f"embedded in another program (pid {os.getpid()})".encode() in stopped.stderr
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


@pytest.mark.slow
def test_forked_worker_does_not_keep_socket_of_killed_node_open(tmp_path: Path) -> None:
    home = tmp_path / "home"
    with subprocess.Popen(
        [sys.executable, "-c", KILLED, str(home)], stdout=subprocess.PIPE
    ) as program:
        assert program.stdout is not None
        worker = int(program.stdout.readline())
        program.wait()
        try:
            with pytest.raises(NodeUnreachable):
                Cache(home, start=False).list(local=True)
        finally:
            os.kill(worker, signal.SIGKILL)


OUTLIVES_MAIN_THREAD = """
import sys, threading, trio
from gossipcache import open_node

async def main():
    async with open_node(sys.argv[1]) as cache:
        await cache.import_bytes(b"data", "x")
        print(await cache.read("x"))

def work():
    threading.main_thread().join()
    trio.run(main)

threading.Thread(target=work).start()
"""


@pytest.mark.slow
def test_node_starts_in_thread_that_outlives_main_thread(tmp_path: Path) -> None:
    command = [sys.executable, "-c", OUTLIVES_MAIN_THREAD, str(tmp_path / "home")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout == "b'data'\n", done.stderr


async def test_sync_client_raises_instead_of_deadlocking_on_node_thread(tmp_path: Path) -> None:
    async with open_node(tmp_path / "home"):
        with pytest.raises(UsageError, match="AsyncCache"):
            Cache(tmp_path / "home").list(local=True)


async def test_exception_in_block_propagates_unwrapped(tmp_path: Path) -> None:
    with pytest.raises(ZeroDivisionError):
        async with open_node(tmp_path / "home"):
            _ = 1 / 0


async def test_public_listen_address_requires_credentials(tmp_path: Path) -> None:
    with pytest.raises(NotPermitted):
        async with open_node(tmp_path / "home", listen="0.0.0.0:0"):
            pytest.fail("listens without a secret")


async def test_start_fails_when_no_configured_role_is_granted(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    home.prepare()
    credentials = FakeCluster().credentials(Identity(ensure_node_key_seed(home)))
    write_credentials(home, credentials._replace(roles=("peer",)))
    with pytest.raises(NotPermitted, match=r"scheduler.*peer"):
        async with open_node(home.path, settings={"roles": ["scheduler"]}):
            pytest.fail("runs without any role")


@pytest.mark.parametrize("is_forgetting", [False, True])
async def test_invite_hosts_are_kept_unless_members_are_forgotten(
    tmp_path: Path, is_forgetting: bool
) -> None:
    home = Home(tmp_path / "home")
    home.prepare()
    credentials = FakeCluster().credentials(Identity(ensure_node_key_seed(home)))
    write_credentials(home, credentials)
    write_invite_hosts(home, credentials.cluster_id, [parse_address("localhost:9")])
    settings = {"listen": "127.0.0.1:0", "forget_members": is_forgetting}
    async with open_node(home.path, settings=settings):
        hosts = read_invite_hosts(home, credentials.cluster_id)
    assert hosts == ([] if is_forgetting else ["dns:localhost:9"])


@pytest.mark.slow
def test_documented_example_runs() -> None:
    done = subprocess.run(
        [sys.executable, "-W", "error", str(EXAMPLE)],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines()[-1] == "gone everywhere"
    assert done.stderr == ""
