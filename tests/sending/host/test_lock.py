"""Tests for two commands that write the same output."""

import errno
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from gossipcache import send
from gossipcache.errors import TimedOut
from gossipcache.model.results import HostStatus
from gossipcache.sending.host.lock import LockHolder, OutputLock
from gossipcache.system.disk import OsDirHandle
from gossipcache.system.filesystem import FileStat
from tests.e2e.cluster import wait_until
from tests.fakes.hosts import FakeHosts, count_changes, describe, send_to_both

ALICE = LockHolder("alice", "first run")
LOCK_NAME = ".model.gossipcache-lock"
OTHER_ID = 12345


@pytest.mark.slow
@pytest.mark.usefixtures("route")
def test_complete_host_holds_nobody_up_while_another_is_blocked(
    hosts: FakeHosts, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossipcache.sending.sender.broadcast.STALL_TIMEOUT_S", 1000)
    (hosts.b / "data").mkdir()
    states: dict[str, str] = {}

    def record(status: HostStatus) -> None:
        states[status.host] = status.state

    with ThreadPoolExecutor(1) as executor, closing(OutputLock(hosts.b / "data", "model")) as lock:
        assert lock.try_acquire(ALICE)
        first = executor.submit(send_to_both, hosts, model, progress=record)
        wait_until(lambda: states == {"a": "done", "b": "blocked"}, "only b waits")
        weights = (hosts.a / "data/model/weights").stat()
        [second] = send(model, "a:data", rsh=hosts.rsh, timeout_s=30)

    assert (count_changes(second), second.blocked_by) == ((0, 0, 0), "")
    assert [status.blocked_by for status in first.result()] == ["", "alice"]
    assert (hosts.a / "data/model/weights").stat().st_ctime_ns == weights.st_ctime_ns
    for host in (hosts.a, hosts.b):
        assert describe(host / "data/model") == describe(model)
        assert os.listdir(host / "data") == ["model"]


@pytest.mark.slow
def test_timeout_ends_the_wait_for_any_of_the_names(hosts: FakeHosts, model: Path) -> None:
    warnings: list[str] = []
    with closing(OutputLock(hosts.a, "model")) as lock:
        assert lock.try_acquire(ALICE)
        with pytest.raises(TimedOut):
            send([model / "empty", model], "a:", rsh=hosts.rsh, timeout_s=8, warn=warnings.append)
    assert ["alice" in warning for warning in warnings] == [True]
    assert not list(hosts.a.glob("*gossipcache*"))


@pytest.mark.parametrize("make_link", [os.link, os.symlink])
def test_lock_writes_through_no_link(
    tmp_path: Path, make_link: Callable[[Path, Path], None]
) -> None:
    (tmp_path / "notes").write_text("mine")
    make_link(tmp_path / "notes", tmp_path / LOCK_NAME)
    with closing(OutputLock(tmp_path, "model")) as lock:
        assert lock.try_acquire(ALICE)
        assert lock.read_holder() == ALICE
    assert (tmp_path / "notes").read_text() == "mine"


def test_lock_is_taken_when_its_holder_ends_during_the_attempt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    theirs, stat = OutputLock(tmp_path, "model"), OsDirHandle.stat
    assert theirs.try_acquire(LockHolder("bob"))

    def release_and_stat(directory: OsDirHandle, name: str) -> FileStat | None:
        monkeypatch.setattr(OsDirHandle, "stat", stat)
        theirs.close()
        return stat(directory, name)

    with closing(OutputLock(tmp_path, "model")) as ours:
        monkeypatch.setattr(OsDirHandle, "stat", release_and_stat)
        assert ours.try_acquire(ALICE)
        assert ours.read_holder() == ALICE


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as two users")
def test_lock_of_another_user_blocks_only_while_that_command_lives(tmp_path: Path) -> None:
    tmp_path.chmod(0o1777)
    with closing(OutputLock(tmp_path, "model")) as ours:
        theirs = OutputLock(tmp_path, "model")
        assert theirs.try_acquire(ALICE)
        os.seteuid(OTHER_ID)
        try:
            assert not ours.try_acquire(LockHolder())
            assert ours.read_holder() == LockHolder("alice")
            theirs.close()  # As after a kill, the file stays, because this user cannot remove it.
            assert ours.try_acquire(LockHolder())
        finally:
            os.seteuid(0)


@pytest.mark.slow
@pytest.mark.parametrize("code", [errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP, 524])
def test_lock_keeps_out_only_its_own_run_when_there_is_no_flock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    def refuse(*_args: object) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr("fcntl.flock", refuse)
    (tmp_path / LOCK_NAME).write_text('{"sender": "bob", "run_id": "killed run"}')
    with (
        closing(OutputLock(tmp_path, "model")) as first,
        closing(OutputLock(tmp_path, "model")) as second,
    ):
        assert first.try_acquire(ALICE)
        assert not first.has_flock
        assert not second.try_acquire(LockHolder(ALICE.sender, ALICE.run_id, index=1))
    assert os.listdir(tmp_path) == []
