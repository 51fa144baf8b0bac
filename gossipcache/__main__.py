"""The entry point of `gossipcache` and `python -m gossipcache`."""

import gc
import os
import signal
import sys

GC_THRESHOLD = 100_000
"""The net number of new objects that triggers a garbage collection."""


def main() -> int:
    """Set up the process, run a command and return its exit code."""
    if not _is_supported_platform():
        sys.stderr.write(
            "error: unsupported operating system: gossipcache requires Linux\n"
            "hint: install it on one of your Linux machines, log in with 'ssh HOST', and run the"
            " command there; rsync can carry files between that machine and this one\n"
        )
        return 1
    # Imports, including those of each command, create many objects but no garbage, and the OS
    # reclaims whatever is left at exit. Skipping those collections saves about an eighth of a short
    # command's run time.
    gc.set_threshold(GC_THRESHOLD)
    _reopen_closed_stdio()
    sigint_handler = signal.getsignal(signal.SIGINT)
    # Let Ctrl-C kill the process without a traceback while it imports. A shell ignores SIGINT in
    # background jobs, and that must not change.
    if sigint_handler is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    if sys.argv[1:2] == ["remote"]:
        from gossipcache.cli.remote import main as run_command
    else:
        from gossipcache.cli.app import main as run_command

    signal.signal(signal.SIGINT, sigint_handler)
    for signum in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(signum) is signal.SIG_DFL:
            # Treat these like Ctrl-C, so that commands clean up their temporary files.
            signal.signal(signum, signal.default_int_handler)
    try:
        return run_command()
    finally:
        gc.freeze()


def _is_supported_platform() -> bool:
    """Check for Linux, and for a Python build that exposes its system calls."""
    try:
        import fcntl  # noqa: F401
    except ImportError:
        return False
    return sys.platform == "linux" and hasattr(os, "O_PATH")


def _reopen_closed_stdio() -> None:
    """Open /dev/null on any of descriptors 0 to 2 that is closed.

    Otherwise a file or socket could reuse the descriptor and receive our output. A closed stdin is
    opened write-only, so that importing it fails instead of storing an empty file.
    """
    for fd, name, mode in ((0, "stdin", "r"), (1, "stdout", "w"), (2, "stderr", "w")):
        try:
            os.fstat(fd)
        except OSError:
            os.open(os.devnull, os.O_RDWR if fd else os.O_WRONLY)
            setattr(sys, name, open(fd, mode, closefd=False))  # noqa: SIM115


if __name__ == "__main__":
    sys.exit(main())
