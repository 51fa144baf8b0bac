"""The systemd user unit that supervises an enabled node.

systemd starts the node's process, so a command cannot pass it anything directly. It leaves two
files in the user's runtime directory, which a reboot empties:

- The environment, which also serves the restarts after a crash.
- The flags of one start. The node takes that file, and replaces its content with the startup
  report. Without it, the node starts as it does at boot.
"""

import hashlib
import json
import math
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path

from gossipcache.errors import GossipcacheError, TimedOut, explain_process_limits
from gossipcache.home.directory import Home, SettingValues
from gossipcache.home.private_files import open_private_file, write_private_file
from gossipcache.system.build import protect_copy
from gossipcache.system.paths import is_present, read_if_present

COMMAND_TIMEOUT_S = 30.0
MANAGER_TIMEOUT_S = 10.0
"""How long the user's service manager may take to start, once lingering is enabled."""
NO_RESTART_STATUS = 78
"""The exit status of a node that must stay stopped."""
_UNIT_TEMPLATE = """\
# Written by 'gossipcache node enable'. Remove it with 'gossipcache node disable'.
[Unit]
Description=gossipcache node
# A user unit cannot be ordered after the network or a mount, so it retries for some minutes.
StartLimitIntervalSec=20min
StartLimitBurst=150

[Service]
Type=notify
ExecStart={command}
EnvironmentFile=-%t/{name}.env
TimeoutStartSec=infinity
Restart=on-failure
RestartSec=2
RestartPreventExitStatus={no_restart_status}
# Stop as 'gossipcache node stop' does. SIGTERM may drain the node first.
KillSignal=SIGINT
# A core dump would contain private keys.
LimitCORE=0

[Install]
WantedBy=default.target
"""


class UserService:
    """The unit of one home, whether or not it is installed."""

    def __init__(self, home: Home) -> None:
        self._home = home
        digest = hashlib.sha256(os.fsencode(home.path.resolve())).hexdigest()
        self.name = f"gossipcache-{digest[:8]}"
        # The user's manager does not see the XDG_CONFIG_HOME that a shell profile may set.
        units = Path(os.path.expanduser("~/.config/systemd/user"))
        self.unit_path = units / f"{self.name}.service"
        self._link_path = units / "default.target.wants" / self.unit_path.name
        # After `su`, or in a cron job, XDG_RUNTIME_DIR is wrong or unset.
        self._runtime_path = Path(f"/run/user/{os.geteuid()}")
        self._flags_path = self._runtime_path / f"{self.name}.flags"

    def is_enabled(self) -> bool:
        """Return whether the unit starts at boot."""
        return os.path.exists(self._link_path)

    def is_loaded(self) -> bool:
        """Return whether the user's service manager is reachable, and knows the unit."""
        return self._read_property("LoadState") == "loaded"

    def is_supervising(self, pid: int) -> bool:
        """Return whether the process `pid` is the unit's node."""
        return self._read_property("MainPID") == str(pid)

    def enable(self) -> bool:
        """Install the unit. Return False, and leave nothing, if no service manager loads it."""
        self._write_unit()
        deadline = time.monotonic() + MANAGER_TIMEOUT_S
        while self._run_systemctl("daemon-reload").returncode and time.monotonic() < deadline:
            time.sleep(0.1)
        if not self.is_loaded():
            self.remove()
            return False
        # The link comes last, or a manager that is still starting would start the unit.
        self._link_path.parent.mkdir(exist_ok=True)
        self._link_path.unlink(missing_ok=True)
        self._link_path.symlink_to(self.unit_path)
        return True

    def remove(self) -> bool:
        """Remove the unit, and return whether there was one. Its node keeps running."""
        if not is_present(self.unit_path):
            return False
        self._link_path.unlink(missing_ok=True)
        self.unit_path.unlink()
        self._run_systemctl("daemon-reload")
        return True

    def reconfigure(self, environment: Mapping[str, str]) -> None:
        """Have the unit run this installation from now on, with `environment` until a reboot."""
        if self._write_unit():
            self._run_systemctl("daemon-reload")
        lines = []
        for name, value in environment.items():
            escaped = re.sub(r'["$\\`]', r"\\\g<0>", value)  # See systemd.exec(5).
            lines.append(f'{name}="{escaped}"\n')
        write_private_file(self._runtime_path / f"{self.name}.env", os.fsencode("".join(lines)))

    def start(self, flags: Mapping[str, object], *, may_retry: bool, timeout_s: float) -> bytes:
        """Start the node with `flags`, and return its startup report.

        If the start fails, systemd keeps trying only with `may_retry`.

        Raises:
            TimedOut: The node is still starting.
            GossipcacheError: It has ended without a report.
        """
        request = json.dumps(flags).encode()
        self._run_systemctl("reset-failed", self.name)  # It may have reached its start limit.
        with open(open_private_file(self._flags_path, os.O_RDWR | os.O_TRUNC), "r+b", 0) as file:
            file.write(request)
            try:
                # Unlike `start`, this does not join a start that has begun without our flags.
                result = self._run_systemctl("restart", self.name, timeout_s=timeout_s)
            finally:
                self._flags_path.unlink(missing_ok=True)
            file.seek(0)
            report = file.read()
        if result.returncode and not may_retry:
            self.stop()
        if report in (request, b""):
            raise GossipcacheError(
                f"cannot start the node: its systemd unit {self.name} has failed",
                f"see 'journalctl --user --unit {self.name}' and {self._home.log_path};"
                " if the installation has moved, run 'gossipcache node restart'",
            )
        return report

    def take_flags(self) -> tuple[SettingValues, int] | None:
        """In the node, return the flags of `start` and a descriptor for the report, if it waits."""
        try:
            descriptor = os.open(self._flags_path, os.O_RDWR | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        self._flags_path.unlink(missing_ok=True)
        flags = json.loads(os.pread(descriptor, os.fstat(descriptor).st_size, 0))
        os.ftruncate(descriptor, 0)
        return flags, descriptor

    def stop(self) -> None:
        """Stop the unit, if there is one. This also cancels a restart that is due."""
        if os.path.exists(self.unit_path):
            self._run_systemctl("stop", self.name)
            self._run_systemctl("reset-failed", self.name)

    def _write_unit(self) -> bool:
        """Write the unit file, and return whether it has changed."""
        words = [sys.executable, "-P", "-m", "gossipcache.daemon", "service", str(self._home.path)]
        # A JSON string is also a quoted word of systemd.syntax(7), which expands % and $.
        quoted = " ".join(json.dumps(word, ensure_ascii=False) for word in words)
        command = quoted.replace("%", "%%").replace("$", "$$")
        text = _UNIT_TEMPLATE.format(
            command=command, name=self.name, no_restart_status=NO_RESTART_STATUS
        )
        content = os.fsencode(text)
        if read_if_present(self.unit_path) == content:
            return False
        protect_copy(f"boot-{self.name}")
        self.unit_path.parent.mkdir(parents=True, exist_ok=True)
        write_private_file(self.unit_path, content)
        return True

    def _read_property(self, name: str) -> str:
        return self._run_systemctl("show", "--value", "--property", name, self.name).stdout.strip()

    def _run_systemctl(
        self, *arguments: str, timeout_s: float = math.inf
    ) -> subprocess.CompletedProcess[str]:
        variables = {"XDG_RUNTIME_DIR": str(self._runtime_path)}
        return run_system_command(
            "systemctl", "--user", *arguments, variables=variables, timeout_s=timeout_s
        )


def run_system_command(
    *command: str,
    stdin: str = "",
    variables: Mapping[str, str] | None = None,
    timeout_s: float = math.inf,
) -> subprocess.CompletedProcess[str]:
    """Run a command of systemd or cron. One that is not installed fails as it does in a shell."""
    if shutil.which(command[0]) is None:
        return subprocess.CompletedProcess(command, 127, "", "")
    environment = {**os.environ, "LC_ALL": "C", **(variables or {})}
    try:
        with explain_process_limits():
            return subprocess.run(
                command, input=stdin, capture_output=True, errors="surrogateescape", check=False,
                env=environment, timeout=min(timeout_s, COMMAND_TIMEOUT_S),
            )  # fmt: skip
    except subprocess.TimeoutExpired:
        raise TimedOut(
            f"timed out waiting for '{shlex.join(command)}'", "check the system log"
        ) from None
