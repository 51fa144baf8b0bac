"""Starts a node in the background, and finds the node that a command talks to.

Standard library only. The new process inherits nothing from its caller: `_environment` chooses the
variables, and `inherited.py` undoes the rest. The process reports over a socket whether it has
started.
"""

from __future__ import annotations

import errno
import gc
import json
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, cast

from gossipcache.client.api import ControlClient
from gossipcache.errors import (
    GossipcacheError,
    HomeInUse,
    NodeUnreachable,
    TimedOut,
    from_code,
)
from gossipcache.home.config_file import read_config_text
from gossipcache.home.directory import SYSTEM_SOCKET, Home, RunMode, open_private
from gossipcache.requests import LimitsChange
from gossipcache.system.fork_safety import close_in_children, fork_lock

if TYPE_CHECKING:
    from gossipcache.home.settings import Settings

START_TIMEOUT_S = 30.0
SYSTEM_NODE_RESTART_TIMEOUT_S = 10.0
"""How long commands wait for the node of the machine. Its socket stays while the node starts
again."""
MAX_REPORT_BYTES = 64 * 1024
LIVE_SETTINGS = {f"transfer.{name}": name for name in LimitsChange._fields}
"""The settings that a running node can change, with their names in `/v1/limits`."""
_INHERITED_VARIABLES = frozenset((
    "HOME", "LANG", "LANGUAGE", "LD_LIBRARY_PATH", "LOGNAME", "PATH", "PYTHONDONTWRITEBYTECODE",
    "PYTHONHOME", "PYTHONPYCACHEPREFIX", "TZ", "USER",
    # The way to the internet, for `gateway.hub_origin`:
    "ALL_PROXY", "HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY",
    "all_proxy", "https_proxy", "http_proxy", "no_proxy",
))  # fmt: skip
_INHERITED_PATH_VARIABLES = frozenset(("PYTHONPATH", "SSL_CERT_DIR", "SSL_CERT_FILE"))
"""Variables with paths. They become absolute, since the node works in another folder."""


class StartupPipe:
    """The one message from a background node to the command that started it."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor: int | None = descriptor
        os.set_inheritable(descriptor, False)

    def report_ready(self, line: str) -> None:
        """The node is ready."""
        self._send({"ready": line})

    def report_error(self, error: GossipcacheError) -> None:
        """The node cannot start. Later errors are only in its log."""
        self._send({"code": error.code, "message": error.message, "hint": error.hint})

    def _send(self, message: Mapping[str, str]) -> None:
        if self._descriptor is None:
            return
        with suppress(BrokenPipeError, ConnectionResetError):
            os.write(self._descriptor, json.dumps(message).encode())
        os.close(self._descriptor)
        self._descriptor = None


def read_settings(home: Home, flags: dict[str, object]) -> Settings:
    """The settings of `home`, with `flags` before environment and config file."""
    from gossipcache.home.settings import load_settings  # not needed where a node runs already

    return load_settings(flags, os.environ, read_config_text(home), str(home.config_path))


def fetch_running_settings(home: Home) -> dict[str, Any]:
    """Return the settings in effect in the node on `home`, by key; empty if none is running."""
    running = home.read_running_node() if home.is_locked() else None
    if running is None:
        return {}
    limits = {}
    with suppress(NodeUnreachable, TimedOut):
        limits = ControlClient(Home(home.path)).call("GET", "/v1/limits", timeout_s=5.0)
    return running.settings | {key: limits[name] for key, name in LIVE_SETTINGS.items() if limits}


@contextmanager
def freeze_gc_after_imports() -> Iterator[None]:
    """For the import of a node's modules. What they make stays as long as the process, and nobody
    looks for garbage in it: that took an eighth of the time of a start and an end."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def start_background_node(home: Home, mode: RunMode, flags: dict[str, object]) -> str:
    """Starts a node on `home` and returns its ready line. Raises the error of the node if it cannot
    start."""
    import subprocess

    home.prepare()
    home.warn_if_store_is_remote()
    with fork_lock:  # a forked child with a copy of `theirs` would hide that the node has ended
        ours, theirs = socket.socketpair()
        close_in_children(ours)
        close_in_children(theirs)
    with ours:
        with theirs, _open_log(home) as log:
            log_size = os.fstat(log).st_size
            # Other users can read a command line. No flag is a secret.
            arguments = {
                "home": str(home.path),
                "mode": mode,
                "report_fd": theirs.fileno(),
                "flags": flags,
            }
            child = subprocess.Popen(
                [sys.executable, "-P", "-m", "gossipcache.daemon", json.dumps(arguments)],
                stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=log,
                cwd="/", env=_build_node_environment(),
                pass_fds=(theirs.fileno(),), start_new_session=True,
            )  # fmt: skip
        report = _read_startup_report(ours)
    child.wait()  # it has handed its work to a child of its own (`detach`)
    if "ready" in report:
        return report["ready"]
    if "code" in report:
        raise from_code(report["code"], report["message"], report["hint"])
    new_log = b""
    with suppress(OSError):
        new_log = home.log_path.read_bytes()[log_size:].strip()
    reason = new_log.rpartition(b"\n")[2].decode(errors="replace") or "it gave no reason"
    raise GossipcacheError(f"the node ended while it started ({reason})", f"see {home.log_path}")


def find_matching_node(home: Home, settings: Settings) -> str | None:
    """The ready line of the node that runs on `home`. None if there is none, or only a lone one
    that will make room. Raises `HomeInUse` if `settings` has other flags."""
    home.check_node_can_be_stopped()
    running = home.read_running_node()
    if running is None or running.mode == "auto" or not home.is_locked():
        return None
    current = fetch_running_settings(home)
    flags = {setting.key: setting.json_value for setting in settings if setting.origin == "flag"}
    if differing := [
        f"{key}={json.dumps(new)}" for key, new in flags.items() if new != current.get(key)
    ]:
        raise HomeInUse(
            f"process {running.pid} runs a node on {home.path} without {', '.join(differing)}",
            "run `gossipcache node restart` with these flags, or leave them out",
        )
    return running.ready


def find_node(
    client: ControlClient, *, start: bool, announce: Callable[[str], None]
) -> ControlClient:
    """Returns `client` when a node answers it: the one on its home, or else that of the machine if
    the user has named no home. With `start`, starts a lone node if none answers and the home names
    no cluster, and calls `announce` with a message for the user. Raises `NodeUnreachable`,
    `HomeInUse`.

    Commands and the library find their node by this function and `Connection.connect`.
    """
    home = client.home
    if client.is_listening() or wait_for_starting_node(client):
        if not (home.has_lower_process_limits() and start and _can_autostart(home)):
            return client
    elif not (start and _can_autostart(home)):
        raise NodeUnreachable(
            f"no node runs on the home {home.path}{explain_system_node_access(home)}"
        )
    home.prepare()
    with home.lock_startup():
        if client.is_listening() and home.has_lower_process_limits():
            _stop_if_idle(home)
        if not client.is_listening():
            if read_settings(home, {}).has_listeners:
                announce(f"starting the node on {home.path} with its configured addresses")
            else:
                announce(
                    f"starting a node for this user only on {home.path} (no network port)"
                    + explain_system_node_access(home)
                )
            start_background_node(home, "auto", {})
    return client


def _stop_if_idle(home: Home) -> None:
    """Ends a lone node, unless it is busy."""
    body = {"if_idle": True}
    response = ControlClient(Home(home.path)).call(
        "POST", "/v1/stop", body=body, timeout_s=START_TIMEOUT_S
    )
    if response["stopping"]:
        home.wait_until_unlocked(START_TIMEOUT_S)


def explain_system_node_access(home: Home) -> str:
    """Why a user who has named no home does not use the node of the machine; empty if there is no
    such node."""
    if _can_use_system_socket(home):
        return "; the node of this machine does not answer"
    if not home.is_default or not os.path.lexists(SYSTEM_SOCKET):
        return ""
    import grp
    import pwd

    try:
        group, user = grp.getgrgid(os.lstat(SYSTEM_SOCKET).st_gid), pwd.getpwuid(os.geteuid())
    except (OSError, KeyError):  # a user or group without a name
        return "; the node of this machine is for other users"
    if group.gr_gid in os.getgrouplist(user.pw_name, user.pw_gid):
        remedy = f"log in again, since you are new in its group {group.gr_name}"
    else:
        remedy = f"ask its administrator to run `usermod -aG {group.gr_name} {user.pw_name}`"
    return f"; to use the node of this machine, {remedy}"


def _can_use_system_socket(home: Home) -> bool:
    return home.is_default and os.access(SYSTEM_SOCKET, os.W_OK)


def _can_autostart(home: Home) -> bool:
    """Whether a lone node may be started: the home names no cluster."""
    if home.read_credentials() is not None or home.has_saved_members():
        return False
    settings = read_settings(home, {})
    # A container that sets the address in its environment is about to run its own node.
    return not settings["join"] and settings.origin("listen") != "environment"


def wait_for_starting_node(client: ControlClient) -> bool:
    """Wait for a node that is starting, or for the system-wide node to restart.

    Returns whether a node is listening. Raises `HomeInUse` if it runs on another host.
    """
    started = time.monotonic()
    while True:
        limit_s = START_TIMEOUT_S if client.home.is_locked() else SYSTEM_NODE_RESTART_TIMEOUT_S
        is_expected = client.home.is_locked() or _can_use_system_socket(client.home)
        if not is_expected or time.monotonic() > started + limit_s:
            return False
        if client.is_listening():
            return True
        client.home.check_host()
        time.sleep(0.02)


def wait_until_listening(client: ControlClient, timeout_s: float) -> None:
    """Waits for a node to listen on the client's home. Raises `NodeUnreachable`."""
    deadline = time.monotonic() + timeout_s
    while not client.is_listening():
        if time.monotonic() >= deadline:
            raise NodeUnreachable(f"no node answers on the home {client.home.path}")
        time.sleep(0.02)


@contextmanager
def _open_log(home: Home) -> Iterator[int]:
    """Opens the node's log for appending."""
    try:
        descriptor = open_private(home.log_path, os.O_WRONLY | os.O_APPEND)
    except OSError as error:
        if error.errno != errno.EROFS:
            raise
        descriptor = os.open(os.devnull, os.O_WRONLY)  # a node without a log serves all the same
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _build_node_environment() -> dict[str, str]:
    """The variables that a node needs. Others may hold secrets and are left out."""
    environment = {
        name: value
        for name, value in os.environ.items()
        if name in _INHERITED_VARIABLES or name.startswith(("GOSSIPCACHE_", "LC_"))
    }
    if not any(os.access(directory, os.W_OK) for directory in ("/tmp", "/var/tmp")):
        # As a rule this is left out, since the folder of a job goes with the job.
        environment |= {name: value for name, value in os.environ.items() if name == "TMPDIR"}
    for name in _INHERITED_PATH_VARIABLES & os.environ.keys():
        if paths := os.environ[name]:
            environment[name] = os.pathsep.join(map(os.path.abspath, paths.split(os.pathsep)))
    return environment


def _read_startup_report(report: socket.socket) -> dict[str, str]:
    """The report of the new node. Empty if it ended without one. Raises `TimedOut`."""
    data = b""
    deadline = time.monotonic() + START_TIMEOUT_S
    while len(data) < MAX_REPORT_BYTES:
        report.settimeout(max(0.001, deadline - time.monotonic()))
        try:
            part = report.recv(MAX_REPORT_BYTES)
        except TimeoutError:
            raise TimedOut(
                "the node did not start in time",
                "run `gossipcache node status` in a moment; `gossipcache node logs` may say more",
            ) from None
        if not part:
            break
        data += part
    return cast("dict[str, str]", json.loads(data)) if data else {}
