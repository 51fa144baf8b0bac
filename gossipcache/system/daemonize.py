"""Detach a background node from its caller and reset inherited process attributes.

The command that starts the node may run with tight resource limits or at idle priority, but the
node outlives it and serves other programs. `gossipcache.client.autostart` takes care of the
environment, the working directory and file descriptors.
"""

from __future__ import annotations

import os
import resource
import signal
import threading
from contextlib import suppress

TARGET_OPEN_FILE_LIMIT = 65_536
"""Target for RLIMIT_NOFILE. The usual default of 1,024 is too low for a node with many peers."""
THREAD_STACK_BYTES = 8 * 2**20
"""Linux's default stack size. We set it explicitly because threads would inherit RLIMIT_STACK."""

_NO_LIMIT = resource.RLIM_INFINITY
_RESOURCE_LIMITS = {
    "RLIMIT_AS": (_NO_LIMIT, _NO_LIMIT),
    "RLIMIT_CPU": (_NO_LIMIT, _NO_LIMIT),
    "RLIMIT_DATA": (_NO_LIMIT, _NO_LIMIT),
    "RLIMIT_FSIZE": (_NO_LIMIT, _NO_LIMIT),
    "RLIMIT_NOFILE": (TARGET_OPEN_FILE_LIMIT, 4096),
    "RLIMIT_NPROC": (_NO_LIMIT, 1024),
    "RLIMIT_STACK": (THREAD_STACK_BYTES, 2**20),
}
"""The (desired, minimum) values of each resource limit."""
_SIGNALS_IGNORED_BY_PYTHON = frozenset((signal.SIGPIPE, signal.SIGXFSZ))


def detach() -> None:
    """Reset inherited process attributes where permitted, then fork into a new session.

    The parent exits immediately, so the caller never has to wait for the node to exit.
    """
    for name, (desired, _) in _RESOURCE_LIMITS.items():
        _set_resource_limit(getattr(resource, name), desired)
    _set_resource_limit(resource.RLIMIT_CORE, 0)  # A core dump would contain private keys.
    threading.stack_size(THREAD_STACK_BYTES)
    for number in signal.valid_signals() - _SIGNALS_IGNORED_BY_PYTHON:
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    with suppress(OSError):
        os.sched_setaffinity(0, range(os.sysconf("SC_NPROCESSORS_CONF")))
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, 0)
    with suppress(OSError), open("/proc/self/oom_score_adj", "w") as file:
        file.write("0")
    if os.fork():
        os._exit(0)
    os.setsid()


def raise_open_file_limit() -> None:
    """Raise RLIMIT_NOFILE towards `TARGET_OPEN_FILE_LIMIT`, as far as permitted."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != _NO_LIMIT and soft < TARGET_OPEN_FILE_LIMIT:
        _set_resource_limit(resource.RLIMIT_NOFILE, TARGET_OPEN_FILE_LIMIT)


def find_low_hard_limits() -> dict[str, int]:
    """Return the limits that are too low for a node and that only root can raise.

    If the process has been niced, the result includes `PRIORITY` with the negated nice value.
    """
    low_limits = {}
    for name, (_, minimum) in _RESOURCE_LIMITS.items():
        _, hard = resource.getrlimit(getattr(resource, name))
        if hard != _NO_LIMIT and (minimum == _NO_LIMIT or hard < minimum):
            low_limits[name] = hard
    niceness = os.getpriority(os.PRIO_PROCESS, 0)
    if niceness > 0:
        low_limits["PRIORITY"] = -niceness
    return low_limits


def _set_resource_limit(limit: int, desired: int) -> None:
    """Set a resource limit to `desired`, falling back to the hard limit."""
    _, hard = resource.getrlimit(limit)
    for limits in ((desired, hard), (desired, desired), (hard, hard)):
        with suppress(OSError, ValueError):
            resource.setrlimit(limit, limits)
            return
