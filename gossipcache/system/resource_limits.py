"""The resource limits that a node needs, which its process may not have inherited."""

import os
import resource
import threading

from gossipcache.system.os_errors import suppress_failed_call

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


def reset_resource_limits() -> None:
    """Replace the inherited limits with those that suit a node, as far as permitted."""
    for name, (desired, _) in _RESOURCE_LIMITS.items():
        _set_resource_limit(getattr(resource, name), desired)
    _set_resource_limit(resource.RLIMIT_CORE, 0)  # A core dump would contain private keys.
    threading.stack_size(THREAD_STACK_BYTES)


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
        with suppress_failed_call(ValueError):
            resource.setrlimit(limit, limits)
            return
