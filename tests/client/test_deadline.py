"""The waits of a call that `tests/promises/test_library.py` does not reach."""

import fcntl
import os
import select
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext
from itertools import chain, repeat
from pathlib import Path
from threading import Timer, get_ident
from typing import Any
from unittest import mock

import pytest
import trio

from gossipcache import Cache, Progress, send
from gossipcache.cli.app import main
from gossipcache.client.commands import once
from gossipcache.client.commands.export.command import build_export_request
from gossipcache.client.commands.export.turns import take_turn
from gossipcache.client.transport import api, http
from gossipcache.client.transport.http import HUNG_NODE_HINT
from gossipcache.daemon import listeners
from gossipcache.errors import TimedOut, UsageError
from gossipcache.home.command_locks import lock_startup
from gossipcache.home.directory import Home
from gossipcache.home.file_lock import FileLock
from gossipcache.model.results import ImportResult, ProgressCallback
from gossipcache.node.fetch.replication_queue import ReplicationQueue
from gossipcache.node.names.publication import Publication
from gossipcache.node.names.publisher import Publisher
from gossipcache.node.node import Node
from gossipcache.requests import ImportRequest, TaskQuery
from gossipcache.testing import cluster
from tests.e2e.cluster import LIMIT_S, BackgroundCall, create_cluster
from tests.embedded import EmbeddedDaemon
from tests.promises.test_library import freeze

MIB = 2**20


def test_get_times_out_when_another_caller_writes_checkout(
    daemon: EmbeddedDaemon, cache: Cache
) -> None:
    path = cache.get(cache.import_bytes(b"data", "x").name)
    with FileLock(path.with_name(".lock")) as lock:
        assert lock.acquire(0)
        with pytest.raises(TimedOut):
            cache.get("x", timeout_s=0.2)


@pytest.mark.slow
def test_get_or_create_publishes_result_when_import_outlasts_timeout(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    timeout_s, import_file = 2.0, Node.import_file

    async def import_slowly(*arguments: Any, **options: Any) -> ImportResult:
        await trio.sleep(timeout_s + 0.2)
        return await import_file(*arguments, **options)

    monkeypatch.setattr(api, "RESPONSE_GRACE_S", 0.1)
    monkeypatch.setattr(Node, "import_file", import_slowly)
    checkout = cache.get_or_create("x", lambda path: path.write_text("costly"), timeout_s=timeout_s)
    assert checkout == cache.get("x")
    assert checkout.read_text() == "costly"


@pytest.mark.slow
def test_get_or_create_keeps_its_result_when_import_stands_still(
    cache: Cache, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def stand_still(*_arguments: Any, progress: ProgressCallback) -> None:
        while True:
            progress(Progress("import", 1, 2))
            await trio.sleep(0.05)

    cache.delete(cache.import_bytes(b"outdated", "x").name)
    cache.import_bytes(b"", "other")
    monkeypatch.setattr(once, "MAX_STALL_S", 0.2)
    monkeypatch.setattr(Node, "import_file", stand_still)
    checkout = cache.get_or_create("x", lambda path: path.write_text("costly"), timeout_s=3.0)
    cache.get("other")  # This prunes the checkouts of deleted names.
    assert checkout.read_text() == "costly"
    assert "private" in caplog.text
    assert not cache.exists("x")


@pytest.mark.slow
def test_get_or_create_ends_when_node_freezes_before_import(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def create(path: Path) -> None:
        path.mkdir()
        (path / "file").write_bytes(os.urandom(8 * MIB))
        frozen.enter_context(freeze(node))

    monkeypatch.setattr(http, "HEALTH_CHECK_INTERVAL_S", 0.5)
    with cluster(1) as (node,), ExitStack() as frozen:
        checkout = node.get_or_create("x", create, timeout_s=3.0)
        assert (checkout / "file").stat().st_size == 8 * MIB
    assert "private" in caplog.text


@pytest.mark.slow
def test_get_or_create_publishes_result_when_node_recovers_within_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def create(path: Path) -> None:
        path.write_text("costly")
        frozen.enter_context(freeze(node))
        Timer(3.0, frozen.close).start()

    monkeypatch.setattr(http, "HEALTH_CHECK_INTERVAL_S", 0.5)
    with cluster(1) as (node,), ExitStack() as frozen:
        assert node.get_or_create("x", create, timeout_s=LIMIT_S) == node.get("x")


@pytest.mark.slow
def test_get_or_create_does_not_wait_for_copies_beyond_timeout(
    cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def wait_for_ever(_self: Publisher, items: list[Publication], _tracker: object) -> None:
        if any(item.manifest.cid == "x" for item in items):
            await trio.sleep_forever()

    monkeypatch.setattr(Publisher, "complete_copies", wait_for_ever)
    checkout = cache.get_or_create("x", lambda path: path.write_text("x"), copies=2, timeout_s=2.0)
    assert checkout == cache.get("x")


@pytest.mark.slow
def test_once_expires_after_publishing_when_another_export_holds_its_output(
    daemon: EmbeddedDaemon, cache: Cache, tmp_path: Path
) -> None:
    rival = build_export_request(TaskQuery("other"), str(tmp_path / "out"))
    command = [sys.executable, "-m", "gossipcache", "--home", str(daemon.home.path), "once"]
    command += ["-i", "x", "-O", str(rival.path), "--timeout", "3s", "--", "touch", "{}"]
    with take_turn(api.ControlClient(daemon.home), rival, None):
        result = subprocess.run(command, capture_output=True, check=False, timeout=LIMIT_S)
    assert result.returncode == TimedOut.exit_code
    assert cache.exists("x")


@pytest.mark.slow
def test_move_keeps_source_when_holder_has_not_taken_new_name_in_time(
    daemon: EmbeddedDaemon, cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ignore(*_arguments: object) -> None:
        await trio.sleep_forever()

    cache.import_bytes(b"data", "old")
    monkeypatch.setattr(ReplicationQueue, "_handle_replicate", ignore)
    daemon.add_peer().cache.read("old")
    while len(cache.stat("old").holders) < 2:
        time.sleep(0.1)
    with pytest.raises(TimedOut):
        cache.move("old", "new", timeout_s=2.0)
    assert cache.exists("old")
    cache.copy("old", "other", timeout_s=4.0)


@pytest.mark.slow
def test_export_does_not_blame_node_when_pipe_stalls(cache: Cache, tmp_path: Path) -> None:
    def read_late() -> None:
        with open(tmp_path / "pipe", "rb") as pipe:
            time.sleep(4.0)
            pipe.read()

    cache.import_bytes(os.urandom(32 * MIB), "x")
    os.mkfifo(tmp_path / "pipe")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(read_late)
        with pytest.raises(TimedOut, match="output"):
            cache.export("x", tmp_path / "pipe", overwrite=True, timeout_s=2.0)


@pytest.mark.slow
def test_holder_that_does_not_confirm_fails_no_deletion(
    daemon: EmbeddedDaemon, cache: Cache, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ignore(*_arguments: object) -> None:
        await trio.sleep_forever()

    healthy = daemon.add_peer("healthy")
    monkeypatch.setattr(ReplicationQueue, "_handle_reconcile", ignore)
    asleep = daemon.add_peer("asleep")
    names = [f"run/{number}" for number in range(6)]
    for name in (*names, "old"):
        cache.import_bytes(name.encode(), name)
        cache.push(name)
    result = cache.delete_prefix("run/", timeout_s=4.0)
    assert {entry.name for entry in result.deleted} == set(names)
    assert result.pending == (asleep.node.node_id.hex(),)
    assert not healthy.cache.list("run/", local=True)
    cache.move("old", "new", timeout_s=4.0)
    assert not cache.exists("old")


def test_call_times_out_when_another_process_starts_node(tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    home.prepare()
    started_at = time.monotonic()
    with lock_startup(home), pytest.raises(TimedOut):
        Cache(home.path).stat("x", timeout_s=0.2)
    assert time.monotonic() - started_at < api.RESPONSE_GRACE_S


def test_import_times_out_when_fifo_has_no_writer(cache: Cache, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "fifo")
    with pytest.raises(TimedOut):
        cache.import_file(tmp_path / "fifo", timeout_s=0.2)


def test_watch_goes_on_after_timeout(cache: Cache) -> None:
    versions = cache.watch("x", timeout_s=0.5)
    with pytest.raises(TimedOut):
        next(versions)
    digest = cache.import_bytes(b"data", "x").digest
    assert next(versions).digest == digest


@pytest.mark.slow
def test_watch_goes_on_when_node_crashes(tmp_path: Path) -> None:
    with create_cluster(tmp_path) as cluster:
        node = cluster.add()
        with Cache(node.home.path, start=False) as cache:
            cache.import_bytes(b"old", "x")
            versions = cache.watch("x", timeout_s=LIMIT_S)
            next(versions)
            waiting = BackgroundCall(lambda: {"digest": next(versions).digest})
            time.sleep(0.5)  # Let the long poll reach the node.
            node.kill()
            cluster.restart(node)
            digest = cache.import_bytes(b"new", "x", replace=True).digest
            assert waiting.result() == {"digest": digest}


@pytest.mark.slow
def test_open_file_outlives_its_timeout_when_no_single_wait_does(daemon: EmbeddedDaemon) -> None:
    timeout_s, content = 3.0, os.urandom(4 * MIB)
    peer = daemon.add_peer(settings={"transfer.upload_rate": "700KiB"})
    with peer.cache.open("x", "wb", timeout_s=timeout_s) as file:
        file.write(content[: 2 * MIB])
        time.sleep(timeout_s + 0.1)
        file.write(content[2 * MIB :])
    started_at = time.monotonic()
    with daemon.cache.open("x", timeout_s=timeout_s) as reader:
        assert reader.read() == content
    assert time.monotonic() - started_at > timeout_s


@pytest.mark.slow
def test_command_times_out_when_own_node_is_frozen(
    daemon: EmbeddedDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api, "RESPONSE_GRACE_S", 0.1)
    (tmp_path / "tree").mkdir()
    daemon.freeze()
    for command in (
        ["import", str(tmp_path / "tree")],
        ["export", "x/", str(tmp_path / "out")],
        ["once", "-i", "x", "-O", str(tmp_path / "out"), "true"],
        ["delete", "--prefix", "x"],
        ["cp", "x", "y"],
        ["push", "x", "--to", "all"],
    ):
        name, *words = command
        arguments = ["--home", str(daemon.home.path), name, "--timeout", "0.1s", *words]
        assert main(arguments) == TimedOut.exit_code, name


@pytest.mark.parametrize(
    "call",
    [
        lambda cache: cache.import_file(__file__, ttl_s=0),
        lambda cache: cache.import_bytes(b"", "x", ttl_s=0),
        lambda cache: cache.open("x", "wb", ttl_s=0),
        lambda cache: cache.get_or_create("x", Path.touch, ttl_s=0),
    ],
)
def test_ttl_of_zero_is_refused(cache: Cache, call: Callable[[Cache], object]) -> None:
    with pytest.raises(UsageError):
        call(cache)


def test_send_expires_at_once_when_no_time_is_left() -> None:
    with pytest.raises(TimedOut):
        send(__file__, "host:", rsh="false", timeout_s=0)


def test_call_waits_within_deadline_when_node_has_no_free_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listeners, "MAX_LOCAL_CONNECTIONS", 1)
    with EmbeddedDaemon(Home(tmp_path / "home")) as daemon:
        upload = api.ControlClient(daemon.home).start_upload(ImportRequest(cid="x"))
        with closing(upload), pytest.raises(TimedOut) as caught:
            daemon.cache.pins(timeout_s=0.5)
        assert caught.value.hint != HUNG_NODE_HINT
        assert daemon.cache.pins() == ()


@contextmanager
def expect_alarm(error: Exception, *, after: tuple[object, str] | None = None) -> Iterator[None]:
    """Raise `error` from a signal handler during the block, and expect it to come out.

    `after` names a function. The alarm is then set by its first call, however late that comes.
    """

    def give_up(*_: object) -> None:
        raise error

    def set_alarm(*_arguments: object) -> object:
        if timer.ident is None:
            timer.start()
        return mock.DEFAULT

    previous = signal.signal(signal.SIGUSR1, give_up)
    timer = Timer(0.5, signal.pthread_kill, (get_ident(), signal.SIGUSR1))
    trigger = nullcontext()
    if after is None:
        timer.start()
    else:
        trigger = mock.patch.object(*after, wraps=getattr(*after), side_effect=set_alarm)
    try:
        with trigger, pytest.raises(type(error)) as caught:
            yield
    finally:
        timer.cancel()
        timer.join()
        signal.signal(signal.SIGUSR1, previous)
    assert caught.value is error


@pytest.mark.slow
@pytest.mark.parametrize("error", [TimeoutError(), ValueError()], ids=repr)
def test_exception_of_signal_handler_passes_through(
    daemon: EmbeddedDaemon, cache: Cache, tmp_path: Path, error: Exception
) -> None:
    file = cache.open("written", "wb")
    file.write(bytes(2 * MIB))
    daemon.freeze()
    with expect_alarm(error):
        file.write(bytes(8 * MIB))
    with expect_alarm(error):
        next(cache.watch("x"))
    with expect_alarm(error, after=(select, "poll")):
        cache.export("x", tmp_path / "out", timeout_s=30)
    rival = build_export_request(TaskQuery("x"), str(tmp_path / "out"))
    with (
        take_turn(api.ControlClient(daemon.home), rival, None),
        expect_alarm(error, after=(fcntl, "flock")),
    ):
        cache.export("x", tmp_path / "out", timeout_s=30)


def test_alarm_ends_export_that_is_trying_the_lock_of_its_output(
    cache: Cache, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache.import_bytes(b"data", "x")
    alarm = TimeoutError()
    outcomes = chain([False, alarm], repeat(True))
    monkeypatch.setattr(FileLock, "acquire", mock.Mock(side_effect=outcomes))
    with pytest.raises(TimeoutError) as caught:
        cache.export("x", tmp_path / "out")
    assert caught.value is alarm
    assert not (tmp_path / "out").exists()


def test_exception_of_progress_callback_passes_through(
    daemon: EmbeddedDaemon, cache: Cache, tmp_path: Path
) -> None:
    def log_to_missing_file(_progress: Progress) -> None:
        (tmp_path / "missing/log").touch()

    (tmp_path / "tree").mkdir()
    (tmp_path / "tree/file").write_bytes(b"data")
    daemon.add_peer().put("x", os.urandom(MIB))
    with pytest.raises(FileNotFoundError):
        cache.import_file(tmp_path / "tree", progress=log_to_missing_file)
    with pytest.raises(FileNotFoundError):
        cache.get("x", progress=log_to_missing_file)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["stat", "lstat", "open", "fstat", "unlink", "rmdir"])
def test_export_ends_whichever_system_call_an_alarm_interrupts(daemon, tmp_path, name) -> None:
    def interrupt(*arguments, **options):
        nonlocal countdown
        is_ours = threading.current_thread() is threading.main_thread()
        countdown -= is_ours
        if is_ours and countdown == 0:
            raise alarm
        return real(*arguments, **options)

    (tmp_path / "source/sub").mkdir(parents=True)
    (tmp_path / "source/sub/file").write_text("data")
    daemon.cache.import_file(tmp_path / "source")
    output = tmp_path / "outputs/output"
    output.parent.mkdir()
    daemon.cache.export("source", output)
    real, alarm, countdown = getattr(os, name), TimeoutError("alarm"), 0
    for position in range(1, 500):
        shutil.rmtree(output.parent)
        output.parent.mkdir()
        countdown = position
        try:
            with mock.patch.object(os, name, interrupt):
                daemon.cache.export("source", output)
        except TimeoutError as error:
            raised = error
        else:
            break
        assert raised is alarm
    assert countdown > 0, f"call {position} was interrupted, and the export went on"
