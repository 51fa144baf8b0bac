"""The locks with which commands take turns to change a home."""

import math
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from gossipcache.errors import TimedOut
from gossipcache.home.directory import Home, suggest_moving_home
from gossipcache.home.file_lock import FileLock

COMMAND_LOCK_TIMEOUT_S = 60.0
"""How long a command waits for another one. This covers two node starts of up to 30 s each."""


def lock_startup(home: Home, timeout_s: float = math.inf) -> AbstractContextManager[None]:
    """Serialize node startup, so that concurrent commands start only one node."""
    return _hold_command_lock(
        home.start_lock_path,
        f"timed out waiting for another process to start a node in {home.path}",
        f"see {home.log_path}, or pass a different `home`",
        timeout_s,
    )


def lock_enrollment(home: Home) -> AbstractContextManager[None]:
    """Serialize creating and joining a cluster, so that commands do not undo each other."""
    return _hold_command_lock(
        home.cluster_lock_path,
        f"timed out after {COMMAND_LOCK_TIMEOUT_S:.0f} s waiting for another 'join' or"
        f" 'cluster init' in {home.path}",
    )


def lock_config(home: Home) -> AbstractContextManager[None]:
    """Serialize edits of `config.toml`."""
    message = f"{home.config_path} is locked by another command"
    return _hold_command_lock(home.config_lock_path, message)


@contextmanager
def _hold_command_lock(
    path: Path,
    message: str,
    hint: str = "wait for it to finish, then try again",
    timeout_s: float = math.inf,
) -> Iterator[None]:
    """Hold the lock at `path`, or raise `TimedOut` if another process holds it for too long."""
    with FileLock(path, may_lock_directory=True) as lock:
        with suggest_moving_home("lock", path):
            if not lock.acquire(min(timeout_s, COMMAND_LOCK_TIMEOUT_S)):
                raise TimedOut(message, hint)
        yield
