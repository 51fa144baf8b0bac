"""Run a command at boot without root, from a systemd user unit or else from the user's crontab.

Neither supervises the node. They run the command once, and it starts a background node like any
other, so `node stop` and `node restart` have no service manager to contend with.
"""

from __future__ import annotations

import hashlib
import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from gossipcache.errors import GossipcacheError, TimedOut
from gossipcache.home.directory import Home
from gossipcache.home.host import is_on_network_file_system
from gossipcache.model.results import BootMethod
from gossipcache.system.build import protect_copy

COMMAND_TIMEOUT_S = 30.0
_UNIT_TEMPLATE = """\
# Written by 'gossipcache node enable'. Remove it with 'gossipcache node disable'.
[Unit]
Description=gossipcache node

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart={command} node boot
ExecStop={command} node stop

[Install]
WantedBy=default.target
"""


class BootEntry:
    """The unit or crontab line that starts the node of one home."""

    def __init__(self, home: Home) -> None:
        self._command = [sys.executable, "-P", "-m", "gossipcache", "--home", str(home.path)]
        digest = hashlib.sha256(os.fsencode(home.path.resolve())).hexdigest()
        self.name = f"gossipcache-{digest[:8]}"
        # The user's manager does not see the XDG_CONFIG_HOME that a shell profile may set.
        units = Path.home() / ".config/systemd/user"
        self._unit_path = units / f"{self.name}.service"
        self._link_path = units / "default.target.wants" / self._unit_path.name

    def install(self) -> BootMethod:
        """Write the entry, replacing any earlier one, and return the method that it uses."""
        protect_copy(f"boot-{self.name}")
        # Every host that shares the directory would run the unit, whereas a crontab is local.
        if not is_on_network_file_system(self._unit_path) and _enable_lingering():
            self._write_unit()
            self._replace_crontab_line(None)
            return "systemd"
        # To cron, an unescaped % is a newline.
        command = shlex.join(self._command).replace("%", r"\%")
        line = f"@reboot {command} node boot >/dev/null 2>&1"
        if _read_crontab() is None:
            raise GossipcacheError(
                "cannot start the node at boot: this user has neither systemd lingering nor cron",
                f"ask an administrator to run 'loginctl enable-linger {os.geteuid()}',"
                " or to install cron",
            )
        self._replace_crontab_line(line)
        self._remove_unit()
        return "cron"

    def remove(self) -> bool:
        """Remove the entry, and return whether there was one.

        Lingering stays enabled, because the user's other services may depend on it.
        """
        had_unit = self._remove_unit()
        had_line = self._replace_crontab_line(None)
        return had_unit or had_line

    def _write_unit(self) -> None:
        """Write and enable the unit.

        `systemctl --user enable` would make the same link, but needs a login session.
        """
        # A JSON string is also a quoted word of systemd.syntax(7), which expands % and $.
        quoted = " ".join(json.dumps(word, ensure_ascii=False) for word in self._command)
        command = quoted.replace("%", "%%").replace("$", "$$")
        self._link_path.parent.mkdir(parents=True, exist_ok=True)
        self._unit_path.write_bytes(os.fsencode(_UNIT_TEMPLATE.format(command=command)))
        self._link_path.unlink(missing_ok=True)
        self._link_path.symlink_to(self._unit_path)

    def _remove_unit(self) -> bool:
        if not self._unit_path.exists():
            return False
        self._link_path.unlink(missing_ok=True)
        self._unit_path.unlink()
        return True

    def _replace_crontab_line(self, line: str | None) -> bool:
        """Replace or remove our line, keeping all others. Return whether the crontab changed."""
        marker = f" # {self.name}"
        old_lines = _read_crontab() or []
        new_lines = [old for old in old_lines if not old.endswith(marker)]
        if line is not None:
            new_lines.append(line + marker)
        if new_lines == old_lines:
            return False
        result = _run_command("crontab", "-", stdin="".join(f"{new}\n" for new in new_lines))
        if result.returncode:
            raise GossipcacheError(
                f"cannot write the crontab: {result.stderr.strip()}", "check it with 'crontab -e'"
            )
        return True


def _enable_lingering() -> bool:
    """Have systemd run the user's units from boot, not from login. Return whether it will."""
    if shutil.which("loginctl") is None:
        return False
    user = str(os.geteuid())
    # An administrator may have enabled it for a user who is not allowed to.
    if _run_command("loginctl", "show-user", "--property=Linger", user).stdout == "Linger=yes\n":
        return True
    return _run_command("loginctl", "--no-ask-password", "enable-linger", user).returncode == 0


def _read_crontab() -> list[str] | None:
    """Return the lines of the user's crontab, or None if cron is missing or refuses the user."""
    if shutil.which("crontab") is None:
        return None
    result = _run_command("crontab", "-l")
    if result.returncode == 0:
        return result.stdout.splitlines()
    # If we took every failure for an empty crontab, we could overwrite the user's jobs.
    return [] if "no crontab" in result.stderr else None


def _run_command(*command: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            command, input=stdin, capture_output=True, errors="surrogateescape", check=False,
            env=os.environ | {"LC_ALL": "C"}, timeout=COMMAND_TIMEOUT_S,
        )  # fmt: skip
    except subprocess.TimeoutExpired:
        raise TimedOut(
            f"timed out waiting for '{shlex.join(command)}'", "check the system log"
        ) from None
