"""Tell whether a machine has a system-wide node, so that no private node hides it.

Clients prefer a node in the default home, so one that started there by accident would make the
user's files seem to vanish.
"""

import os
from pathlib import Path
lazy import grp
lazy import pwd

from gossipcache.errors import NodeNotRunning, NodeUnreachable, NotPermitted
from gossipcache.home.directory import SYSTEM_SOCKET, Home
from gossipcache.system.os_errors import failed_call
lazy from gossipcache.home.autostart_block import find_autostart_obstacle
lazy from gossipcache.home.identity import is_member

SYSTEM_UNIT_LINK = Path("/etc/systemd/system/multi-user.target.wants/gossipcache.service")
"""Exists while the system-wide node is enabled, even if it is stopped or has yet to start."""
_OWN_NODE_HINT = "use `home='~/gossipcache'` to run a node of your own"


def has_system_node(home: Home) -> bool:
    """Return whether commands in `home` are meant for a system-wide node, running or not."""
    return home.is_default and any(map(os.path.lexists, (SYSTEM_SOCKET, SYSTEM_UNIT_LINK)))


def can_use_system_socket(home: Home) -> bool:
    return home.is_default and os.access(SYSTEM_SOCKET, os.W_OK)


def check_system_node_not_hidden(home: Home, action: str) -> None:
    """Raise `NotPermitted` if a node in `home` would hide the system-wide node from its user.

    A member is exempt, because its user has chosen to run it.
    """
    if has_system_node(home) and not is_member(home):
        raise NotPermitted(
            f"cannot {action}: this machine has a system-wide node, which a private one would hide",
            f"ask its administrator, or {_OWN_NODE_HINT}",
        )


def explain_missing_node(home: Home) -> NodeUnreachable:
    """Return the error for a command that finds no node, with the cause if we know it."""
    if not has_system_node(home):
        message = f"no node is running in {home.path}"
        obstacle = find_autostart_obstacle(home)
        if obstacle:
            message += f", and it does not start by itself because {obstacle}"
        return NodeNotRunning(message)
    if os.path.lexists(SYSTEM_SOCKET) and not can_use_system_socket(home):
        return NodeUnreachable(
            "cannot use the system-wide node: it is reserved for the members of its group",
            f"{_explain_how_to_get_access()}, or {_OWN_NODE_HINT}",
        )
    return NodeNotRunning(
        "the system-wide node is not running",
        f"run 'systemctl start gossipcache' as root, or {_OWN_NODE_HINT}",
    )


def _explain_how_to_get_access() -> str:
    try:
        group, user = grp.getgrgid(os.lstat(SYSTEM_SOCKET).st_gid), pwd.getpwuid(os.geteuid())
    except failed_call(), KeyError:  # The user or the group has no name.
        return "ask an administrator for access"
    if group.gr_gid in os.getgrouplist(user.pw_name, user.pw_gid):
        return f"log in again to activate your membership of the group {group.gr_name}"
    return f"ask an administrator to run 'usermod -aG {group.gr_name} {user.pw_name}'"
