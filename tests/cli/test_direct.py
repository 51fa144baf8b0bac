"""Tests for argument handling and cancellation in `send` and `get`."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from gossipcache.auth.invites import TRANSFER_SECRET_BYTES, TransferCode
from gossipcache.model.ids import Address
from tests.cli.conftest import RunCli


@pytest.mark.parametrize(
    ("arguments", "fragment"),
    [
        (("get", "model"), "gs1-"),
        (("get", "gc1-abc"), "gs1-"),
        (("get", "gs1-abc"), "gs1-"),
        (("get",), "gossipcache send PATH"),
        (("get", "gs1-abc", "--listen"), "--listen"),
        (("get", "gs1-abc", "--merge"), "-O PATH"),
        (("send", "missing"), "missing"),
        (("send", "/etc/passwd", "me@build-7:"), "me@build-7:"),
        (("send", "/dev/null"), "/dev/null"),
        (("send", "/etc/passwd", "/dev/null"), "/dev/null"),
        (("send", "/etc/passwd", "/usr/bin/passwd"), "/usr/bin/passwd"),
        (("send", "/etc/passwd", "-"), "stdin"),
        (("send", "/etc/passwd", "--listen", "host.invalid:1"), "host.invalid"),
    ],
)
def test_invalid_argument_is_usage_error(
    run: RunCli, arguments: tuple[str, ...], fragment: str
) -> None:
    result = run(*arguments)
    assert (result.code, result.out) == (2, "")
    assert fragment in result.err


def test_get_reads_command_line_from_file(run: RunCli, tmp_path: Path) -> None:
    code = TransferCode(bytes(TRANSFER_SECRET_BYTES), (Address("127.0.0.1", 1),))
    (tmp_path / "code").write_text(f"gossipcache get {code}\n")
    result = run("get", str(tmp_path / "code"))
    assert result.code == 3
    assert "127.0.0.1:1" in result.err


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_send_reports_cancellation_without_error_when_interrupted(
    tmp_path: Path, signum: signal.Signals
) -> None:
    command = [sys.executable, "-m", "gossipcache", "--home", str(tmp_path), "send", __file__]
    with subprocess.Popen(
        [*command, "--listen", "127.0.0.1:0"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        # SIGINT is ignored if pytest itself runs as a background job.
        preexec_fn=lambda: signal.signal(signum, signal.SIG_DFL),
    ) as sender:
        assert sender.stdout is not None
        assert sender.stdout.readline().startswith("gossipcache get gs1-")
        sender.send_signal(signum)
        _, stderr = sender.communicate(timeout=30)
    assert sender.returncode == 130
    assert stderr.splitlines()[1:] == ["cancelled"]
