"""Start a node at boot without root, from a systemd user unit or else from the user's crontab.

systemd also supervises the node; see `user_service`. cron starts it once.
"""

import os
import shlex
import sys

from gossipcache.client.launch.user_service import UserService, run_system_command
from gossipcache.errors import GossipcacheError
from gossipcache.home.directory import Home
from gossipcache.home.host import is_on_network_file_system
from gossipcache.model.results import BootMethod
from gossipcache.system.build import protect_copy


class BootEntry:
    """The unit or crontab line that starts the node of one home."""

    def __init__(self, home: Home) -> None:
        self._command = [sys.executable, "-P", "-m", "gossipcache", "--home", str(home.path)]
        self._service = UserService(home)
        self.name = self._service.name
        self._marker = f" # {self.name}"

    def install(self) -> BootMethod:
        """Write the entry, replacing any earlier one, and return the method that it uses."""
        # Every host that shares the directory would run the unit, whereas a crontab is local.
        is_local = not is_on_network_file_system(self._service.unit_path)
        if is_local and _enable_lingering() and self._service.enable():
            self._replace_crontab_line(None)
            return "systemd"
        protect_copy(f"boot-{self.name}")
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
        self._service.remove()
        return "cron"

    def remove(self) -> bool:
        """Remove the entry, and return whether there was one.

        Lingering stays enabled, because the user's other services may depend on it.
        """
        had_unit = self._service.remove()
        had_line = self._replace_crontab_line(None)
        return had_unit or had_line

    def is_installed(self) -> bool:
        """Return whether the node starts at boot."""
        lines = _read_crontab() or []
        return self._service.is_enabled() or any(line.endswith(self._marker) for line in lines)

    def _replace_crontab_line(self, line: str | None) -> bool:
        """Replace or remove our line, keeping all others. Return whether the crontab changed."""
        old_lines = _read_crontab() or []
        new_lines = [old for old in old_lines if not old.endswith(self._marker)]
        if line is not None:
            new_lines.append(line + self._marker)
        if new_lines == old_lines:
            return False
        result = run_system_command("crontab", "-", stdin="".join(f"{new}\n" for new in new_lines))
        if result.returncode:
            raise GossipcacheError(
                f"cannot write the crontab: {result.stderr.strip()}", "check it with 'crontab -e'"
            )
        return True


def _enable_lingering() -> bool:
    """Have systemd run the user's units from boot, not from login. Return whether it will."""
    user = str(os.geteuid())
    # An administrator may have enabled it for a user who is not allowed to.
    state = run_system_command("loginctl", "show-user", "--property=Linger", user)
    if state.stdout == "Linger=yes\n":
        return True
    result = run_system_command("loginctl", "--no-ask-password", "enable-linger", user)
    return result.returncode == 0


def _read_crontab() -> list[str] | None:
    """Return the lines of the user's crontab, or None if cron is missing or refuses the user."""
    result = run_system_command("crontab", "-l")
    if result.returncode == 0:
        return result.stdout.splitlines()
    # If we took every failure for an empty crontab, we could overwrite the user's jobs.
    return [] if "no crontab" in result.stderr else None
