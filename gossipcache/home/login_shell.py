"""Ask the user's login shell, whose profile a command that comes through SSH has not read."""

import os
import subprocess

from gossipcache.errors import Conflict
from gossipcache.home.directory import Home
from gossipcache.home.identity import is_member
from gossipcache.system.os_errors import suppress_failed_call

LOGIN_TIMEOUT_S = 15.0
# Files such as `.bashrc` return early unless the shell is interactive, so we search their text.
_SETS_HOME = b"""test -n "$GOSSIPCACHE_HOME" || grep -qs '^[^#]*GOSSIPCACHE_HOME=' ~/.*shrc"""
_SUCCESS_EXIT_CODE = 42
"""Not 0, which a shell also returns if its profile exits early or consumes our input."""


def get_shell() -> str:
    return os.environ.get("SHELL", "/bin/sh")


def is_true_at_login(command: bytes) -> bool:
    """Return whether `command` succeeds in a login shell."""
    with suppress_failed_call(subprocess.TimeoutExpired):
        result = subprocess.run(
            [get_shell(), "-l"],
            input=b"%s && exit %d\n" % (command, _SUCCESS_EXIT_CODE),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            timeout=LOGIN_TIMEOUT_S,
            check=False,
        )
        return result.returncode == _SUCCESS_EXIT_CODE
    return False


def check_no_hidden_node(home: Home) -> None:
    """On a host, check that a home without a cluster means that the user has no member there.

    Raises:
        NodeUnreachable: The home is on a disk that is not mounted.
        Conflict: The user's own commands work on another home.
    """
    home.check_available()
    if not home.is_default or is_member(home) or home.path.is_symlink():
        return
    if is_true_at_login(_SETS_HOME):
        raise Conflict(
            "cannot find its node: its profile sets GOSSIPCACHE_HOME, which SSH does not read",
            f"on that host, remove the variable, and make {home.path} a symlink to its directory",
        )
