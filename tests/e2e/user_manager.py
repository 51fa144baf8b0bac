"""Run a real `systemd --user` in namespaces of its own, as root.

The machine has only a loopback interface, and `/run` is empty at each boot. `loginctl` is a
stand-in, because there is no logind.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

SYSTEMD = "/lib/systemd/systemd"
TIMEOUT_S = 60.0
_BOOT_SCRIPT = f"""
ip link set lo up
mount -t cgroup2 none /sys/fs/cgroup
mount -t tmpfs none /run
mkdir -p /run/systemd/system /run/user/0
XDG_RUNTIME_DIR=/run/user/0 {SYSTEMD} --user &
until [ -S /run/user/0/systemd/private ]; do kill -0 $!; sleep 0.05; done
echo booted
wait
"""


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)


class SystemdMachine:
    """A running machine, on which `home` is root's home directory."""

    def __init__(self, holder_pid: int, environment: dict[str, str]) -> None:
        namespaces = f"/proc/{holder_pid}/ns"
        self._enter = ["nsenter", f"--target={holder_pid}", "--mount", "--net"]
        self._enter.append(f"--pid={namespaces}/pid_for_children")
        self._environment = environment

    def run(self, *command: str, **variables: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self._enter, *command], env=self._environment | variables,
            capture_output=True, text=True, timeout=TIMEOUT_S, check=False,
        )  # fmt: skip

    def gossipcache(self, *arguments: str, exit_code: int = 0, **variables: str) -> str:
        result = self.run(sys.executable, "-m", "gossipcache", *arguments, **variables)
        assert result.returncode == exit_code, result.stderr
        return result.stdout

    def systemctl(self, *arguments: str) -> str:
        result = self.run("systemctl", "--user", *arguments, XDG_RUNTIME_DIR="/run/user/0")
        return result.stdout.strip()


@contextmanager
def boot_machine(home: Path) -> Iterator[SystemdMachine]:
    """Boot a machine, and cut its power at the end. Skips the test where that is impossible."""
    if os.geteuid() != 0 or not shutil.which(SYSTEMD) or not shutil.which("ip"):
        pytest.skip("needs root, systemd and ip")
    (home / "bin").mkdir(exist_ok=True)
    (home / "bin/loginctl").write_text("#!/bin/sh\n")
    (home / "bin/loginctl").chmod(0o755)
    environment = {
        "HOME": str(home),
        "PATH": f"{home}/bin:{os.environ['PATH']}",
        "LD_LIBRARY_PATH": os.environ.get("LD_LIBRARY_PATH", ""),
    }
    with _create_cgroup() as cgroup:
        unshare = ["unshare", "--cgroup", "--net", "--pid", "--mount-proc", "--kill-child"]
        command = ["sh", "-c", 'echo 0 >"$0/cgroup.procs" && exec "$@"', str(cgroup)]
        command += [*unshare, "sh", "-ec", _BOOT_SCRIPT]
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as holder:
            try:
                assert holder.stdout is not None
                if not holder.stdout.readline():
                    pytest.skip("cannot start systemd in namespaces")
                yield SystemdMachine(holder.pid, environment)
            finally:
                holder.kill()


@contextmanager
def _create_cgroup() -> Iterator[Path]:
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    roots = [fields[1] for fields in mounts if fields[2] == "cgroup2"]
    if not roots or not os.access(roots[0], os.W_OK):
        pytest.skip("needs a writable cgroup2 hierarchy")
    cgroup = Path(tempfile.mkdtemp(prefix="gossipcache-test-", dir=roots[0]))

    def try_remove() -> bool:
        with suppress(OSError):  # Its processes are still dying.
            for directory, _, _ in os.walk(cgroup, topdown=False):
                os.rmdir(directory)
        return not cgroup.exists()

    try:
        yield cgroup
    finally:
        wait_until(try_remove)
