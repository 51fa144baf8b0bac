"""Resets what a node in the background has inherited from the program that started the node.

The first caller may be a job with limits, or a backup at the lowest priority. The node goes on to
serve other programs. The variables of the environment, the working folder and the descriptors are
chosen by `gossipcache.client.autostart`.
"""

from __future__ import annotations

import os
import platform
import resource
import signal
import sys
import threading
from contextlib import suppress

DESIRED_OPEN_FILES = 65_536
"""The usual limit (1,024) is below what peers may open."""
THREAD_STACK_BYTES = 8 * 2**20
"""The usual size. The system takes that of threads from the caller's limit."""

_NO_LIMIT = resource.RLIM_INFINITY
_LIMITS = {
    "RLIMIT_AS": (_NO_LIMIT, _NO_LIMIT),
    "RLIMIT_CPU": (_NO_LIMIT, _NO_LIMIT),
    "RLIMIT_DATA": (_NO_LIMIT, _NO_LIMIT),
    "RLIMIT_FSIZE": (_NO_LIMIT, _NO_LIMIT),
    "RLIMIT_NOFILE": (DESIRED_OPEN_FILES, 4096),
    "RLIMIT_NPROC": (_NO_LIMIT, 1024),
    "RLIMIT_STACK": (THREAD_STACK_BYTES, 2**20),
}
"""For each limit: the value that a node asks for, and the lowest sufficient value."""
_PROC_DEFAULTS = {"oom_score_adj": "0", "timerslack_ns": "50000"}
"""Files in /proc/self, with the usual content."""
_IGNORED_BY_PYTHON = frozenset((signal.SIGPIPE, signal.SIGXFSZ))
SYSCALL_NUMBERS = {"x86_64": (251, 238), "aarch64": (30, 237)}
"""The numbers of ioprio_set(2) and set_mempolicy(2), for which Python has no functions."""


def detach() -> None:
    """Undoes what this process has inherited, as far as permitted, and goes on in a child process.
    So the caller never has to wait for the end of the node."""
    for name, (desired, _) in _LIMITS.items():
        _set_limit(getattr(resource, name), desired)
    _set_limit(resource.RLIMIT_CORE, 0)  # The memory of a node holds keys.
    threading.stack_size(THREAD_STACK_BYTES)
    for number in signal.valid_signals() - _IGNORED_BY_PYTHON:
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    with suppress(OSError):
        os.sched_setaffinity(0, range(os.sysconf("SC_NPROCESSORS_CONF")))
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, 0)
    _reset_io_priority_and_memory_policy()
    for name, value in _PROC_DEFAULTS.items():
        with suppress(OSError), open(f"/proc/self/{name}", "w") as file:
            file.write(value)
    if os.fork():
        os._exit(0)
    os.setsid()


def raise_open_file_limit() -> None:
    """Raises the limit of open files as far as permitted."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != _NO_LIMIT and soft < DESIRED_OPEN_FILES:
        _set_limit(resource.RLIMIT_NOFILE, DESIRED_OPEN_FILES)


def find_low_hard_limits() -> dict[str, int]:
    """The limits of this process that are too low for a node, and that only root can raise, by
    name. `PRIORITY` is a negative number if other programs come first."""
    low_limits = {}
    for name, (_, minimum) in _LIMITS.items():
        _, hard = resource.getrlimit(getattr(resource, name))
        if hard != _NO_LIMIT and (minimum == _NO_LIMIT or hard < minimum):
            low_limits[name] = hard
    if (niceness := os.getpriority(os.PRIO_PROCESS, 0)) > 0:
        low_limits["PRIORITY"] = -niceness
    return low_limits


def _set_limit(limit: int, desired: int) -> None:
    """Sets a limit to `wanted`, or to the hard limit if only root may raise that."""
    _, hard = resource.getrlimit(limit)
    for limits in ((desired, hard), (desired, desired), (hard, hard)):
        with suppress(OSError, ValueError):
            resource.setrlimit(limit, limits)
            return


def _reset_io_priority_and_memory_policy() -> None:
    """Undoes ionice(1) and numactl(8)."""
    numbers = SYSCALL_NUMBERS.get(platform.machine())
    if numbers is None or sys.maxsize < 2**32:
        return
    import ctypes

    ioprio_set, set_mempolicy = numbers
    syscall = ctypes.CDLL(None).syscall
    syscall(ioprio_set, 1, 0, 0)  # of this process: the one that fits its niceness
    syscall(set_mempolicy, 0, None, 0)
