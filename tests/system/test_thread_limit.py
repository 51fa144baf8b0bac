"""Tests of what happens when no thread or process can start, as at `ulimit -u`."""

import errno
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import trio
from trio.testing import MockClock

from gossipcache import AsyncCache
from gossipcache.errors import GossipcacheError, explain_process_limits
from gossipcache.httpd.connection import close_in_thread
from gossipcache.sending.sender import cluster
from gossipcache.ssh.destinations import list_slurm_hosts
from gossipcache.ssh.failures import raise_first_failure
from gossipcache.system.bug_report import convert_exception
from gossipcache.system.real_env import ThreadSerialWorker, ThreadWorkerPool
from gossipcache.system.thread_call import ThreadCall


@contextmanager
def limit_threads() -> Iterator[None]:
    """Refuse new threads, and hide the idle ones that Trio has kept from other tests."""
    refusal = RuntimeError("can't start new thread")
    with (
        patch.object(threading.Thread, "start", side_effect=refusal),
        patch("trio.lowlevel.start_thread_soon", side_effect=refusal),
        patch("trio._threads.start_thread_soon", side_effect=refusal),
    ):
        yield


async def test_worker_pool_runs_each_job_once_and_warns_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    workers, done = ThreadWorkerPool(), list[int]()
    with limit_threads():
        async with trio.open_nursery() as nursery:
            for number in range(10):
                nursery.start_soon(workers.run, partial(done.append, number))
        assert await workers.run(threading.get_ident) != threading.get_ident()
        with pytest.raises(ZeroDivisionError):
            await workers.run(lambda: 1 // 0)
    assert sorted(done) == list(range(10))
    assert caplog.text.count("ulimit -u") == 1


async def test_worker_pool_stops_waiting_for_spare_thread_when_limit_is_gone() -> None:
    workers, released = ThreadWorkerPool(), threading.Event()

    async def wait_for_release() -> None:
        assert await workers.run(partial(released.wait, 10))

    async with trio.open_nursery() as nursery:
        with limit_threads():
            nursery.start_soon(wait_for_release)
            await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(workers.run, released.set)
            await trio.testing.wait_all_tasks_blocked()


def test_serial_worker_runs_each_job_once_when_limit_comes_and_goes() -> None:
    done: list[int] = []
    with closing(ThreadSerialWorker()) as worker:
        with limit_threads():
            worker.submit(partial(done.append, 1))
        worker.submit(partial(done.append, 2))
        worker.wait()
    assert done == [1, 2]


def test_thread_call_runs_in_callers_thread() -> None:
    with limit_threads(), closing(ThreadCall(threading.get_ident)) as call:
        assert call.result() == threading.get_ident()


async def test_received_file_is_closed_once_limit_is_gone(mock_clock: MockClock) -> None:
    closed = threading.Event()
    with limit_threads():
        await close_in_thread(closed.set)
        await trio.testing.wait_all_tasks_blocked()
    assert not closed.is_set()
    mock_clock.jump(60)
    assert await trio.to_thread.run_sync(closed.wait, 10)


async def test_async_cache_names_limit(tmp_path: Path) -> None:
    with limit_threads(), pytest.raises(GossipcacheError, match="ulimit -u"):
        await AsyncCache(tmp_path, start=False).stat("model")


def test_send_names_limit() -> None:
    with pytest.raises(GossipcacheError, match="ulimit -u"), raise_first_failure():
        raise ExceptionGroup("", [RuntimeError("can't start new thread")])


def test_only_refused_thread_is_reported_as_limit() -> None:
    assert "ulimit -u" in str(convert_exception(RuntimeError("can't start new thread")))
    assert convert_exception(RuntimeError("anything else")).code == "internal"


@pytest.mark.parametrize(
    ("code", "limit"),
    [(errno.EAGAIN, "ulimit -u"), (errno.EMFILE, "ulimit -n"), (errno.ENFILE, "fs.file-max")],
)
def test_refused_process_names_limit(code: int, limit: str) -> None:
    with pytest.raises(GossipcacheError, match=limit), explain_process_limits():
        raise OSError(code, "refused")
    with pytest.raises(FileNotFoundError), explain_process_limits():
        raise OSError(errno.ENOENT, "no such program")


def test_send_names_limit_and_leaves_nothing_when_no_process_can_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SLURM_JOB_NODELIST", "gpu[1-2]")
    monkeypatch.setattr(cluster, "get_scratch_directory", lambda: str(tmp_path))
    with patch("subprocess.Popen", side_effect=OSError(errno.EAGAIN, "refused")):
        with pytest.raises(GossipcacheError, match="ulimit -u"):
            list_slurm_hosts()
        with pytest.raises(GossipcacheError, match="ulimit -u"), cluster._create_scratch_home():
            pass
    assert not list(tmp_path.iterdir())
