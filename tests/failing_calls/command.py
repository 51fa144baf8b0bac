"""Run a command whose file system calls a `FailingDisk` can make fail.

`python -m tests.failing_calls.command WORD...` is `gossipcache WORD...`. It also knows `get NAME`,
which prints the result of `Cache.get`. If standard input is a socket, the command installs a
seccomp filter, and sends the listener there.
"""

import os
import socket
import stat
import sys

from gossipcache import Cache
from gossipcache.__main__ import main
from gossipcache.errors import GossipcacheError
from tests.failing_calls.seccomp import install_filter
from tests.failing_calls.system_calls import SYSTEM_CALLS


def send_listener() -> None:
    """Install the filter, send its listener to standard input, and then read from /dev/null."""
    numbers = {call.number for call in SYSTEM_CALLS if call.number is not None}
    devnull = os.open(os.devnull, os.O_RDONLY)
    with socket.socket(fileno=os.dup(0)) as supervisor:
        listener = install_filter(sorted(numbers))
        socket.send_fds(supervisor, [b"listener"], [listener])
    os.dup2(devnull, 0)
    os.close(devnull)
    os.close(listener)


def print_checkout(name: str) -> int:
    try:
        print(Cache(start=False).get(name))
    except (GossipcacheError, OSError) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    if stat.S_ISSOCK(os.fstat(0).st_mode):
        send_listener()
    sys.exit(print_checkout(sys.argv[2]) if sys.argv[1] == "get" else main())
