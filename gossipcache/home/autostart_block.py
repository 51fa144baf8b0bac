"""The marker which says that a home's node may only be started explicitly."""

import os
from contextlib import suppress

from gossipcache.home.directory import Home
from gossipcache.home.private_files import read_json_object, write_json_object


def block_autostart(home: Home, reason: str) -> None:
    """Keep commands from starting the node on demand, and the machine from doing so at boot."""
    with suppress(OSError):  # The node must work even on a full or read-only disk.
        write_json_object(home.no_autostart_path, {"reason": reason})


def allow_autostart(home: Home) -> None:
    """Undo `block_autostart`."""
    with suppress(OSError):
        home.no_autostart_path.unlink()


def find_autostart_obstacle(home: Home) -> str | None:
    """Return why the node may only be started explicitly, or None if nothing prevents it."""
    with suppress(FileNotFoundError, NotADirectoryError):
        if home.key_path.stat().st_uid != os.geteuid():
            return f"{home.key_path} belongs to another user"
    return read_json_object(home.no_autostart_path).get("reason")
