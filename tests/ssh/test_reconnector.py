"""Tests for outages. `tests/e2e/test_send_ssh.py` also unplugs real links."""

import os
import shutil
import signal
import time
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from gossipcache import send
from gossipcache.errors import NodeUnreachable, NoSpace, ProtocolError, TimedOut
from gossipcache.model.results import HostStatus
from gossipcache.ssh.connection import LoginRefused, ProxyClosed
from gossipcache.ssh.launcher import SshOptions
from gossipcache.ssh.reconnector import Reconnector
from gossipcache.system.signals import run_interruptibly
from tests.fakes.hosts import MIB, FakeHosts, describe

LOST = NodeUnreachable("the connection closed")


@pytest.mark.parametrize(("timeout_s", "limit_s"), [(None, 300), (20, 20)])
async def test_reconnector_gives_up_unless_the_transfer_gets_further(
    autojump_clock: MockClock, timeout_s: float | None, limit_s: float
) -> None:
    warnings: list[str] = []
    reconnector = Reconnector("gpu2", SshOptions(timeout_s=timeout_s), warnings.append)

    async def fail_at(done_bytes: int) -> None:
        while True:
            reconnector.record_progress(done_bytes)
            await reconnector.wait(LOST)

    for done_bytes in (1, 2):
        with pytest.raises(TimedOut):
            await fail_at(done_bytes)
    assert (trio.current_time(), len(warnings)) == (2 * limit_s, 2)


async def test_reconnector_gives_up_with_the_first_cause(autojump_clock: MockClock) -> None:
    reconnector = Reconnector("gpu2", SshOptions(timeout_s=1), print)
    first = NodeUnreachable("the sender is out of reach", "open the firewall")
    await reconnector.wait(first)
    with pytest.raises(TimedOut, match=first.message) as caught:
        await reconnector.wait(LOST)
    assert caught.value.hint == first.hint


@pytest.mark.parametrize("use_slurm", [False, True])
async def test_only_a_lost_ssh_connection_after_progress_is_an_outage(use_slurm: bool) -> None:
    reconnector = Reconnector("gpu2", SshOptions(use_slurm=use_slurm), print)
    assert not reconnector.is_outage(LOST)
    reconnector.record_progress(1)
    assert reconnector.is_outage(LOST) == reconnector.is_outage(ProxyClosed("")) != use_slurm
    for error in (LoginRefused(""), NoSpace(""), ProtocolError("")):
        assert not reconnector.is_outage(error)


def test_suspension_counts_towards_no_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monotonic = time.monotonic

    async def suspend() -> None:
        with trio.fail_after(60):
            monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 3600)
            await trio.sleep(0.01)

    run_interruptibly(suspend)


@pytest.mark.slow
@pytest.mark.parametrize("is_pull", [True, False])
def test_send_resumes_when_its_source_reboots(hosts: FakeHosts, model: Path, is_pull: bool) -> None:
    source = Path(shutil.move(model, hosts.b))
    (hosts.b / "profile").write_text("echo $$ >pid; if rm booting; then exit 255; fi")
    reboots = [signal.SIGTERM]

    def reboot(status: HostStatus) -> None:
        if status.done_bytes >= 8 * MIB and reboots:
            (hosts.b / "booting").touch()
            os.killpg(int((hosts.b / "pid").read_text()), reboots.pop())

    target = str(hosts.a) if is_pull else "a:"
    (status,) = send("b:model", target, rsh=hosts.rsh, bwlimit=4 * MIB, progress=reboot)
    assert status.is_resumed
    assert describe(hosts.a / "model") == describe(source)
