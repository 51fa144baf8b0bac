"""Start up as a background node, and report the outcome to whoever launched this process.

`client.launch` is the other side.
"""

import json
import logging
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from gossipcache.client.launch.user_service import NO_RESTART_STATUS, UserService
from gossipcache.daemon.detach import detach
from gossipcache.daemon.log import STDERR
from gossipcache.daemon.process import load_settings_and_configure_logging, run_daemon
from gossipcache.errors import GossipcacheError, make_thread_limit_error
from gossipcache.home.autostart_block import find_autostart_obstacle
from gossipcache.home.directory import Home, SettingValues
from gossipcache.home.node_lock import RunMode, is_locked
from gossipcache.home.private_files import open_log
from gossipcache.system.bug_report import convert_exception

_log = logging.getLogger("gossipcache.daemon")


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


def main() -> int:
    """Run a background node, and return the exit code.

    The arguments are a JSON object from `client.launch.spawn`, or `service HOME` from systemd.
    """
    if sys.argv[1] == "service":
        return _run_service(Home(Path(sys.argv[2])))
    launch_args = json.loads(sys.argv[1])
    startup_pipe = StartupPipe(launch_args["report_fd"])
    try:
        detach()
    except BlockingIOError:  # See EAGAIN in fork(2).
        startup_pipe.report_error(make_thread_limit_error())
        return 1
    home = Home(Path(launch_args["home"]))
    return _run_background(home, launch_args["flags"], launch_args["mode"], startup_pipe)


def _run_service(home: Home) -> int:
    """Run the node of a systemd user unit. systemd restarts it after any other failure."""
    request = UserService(home).take_flags()
    if request is None:
        if not home.key_path.exists():  # Its disk may be mounted later.
            print(f"cannot start the node: {home.path} is missing or empty", file=sys.stderr)
            return 1
        obstacle = "another one is running" if is_locked(home) else find_autostart_obstacle(home)
        if obstacle:
            print(f"not starting the node, because {obstacle}", file=sys.stderr)
            return NO_RESTART_STATUS
    flags, report_fd = request or ({}, None)
    with open_log(home.log_path) as log:
        os.dup2(log, STDERR)
    return _run_background(home, flags, "background", StartupPipe(report_fd))


def _run_background(
    home: Home, flags: SettingValues, mode: RunMode, startup_pipe: StartupPipe
) -> int:
    try:
        settings = load_settings_and_configure_logging(home, flags, home.log_path)
        run_daemon(home, settings, mode, startup_pipe.report_ready)
    except GossipcacheError as error:
        _log.error(error.message)
        startup_pipe.report_error(error)
        return error.exit_code
    except BaseException as error:
        _log.critical("node crashed", exc_info=error)
        startup_pipe.report_error(convert_exception(error))
        return 1
    return 0
