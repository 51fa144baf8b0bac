"""Keep `delete` out of the user's home directory, which is not the `Home` of a node.

Directories are compared by device and inode, because symlinks and bind mounts give one directory
many paths.
"""

import os
import pwd
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePath

from gossipcache.errors import UsageError
from gossipcache.home.host import locate_in_file_system
from gossipcache.system.paths import find_real_path, is_present


def check_spares_user_home(output: PurePath, hint: str) -> None:
    """Raise `UsageError` if `output` is the user's home directory, or lies above it."""
    if contains_user_home(output):
        raise UsageError(
            f"cannot delete the files in {output}: they include your home directory", hint
        )


def contains_user_home(directory: PurePath) -> bool:
    """Return whether `directory` is the user's home directory, or lies above it."""
    # A `..` may follow a directory that the command has yet to create.
    resolved = Path(find_real_path(directory))
    for home in _iter_user_homes():
        for spelling in (home, Path(find_real_path(home)), locate_in_file_system(home)):
            # From a directory above the home, some tail of its path leads down to it.
            for start in range(1, len(spelling.parts) + 1):
                if _is_home(resolved.joinpath(*spelling.parts[start:]), home):
                    return True
    return False


def _is_home(path: Path, home: Path) -> bool:
    try:
        return is_present(path) and is_present(home) and path.samefile(home)
    except PermissionError:  # `$HOME` may be that of another user, and must not stop every delete.
        return path == Path(find_real_path(home))


def _iter_user_homes() -> Iterator[Path]:
    """Yield `$HOME`, and the homes of this account and of the one that has run sudo."""
    if os.environ.get("HOME"):
        yield Path(os.environ["HOME"])
    for uid in (os.geteuid(), os.environ.get("SUDO_UID", "")):
        with suppress(KeyError, ValueError):
            yield Path("/", pwd.getpwuid(int(uid)).pw_dir)
