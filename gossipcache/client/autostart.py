"""Find the node that a client should use, starting one in the background if necessary.

`ensure_node_listening` decides whether to start one. Every command that does, explicitly or on
demand, calls `start_background_node`, which chooses among the ways in `launch`.

Most commands find a running node, so what only a start needs is imported where it is used.
"""

import json
import math
import time
from collections.abc import Callable
from typing import cast

from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.warnings import warning_handler
from gossipcache.errors import NodeUnreachable, from_code
from gossipcache.home.directory import Home, SettingValues
from gossipcache.home.node_lock import RunMode, check_not_used_by_other_host, is_locked
from gossipcache.home.system_node import (
    can_use_system_socket,
    explain_missing_node,
    has_system_node,
)
lazy from gossipcache.client.launch.environment import build_node_environment
lazy from gossipcache.client.launch.spawn import spawn_node
lazy from gossipcache.client.launch.user_service import UserService
lazy from gossipcache.home.autostart_block import find_autostart_obstacle
lazy from gossipcache.home.command_locks import lock_startup
lazy from gossipcache.home.config_file import read_settings
lazy from gossipcache.home.identity import is_member

START_TIMEOUT_S = 30.0
SYSTEM_NODE_RESTART_TIMEOUT_S = 10.0
"""How long to wait for the system-wide node, whose socket stays in place while it restarts."""


def start_background_node(
    home: Home, mode: RunMode, flags: SettingValues, timeout_s: float = math.inf
) -> str:
    """Start a node in the background, through systemd if it is enabled, and return its ready line.

    If the node fails to start, its error is raised here. After `TimedOut`, it goes on starting.
    """
    home.prepare()
    home.warn_if_store_is_remote()
    settings = read_settings(home, flags)
    environment = build_node_environment(has_s3_origins=bool(settings["gateway.s3_origins"]))
    service = UserService(home)
    if service.is_enabled() and service.is_loaded():
        # Any program may start the node on demand, and must not make it run its own packages.
        if mode != "auto":
            service.reconfigure(environment)
        # Nor may it end the retries of a boot, which can be waiting for an address.
        report = json.loads(service.start(flags, may_retry=mode == "auto", timeout_s=timeout_s))
    else:
        if service.is_enabled():
            warning_handler.get()("cannot reach systemd, so nothing restarts a crashed node")
        timeout_s = min(timeout_s, START_TIMEOUT_S)
        report = json.loads(spawn_node(home, mode, flags, environment, timeout_s))
    if "code" in report:
        raise from_code(report["code"], report["message"], report["hint"])
    return cast("str", report["ready"])


def ensure_node_listening(
    client: ControlClient, *, start: bool, announce: Callable[[str], None]
) -> ControlClient:
    """Make sure that a node is listening, starting one if allowed, and return `client`.

    Args:
        client: Connects to its home's node or, for the default home, to the system-wide node.
        start: Whether to start the node if it is not running and nothing rules that out.
        announce: Called with a message for the user before a node is started.

    Raises:
        NodeUnreachable: If no node is running and none may be started.
        HomeInUse: If the home's node runs on another host.
    """
    home = client.home
    if client.is_node_listening() or wait_for_starting_node(client):
        return client
    if not start or not can_autostart(home):
        raise explain_missing_node(home)
    _start_on_demand(client, announce)
    return client


def _start_on_demand(client: ControlClient, announce: Callable[[str], None]) -> None:
    """Start the client's node, unless another command does so first."""
    home = client.home
    home.prepare()
    with lock_startup(home, client.deadline.remaining_s):
        if client.is_node_listening():
            return
        if is_member(home) or read_settings(home, {}).has_listeners:
            announce(f"starting the node in {home.path}")
        else:
            announce(f"starting a node for this user only in {home.path} (no network port)")
        start_background_node(home, "auto", {}, client.deadline.remaining_s)


def can_autostart(home: Home) -> bool:
    """Return whether the node in `home` may be started without the user asking for it."""
    if has_system_node(home) or find_autostart_obstacle(home):
        return False
    # A listen address in the environment indicates a container that will start its own node.
    return read_settings(home, {}).origin("listen") != "environment"


def wait_for_starting_node(client: ControlClient) -> bool:
    """Wait for a node that is starting, or for the system-wide node to restart.

    Returns whether a node is listening. Raises `HomeInUse` if it runs on another host.
    """
    started = time.monotonic()
    while True:
        limit_s = START_TIMEOUT_S if is_locked(client.home) else SYSTEM_NODE_RESTART_TIMEOUT_S
        is_expected = is_locked(client.home) or can_use_system_socket(client.home)
        if not is_expected or time.monotonic() > started + limit_s:
            return False
        if client.is_node_listening():
            return True
        check_not_used_by_other_host(client.home)
        client.back_off("wait for the node to start")


def wait_until_listening(client: ControlClient, timeout_s: float) -> None:
    """Wait until the node accepts connections, raising `NodeUnreachable` on timeout."""
    deadline = time.monotonic() + timeout_s
    while not client.is_node_listening():
        if time.monotonic() >= deadline:
            raise NodeUnreachable(f"the node in {client.home.path} is not responding")
        time.sleep(0.02)
