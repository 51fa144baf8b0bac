"""Find the node that a client should use, starting one in the background if necessary.

The new process inherits as little as possible from its caller: `_build_node_environment` filters
the variables, and `system.daemonize` resets the rest. It reports success or failure over a socket.
An enabled node is started by systemd instead; see `user_service`.
"""

from __future__ import annotations

import errno
import gc
import json
import math
import os
import select
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.deadline import Deadline
from gossipcache.client.transport.warnings import warning_handler
from gossipcache.errors import (
    GossipcacheError,
    HomeInUse,
    NodeUnreachable,
    TimedOut,
    explain_process_limits,
    from_code,
)
from gossipcache.home.autostart_block import find_autostart_obstacle
from gossipcache.home.command_locks import lock_startup
from gossipcache.home.config_file import read_config_text
from gossipcache.home.directory import Home, SettingValues
from gossipcache.home.host import find_python
from gossipcache.home.identity import is_member
from gossipcache.home.node_lock import (
    RunMode,
    check_node_can_be_stopped,
    check_not_used_by_other_host,
    find_running_node,
    is_locked,
    parse_ready_line,
)
from gossipcache.home.private_files import open_private_file
from gossipcache.home.system_node import (
    can_use_system_socket,
    explain_missing_node,
    has_system_node,
)
from gossipcache.requests import LimitsChange, LimitsRequest
from gossipcache.system.fork_safety import close_in_forked_children, fork_lock

if TYPE_CHECKING:
    from gossipcache.home.settings import Settings

START_TIMEOUT_S = 30.0
SYSTEM_NODE_RESTART_TIMEOUT_S = 10.0
"""How long to wait for the system-wide node, whose socket stays in place while it restarts."""
MAX_STARTUP_REPORT_BYTES = 64 * 1024
RUNTIME_ADJUSTABLE_SETTINGS = {f"transfer.{name}": name for name in LimitsChange.__struct_fields__}
"""The settings that a running node can change, with their names in `/v1/limits`."""
_INHERITED_VARIABLES = frozenset((
    "HOME", "LANG", "LANGUAGE", "LD_LIBRARY_PATH", "LOGNAME", "PATH", "PYTHONDONTWRITEBYTECODE",
    "PYTHONHOME", "PYTHONPYCACHEPREFIX", "TZ", "USER",
    # Needed to reach the origins of the gateway:
    "ALL_PROXY", "HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY",
    "all_proxy", "https_proxy", "http_proxy", "no_proxy",
))  # fmt: skip
_INHERITED_PATH_VARIABLES = frozenset(("PYTHONPATH", "SSL_CERT_DIR", "SSL_CERT_FILE"))
"""These are made absolute, because the node has a different working directory."""


class StartupPipe:
    """The channel on which a background node sends one startup report to its launcher, if any."""

    def __init__(self, descriptor: int | None) -> None:
        self._descriptor = descriptor
        if descriptor is not None:
            os.set_inheritable(descriptor, False)

    def report_ready(self, line: str) -> None:
        """Report a successful start, with the node's ready line."""
        self._send({"ready": line})

    def report_error(self, error: GossipcacheError) -> None:
        """Report a failed start. Does nothing after the first report."""
        self._send({"code": error.code, "message": error.message, "hint": error.hint})

    def _send(self, message: Mapping[str, str]) -> None:
        if self._descriptor is None:
            return
        with suppress(BrokenPipeError, ConnectionResetError):
            os.write(self._descriptor, json.dumps(message).encode())
        os.close(self._descriptor)
        self._descriptor = None


def read_settings(home: Home, flags: SettingValues) -> Settings:
    """Load the settings of `home` from `flags`, the environment and `config.toml`."""
    from gossipcache.home.settings import load_settings  # Not needed if a node is running.

    return load_settings(flags, os.environ, read_config_text(home), str(home.config_path))


def fetch_running_settings(home: Home) -> dict[str, Any]:
    """Fetch the running node's effective settings, keyed by name.

    The result is empty if no node is running.
    """
    running = find_running_node(home)
    if running is None:
        return {}
    try:
        limits = ControlClient(Home(home.path)).send(LimitsRequest(), timeout_s=5.0)
    except (NodeUnreachable, TimedOut):
        return running.settings
    return running.settings | {
        key: getattr(limits, name) for key, name in RUNTIME_ADJUSTABLE_SETTINGS.items()
    }


@contextmanager
def freeze_gc_after_imports() -> Iterator[None]:
    """Suspend garbage collection while importing a node's modules, then freeze the objects.

    They live as long as the process, and scanning them took an eighth of startup and shutdown time.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def start_background_node(
    home: Home, mode: RunMode, flags: SettingValues, timeout_s: float = math.inf
) -> str:
    """Start a node in the background, through systemd if it is enabled, and return its ready line.

    If the node fails to start, its error is raised here. After `TimedOut`, it goes on starting.
    """
    from gossipcache.client.user_service import UserService

    home.prepare()
    home.warn_if_store_is_remote()
    settings = read_settings(home, flags)
    environment = _build_node_environment(has_s3_origins=bool(settings["gateway.s3_origins"]))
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
        report = json.loads(_spawn_node(home, mode, flags, environment, timeout_s))
    if "code" in report:
        raise from_code(report["code"], report["message"], report["hint"])
    return cast("str", report["ready"])


def _spawn_node(
    home: Home,
    mode: RunMode,
    flags: SettingValues,
    environment: Mapping[str, str],
    timeout_s: float,
) -> bytes:
    """Start the node's process, and return its startup report."""
    import subprocess

    with fork_lock:  # A forked child holding `theirs` would hide the node's exit from us.
        ours, theirs = socket.socketpair()
        close_in_forked_children(ours)
        close_in_forked_children(theirs)
    with ours:
        with theirs, open_log(home) as log, explain_process_limits():
            log_size = os.fstat(log).st_size
            # Other users can read the command line, which is fine because no flag is secret.
            arguments = {
                "home": str(home.path),
                "mode": mode,
                "report_fd": theirs.fileno(),
                "flags": flags,
            }
            child = subprocess.Popen(
                [find_python(), "-P", "-m", "gossipcache.daemon", json.dumps(arguments)],
                stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=log,
                cwd="/", env=environment,
                pass_fds=(theirs.fileno(),), start_new_session=True,
            )  # fmt: skip
        report = _read_startup_report(ours, Deadline(min(timeout_s, START_TIMEOUT_S)))
    child.wait()  # It exits as soon as it has forked the real node.
    if report:
        return report
    new_log = b""
    with suppress(OSError):
        new_log = home.log_path.read_bytes()[log_size:].strip()
    reason = new_log.rpartition(b"\n")[2].decode(errors="replace") or "it exited without a message"
    raise GossipcacheError(f"cannot start the node: {reason}", f"see {home.log_path}")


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
    home.prepare()
    with lock_startup(home, client.deadline.remaining_s):
        if client.is_node_listening():
            return client
        if is_member(home) or read_settings(home, {}).has_listeners:
            announce(f"starting the node in {home.path}")
        else:
            announce(f"starting a node for this user only in {home.path} (no network port)")
        start_background_node(home, "auto", {}, client.deadline.remaining_s)
    return client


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


@contextmanager
def open_log(home: Home) -> Iterator[int]:
    """Open the node's log for appending, or /dev/null if the home is read-only."""
    try:
        descriptor = open_private_file(home.log_path, os.O_WRONLY | os.O_APPEND)
    except OSError as error:
        if error.errno != errno.EROFS:
            raise
        descriptor = os.open(os.devnull, os.O_WRONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _build_node_environment(*, has_s3_origins: bool) -> dict[str, str]:
    """Build a minimal environment for the node, because other variables may contain secrets."""
    prefixes = ("GOSSIPCACHE_", "LC_", *(["AWS_"] if has_s3_origins else []))
    environment = {
        name: value
        for name, value in os.environ.items()
        if name in _INHERITED_VARIABLES or name.startswith(prefixes)
    }
    for name in _INHERITED_PATH_VARIABLES & os.environ.keys():
        paths = os.environ[name]
        if paths:
            environment[name] = os.pathsep.join(map(os.path.abspath, paths.split(os.pathsep)))
    environment["PYTHONPATH"] = build_python_path(environment)
    return environment


def build_python_path(environment: Mapping[str, str]) -> str:
    """Return the `PYTHONPATH` with which a child finds the same packages as this process.

    A notebook or a packaged application may have added them to `sys.path` only.
    """
    package_root = Path(__file__).resolve().parents[2]
    # The user's own files there could shadow a module that only the node imports.
    program_directories = [path for path in (Path(), Path(sys.argv[0]).parent) if path.exists()]
    paths = environment.get("PYTHONPATH", "").split(os.pathsep)
    for entry in sys.path:
        with suppress(OSError):  # The entry or the working directory does not exist.
            path = Path(entry).resolve(strict=True)
            is_program_directory = any(map(path.samefile, program_directories))
            if path == package_root or not is_program_directory:
                paths.append(str(path))
    return os.pathsep.join(filter(None, paths))


def _read_startup_report(report: socket.socket, deadline: Deadline) -> bytes:
    """Read the new node's startup report, which is empty if the node exited without sending it."""
    data = b""
    poller = select.poll()
    poller.register(report, select.POLLIN)
    while len(data) < MAX_STARTUP_REPORT_BYTES:
        if not poller.poll(1000 * max(0, deadline.remaining_s)):
            raise TimedOut("timed out waiting for the node to start", "run 'gossipcache node logs'")
        part = report.recv(MAX_STARTUP_REPORT_BYTES)
        if not part:
            break
        data += part
    return data
