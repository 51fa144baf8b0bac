"""Detach a background node from its caller and reset inherited process attributes.

The command that starts the node may run with tight resource limits or at idle priority, but the
node outlives it and serves other programs. `client.launch.spawn` takes care of the environment,
the working directory and file descriptors.
"""

import os
import signal
from contextlib import suppress

from gossipcache.system.resource_limits import reset_resource_limits

_SIGNALS_IGNORED_BY_PYTHON = frozenset((signal.SIGPIPE, signal.SIGXFSZ))


def detach() -> None:
    """Reset inherited process attributes where permitted, then fork into a new session.

    The parent exits immediately, so the caller never has to wait for the node to exit.
    """
    reset_resource_limits()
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
