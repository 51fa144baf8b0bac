"""Tests for process-level behavior: closed descriptors, full disks, broken pipes and signals."""

import errno
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from gossipcache import __main__ as entry_point
from gossipcache.errors import NoSpace, NotPermitted, UsageError, from_os_error
from tests.cli.conftest import RunCli
from tests.embedded import EmbeddedDaemon


def run_shell(daemon: EmbeddedDaemon, line: str) -> subprocess.CompletedProcess[str]:
    """Run `line` in bash, replacing `GC` with a command that uses the embedded node."""
    command = f"{shlex.quote(sys.executable)} -P -m gossipcache --home {daemon.home.path}"
    return subprocess.run(
        ["bash", "-o", "pipefail", "-c", line.replace("GC", command)],
        capture_output=True, text=True, timeout=60, check=False,
        env={name: text for name, text in os.environ.items() if name != "PYTHONUNBUFFERED"},
    )  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("closed", [">&-", "2>&-", "<&-", ">&- 2>&- <&-"])
def test_closed_stdio_does_not_change_exit_code(daemon: EmbeddedDaemon, closed: str) -> None:
    daemon.put("x", b"data")
    found = run_shell(daemon, f"GC stat x {closed}")
    assert (found.returncode, "error" in found.stderr) == (0, False)
    assert run_shell(daemon, f"GC stat y {closed}").returncode == 3


@pytest.mark.slow
def test_import_fails_when_stdin_is_closed(daemon: EmbeddedDaemon) -> None:
    result = run_shell(daemon, "GC import -i x - <&-")
    assert result.returncode == UsageError.exit_code
    assert "stdin" in result.stderr
    assert daemon.read_all() == {}


@pytest.mark.slow
def test_full_disk_is_error_for_stdout_but_not_stderr(daemon: EmbeddedDaemon) -> None:
    daemon.put("x", b"data")
    full = run_shell(daemon, "GC stat x > /dev/full")
    assert full.returncode == NoSpace.exit_code
    assert os.strerror(errno.ENOSPC) in full.stderr
    assert run_shell(daemon, "GC stat x 2> /dev/full").returncode == 0
    assert run_shell(daemon, "GC stat y 2> /dev/full").returncode == 3


@pytest.mark.slow
def test_broken_pipe_exits_silently(daemon: EmbeddedDaemon) -> None:
    daemon.put("x", bytes(1_000_000))
    left = run_shell(daemon, "GC export x - | head -c 1 > /dev/null")
    assert (left.returncode, left.stderr) == (1, "")


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_export_removes_partial_output_when_terminated(
    daemon: EmbeddedDaemon, tmp_path: Path, number: signal.Signals
) -> None:
    exports = daemon.put_stalled("x")
    command = [sys.executable, "-P", "-m", "gossipcache", "--home", str(daemon.home.path)]
    command += ["export", "x", str(tmp_path / "out")]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as running:
        exports.wait_started()
        running.send_signal(number)
        _, stderr = running.communicate(timeout=60)
    assert running.returncode == 130
    assert "interrupted" in stderr
    assert [path.name for path in tmp_path.iterdir()] == ["home"]


def test_invalid_unicode_is_usage_error(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    (tmp_path / "file").touch()
    for arguments in (
        ["stat", "\udcff"],
        ["stat", "x", "-t", "\udcff"],
        ["stat", "x", "--digest", "sha256:\udcff"],
        ["import", "-i", "x", "-t", "\udcff", str(tmp_path / "file")],
    ):
        result = run(*arguments)
        assert result.code == 2, result.err
        assert re.search("Unicode|UTF-8", result.err)


def test_sigint_has_default_action_during_imports(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen: list[object] = []
    set_handler = signal.signal

    def record_handler(number: int, handler: signal.Handlers) -> object:
        if number != signal.SIGINT:
            return None
        seen.append(handler)
        return set_handler(number, handler)

    monkeypatch.setattr(sys, "argv", ["gossipcache", "--version"])
    monkeypatch.setattr(signal, "signal", record_handler)
    before = signal.getsignal(signal.SIGINT)
    assert entry_point.main() == 0
    assert seen == [signal.SIG_DFL, signal.default_int_handler]
    assert signal.getsignal(signal.SIGINT) is before


def test_os_error_maps_to_error_class() -> None:
    assert isinstance(from_os_error(OSError(errno.ENOSPC, "full")), NoSpace)
    refused = from_os_error(PermissionError(errno.EACCES, "denied", "/root/x"))
    assert isinstance(refused, NotPermitted)
    assert "/root/x" in refused.message
    assert "denied" in refused.message
    assert type(from_os_error(OSError(errno.EIO, "I/O error"))).exit_code == 1


@pytest.mark.slow
def test_command_refuses_stdin_when_positioned_at_end(
    daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    arguments = ["import", "-i", "x", "-"]
    with (tmp_path / "checkpoint").open("w+b", buffering=0) as file:
        file.write(b"weights")
        result = subprocess.run(
            [sys.executable, "-m", "gossipcache", "--home", daemon.home.path, *arguments],
            stdin=file,
            capture_output=True,
            timeout=30,
            check=False,
        )
    assert result.returncode == 2
    assert b"rewind" in result.stderr
