"""Make `gossipcache` run this build in the login shell of a new member."""

import os
import shlex
import sys
from contextlib import suppress
from pathlib import Path

from gossipcache.admin.local_home import WarningCallback
from gossipcache.home.login_shell import get_shell, is_true_at_login
from gossipcache.system.build import compute_build_id, is_copy, locate_copies, protect_copy
from gossipcache.system.paths import is_present

_FINDS_COMMAND = b"command -v gossipcache"
_COMMAND_HEADER = b"#!/bin/sh\n# Written by 'gossipcache cluster add'.\n"
_PROFILE_LINE = b'\nexport PATH="$HOME/.local/bin:$PATH"  # Added by gossipcache cluster add.\n'
_PROFILES = {
    "bash": (".bash_profile", ".bash_login", ".profile"),
    "dash": (".profile",),
    "sh": (".profile",),
    "zsh": (".zprofile",),
}
"""Each shell reads the first of its files that exists."""


def provide_command(warn: WarningCallback) -> str:
    """Write `~/.local/bin/gossipcache`, and put that directory on the `PATH`, as far as necessary.

    Returns:
        The name of the profile that was extended, or the empty string.
    """
    path = Path.home() / ".local/bin/gossipcache"
    is_ours = path.is_file() and path.read_bytes().startswith(_COMMAND_HEADER)
    if is_present(path, follow_symlinks=False) and not is_ours:
        if is_copy():
            warn(f"{path} is not ours to replace; this build is {sys.prefix}/bin/gossipcache")
            return ""
    elif is_copy() or is_ours or not is_true_at_login(_FINDS_COMMAND):
        _write_command(path)
        if not os.access(path, os.X_OK):
            warn(f"{path.parent} does not allow programs to run; use {sys.prefix}/bin/gossipcache")
            return ""
    if is_true_at_login(_FINDS_COMMAND):
        return ""
    profile = _find_profile(get_shell())
    if profile is not None:
        with suppress(OSError):
            _extend_profile(profile)
            return f"~/{profile.name}"
    warn(f"{path.parent} is not on the PATH", "add it in the profile of your shell")
    return ""


def _find_profile(shell: str) -> Path | None:
    """Return the file that `shell` reads at login, or None if we do not know the shell."""
    profiles = [Path.home() / name for name in _PROFILES.get(Path(shell).name, ())]
    if not profiles:
        return None
    return next(filter(is_present, profiles), profiles[-1])


def _extend_profile(profile: Path) -> None:
    with profile.open("a+b") as file:
        file.seek(0)
        if _PROFILE_LINE not in file.read():
            file.write(_PROFILE_LINE)


def _write_command(path: Path) -> None:
    command = shlex.join([sys.executable, "-P", "-m", "gossipcache"])
    if is_copy():
        protect_copy("member")
        root, _, directory = locate_copies().partition("/")  # A quoted tilde would not expand.
        copy = f"{root}/{shlex.quote(directory)}/{compute_build_id()}"
        # Hosts of different architectures may share the script.
        command = f'{copy}-"$(uname -m)"/bin/gossipcache'
    path.parent.mkdir(0o755, parents=True, exist_ok=True)
    # Hosts that share the directory may write at the same time.
    draft = path.with_name(f".gossipcache-{os.urandom(8).hex()}")
    draft.write_bytes(_COMMAND_HEADER + os.fsencode(f'exec {command} "$@"\n'))
    draft.chmod(0o755)
    draft.rename(path)
