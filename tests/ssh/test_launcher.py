"""Tests for the logins that start before `send` is ready, and for what delays them."""

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from gossipcache import send
from gossipcache.errors import UsageError
from gossipcache.ssh import launcher
from gossipcache.ssh.launcher import Launcher
from gossipcache.ssh.messages.common import SILENCE_TIMEOUT_S
from tests.fakes.hosts import FakeHosts

NODE_PACKAGES = {"cryptography", "nacl", "numpy", "h11", "rich", "gossipcache.node"}


@pytest.fixture
def logins(monkeypatch: pytest.MonkeyPatch) -> list[subprocess.Popen[bytes]]:
    """Return the ssh processes that have been started so far."""
    processes = []
    start_script = Launcher.start_script

    def record(*arguments: Any, **options: Any) -> subprocess.Popen[bytes]:
        processes.append(start_script(*arguments, **options))
        return processes[-1]

    monkeypatch.setattr(Launcher, "start_script", record)
    return processes


def test_usage_error_ends_the_early_login(
    hosts: FakeHosts, tmp_path: Path, logins: list[subprocess.Popen[bytes]]
) -> None:
    (hosts.a / "profile").write_text("exec sleep 100")
    with pytest.raises(UsageError):
        send(tmp_path / "missing", "a:data", rsh=hosts.rsh)
    [login] = logins
    assert login.returncode is not None


@pytest.mark.slow
@pytest.mark.parametrize(("max_age_s", "count"), [(3600.0, 1), (0.0, 2)])
def test_early_login_is_used_unless_the_scan_took_too_long(
    hosts: FakeHosts,
    logins: list[subprocess.Popen[bytes]],
    monkeypatch: pytest.MonkeyPatch,
    max_age_s: float,
    count: int,
) -> None:
    assert launcher.MAX_EARLY_LOGIN_AGE_S < SILENCE_TIMEOUT_S
    monkeypatch.setattr(launcher, "MAX_EARLY_LOGIN_AGE_S", max_age_s)
    [status] = send(__file__, "a:data", rsh=hosts.rsh)
    assert status.state == "done"
    assert [login.returncode is not None for login in logins] == [True] * count


def parse_imports(report: str) -> set[str]:
    """Return the modules in the output of `-X importtime`."""
    return set(re.findall(r"^import time:.*\| +(\S+)$", report, re.MULTILINE))


@pytest.mark.slow
def test_small_send_loads_no_node_and_logs_in_before_trio(hosts: FakeHosts) -> None:
    (hosts.a / "profile").write_text("exec 2>imports")
    code = (
        "import sys; from gossipcache.__main__ import main;"
        "sys.addaudithook(lambda event, _: event == 'subprocess.Popen'"
        " and print('LOGIN', file=sys.stderr));"
        "sys.exit(main())"
    )
    command = [sys.executable, "-c", code, "send", __file__, "--to", "a:data", "--rsh", hosts.rsh]
    environment = os.environ | {"PYTHONPROFILEIMPORTTIME": "1"}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)

    before_login = parse_imports(result.stderr.partition("LOGIN")[0])
    on_sender = parse_imports(result.stderr)
    on_host = parse_imports((hosts.a / "imports").read_text())
    assert "trio" in on_sender - before_login
    assert not on_sender & NODE_PACKAGES
    assert "gossipcache.ssh.channel" in on_host
    assert not on_host & {*NODE_PACKAGES, "trio", "click", "gossipcache.client"}
