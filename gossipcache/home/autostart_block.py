"""The marker which says that a home's node may only be started explicitly, or by a new build."""

import math
import os
from contextlib import suppress

from gossipcache.home.directory import Home
from gossipcache.home.private_files import read_json_object, write_json_object
from gossipcache.model.version import API_REVISION
from gossipcache.system.os_errors import suppress_failed_call


def block_autostart(home: Home, reason: str) -> None:
    """Keep commands from starting the node on demand, and the machine from doing so at boot."""
    with suppress_failed_call():  # The node must work even on a full or read-only disk.
        write_json_object(home.no_autostart_path, {"reason": reason})


def allow_autostart(home: Home) -> None:
    """Undo `block_autostart`, except for programs that have an older library.

    Their node would refuse the commands, and run without the checks of this build.
    """
    marker = {"reason": "a newer build has run it", "except_from_revision": API_REVISION}
    with suppress_failed_call():
        if read_json_object(home.no_autostart_path) != marker:
            home.no_autostart_path.unlink(missing_ok=True)  # A full disk refuses only the write.
            write_json_object(home.no_autostart_path, marker)


def find_autostart_obstacle(home: Home) -> str | None:
    """Return why the node may only be started explicitly, or None if nothing prevents it."""
    with suppress(FileNotFoundError, NotADirectoryError):
        if home.key_path.stat().st_uid != os.geteuid():
            return f"{home.key_path} belongs to another user"
    marker = read_json_object(home.no_autostart_path)
    is_exempt = marker.get("except_from_revision", math.inf) <= API_REVISION
    return None if is_exempt else marker.get("reason")
