"""Read the settings of a running node, and compare them with those that a command asks for."""

import json
from typing import Any

from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import HomeInUse, NodeUnreachable, TimedOut
from gossipcache.home.directory import Home
from gossipcache.home.node_lock import (
    check_node_can_be_stopped,
    find_running_node,
    parse_ready_line,
)
from gossipcache.home.settings import Settings
from gossipcache.requests import LimitsChange, LimitsRequest

RUNTIME_ADJUSTABLE_SETTINGS = {f"transfer.{name}": name for name in LimitsChange.__struct_fields__}
"""The settings that a running node can change, with their names in `/v1/limits`."""


def fetch_running_settings(home: Home) -> dict[str, Any]:
    """Fetch the running node's effective settings, keyed by name.

    The result is empty if no node is running.
    """
    running = find_running_node(home)
    if running is None:
        return {}
    try:
        limits = ControlClient(Home(home.path)).send(LimitsRequest(), timeout_s=5.0)
    except NodeUnreachable, TimedOut:
        return running.settings
    return running.settings | {
        key: getattr(limits, name) for key, name in RUNTIME_ADJUSTABLE_SETTINGS.items()
    }


def find_matching_node(home: Home, settings: Settings) -> str | None:
    """Return the running node's ready line if it was started with the flags in `settings`.

    Returns None if no node is running, or if one that was started automatically must be replaced.
    Raises `HomeInUse` if the flags of any other node differ.
    """
    check_node_can_be_stopped(home)
    running = find_running_node(home)
    if running is None:
        return None
    current = fetch_running_settings(home)
    flags = {setting.key: setting.json_value for setting in settings if setting.origin == "flag"}
    differing = [
        f"{key}={json.dumps(new)}" for key, new in flags.items() if new != current.get(key)
    ]
    is_offline = parse_ready_line(running.ready)["listen"] == "none"
    if running.mode == "auto" and (differing or is_offline):
        return None
    if differing:
        raise HomeInUse(
            f"a node is already running in {home.path} (pid {running.pid}),"
            f" but not with {', '.join(differing)}",
            "run 'gossipcache node restart' with these flags, or omit them",
        )
    return running.ready
