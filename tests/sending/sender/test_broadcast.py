"""Tests for a host that hangs while its link works."""

import shlex
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gossipcache import send
from gossipcache.errors import PartialFailure, TimedOut
from gossipcache.ssh.codec import encode_message
from gossipcache.ssh.messages.common import Heartbeat, Hello
from tests.e2e.cluster import wait_until
from tests.fakes.hosts import FakeHosts, send_to_both

pytestmark = pytest.mark.slow


@pytest.fixture
def config(hosts: FakeHosts, tmp_path: Path) -> Path:
    """Make host `b` send heartbeats until its file `hang` is removed, and return a small file."""
    (hosts.b / "hang").write_bytes(encode_message(Heartbeat()))
    (hosts.b / "hello").write_bytes(encode_message(Hello()))
    script = "cat hello; while cat hang; do sleep 0.1; done"
    (hosts.b / "profile").write_text(f"exec sh -c {shlex.quote(script)}")
    config = tmp_path / "config"
    config.write_text("one")
    return config


def test_finished_host_is_released_while_another_hangs(
    hosts: FakeHosts, config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossipcache.sending.sender.broadcast.STALL_TIMEOUT_S", 1.0)
    warnings: list[str] = []
    with ThreadPoolExecutor(1) as executor:
        first = executor.submit(send_to_both, hosts, config, warn=warnings.append)
        try:
            output = hosts.a / "data"
            wait_until(lambda: list(output.glob("*")) == [output / "config"], "the release")
            wait_until(lambda: any("b: no progress" in text for text in warnings), "the warning")
            config.write_text("three")
            send(config, "a:data", rsh=hosts.rsh)
            assert not first.done()
        finally:
            (hosts.b / "hang").unlink()
    assert isinstance(first.exception(), PartialFailure)
    assert (hosts.a / "data/config").read_text() == "three"


def test_hung_login_is_named_and_fails_alone_after_timeout(
    hosts: FakeHosts, config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossipcache.sending.sender.broadcast.STALL_TIMEOUT_S", 1.0)
    (hosts.b / "profile").write_text("exec sleep 30")
    warnings: list[str] = []
    with pytest.raises(PartialFailure) as caught:
        send_to_both(hosts, config, timeout_s=10, warn=warnings.append)
    errors = [status.error and status.error.code for status in caught.value.statuses]
    assert errors == [None, TimedOut.code]
    assert any("b: no progress" in text for text in warnings)


def test_hung_host_fails_alone_after_timeout(hosts: FakeHosts, config: Path) -> None:
    with pytest.raises(PartialFailure) as caught:
        send_to_both(hosts, config, timeout_s=5)
    errors = [status.error and status.error.code for status in caught.value.statuses]
    assert errors == [None, TimedOut.code]
