"""Start a node as a child process, which reports success or failure over a socket.

The child inherits as little as possible. We choose its environment, working directory and file
descriptors, and it resets the rest in `daemon.detach`.
"""

import json
import os
import select
import socket
import subprocess
from collections.abc import Mapping

from gossipcache.client.transport.deadline import Deadline
from gossipcache.errors import GossipcacheError, TimedOut, explain_process_limits
from gossipcache.home.directory import Home, SettingValues
from gossipcache.home.host import find_python
from gossipcache.home.node_lock import RunMode
from gossipcache.home.private_files import open_log
from gossipcache.system.fork_safety import close_in_forked_children, fork_lock
from gossipcache.system.os_errors import suppress_failed_call

MAX_STARTUP_REPORT_BYTES = 64 * 1024


def spawn_node(
    home: Home,
    mode: RunMode,
    flags: SettingValues,
    environment: Mapping[str, str],
    timeout_s: float,
) -> bytes:
    """Start the node's process, and return its startup report."""
    with fork_lock:  # A forked child holding `theirs` would hide the node's exit from us.
        ours, theirs = socket.socketpair()
        close_in_forked_children(ours)
        close_in_forked_children(theirs)
    with ours:
        with theirs, open_log(home.log_path) as log, explain_process_limits():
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
        report = _read_startup_report(ours, Deadline(timeout_s))
    child.wait()  # It exits as soon as it has forked the real node.
    if report:
        return report
    new_log = b""
    with suppress_failed_call():
        new_log = home.log_path.read_bytes()[log_size:].strip()
    reason = new_log.rpartition(b"\n")[2].decode(errors="replace") or "it exited without a message"
    raise GossipcacheError(f"cannot start the node: {reason}", f"see {home.log_path}")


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
