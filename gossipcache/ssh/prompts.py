"""Let the user answer the prompts of ssh, for one host at a time, and once for each host.

Every host is tried without prompts first. If it refuses, ssh gets the terminal, and leaves a
`ControlMaster` through which our other logins pass. We never see an answer.
"""

import os
import subprocess
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from typing import BinaryIO

import trio

from gossipcache.errors import explain_process_limits
from gossipcache.ssh.launcher import Launcher
from gossipcache.system.os_errors import failed_call

DisplayFactory = Callable[[], AbstractContextManager[object]]
"""Returns a context manager that draws on the terminal, and erases its drawing at the end."""

_POLL_INTERVAL_S = 0.05


class Terminal:
    """The terminal of this process, which shows either one prompt or the progress display."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # Several threads may each run a `send`.
        self._create_display: DisplayFactory = nullcontext
        self._display = ExitStack()

    @property
    def is_prompting(self) -> bool:
        """Whether a prompt may be waiting, so that nothing else should be printed."""
        return self._lock.locked()

    @contextmanager
    def show(self, create_display: DisplayFactory) -> Iterator[None]:
        """Show a display during the block. Each prompt ends it, and a new one follows."""
        self._create_display = create_display
        try:
            if not self.is_prompting:
                self._display.enter_context(create_display())
            yield
        finally:
            self._create_display = nullcontext
            self._display.close()

    @asynccontextmanager
    async def reserve(self) -> AsyncIterator[None]:
        """Wait for the other prompts, and hide the display during the block."""
        while not self._lock.acquire(blocking=False):  # noqa: ASYNC110 - It spans Trio loops.
            await trio.sleep(_POLL_INTERVAL_S)
        try:
            self._display.close()
            yield
        finally:
            self._lock.release()
            self._display.enter_context(self._create_display())


TERMINAL = Terminal()


def _open_terminal() -> BinaryIO:
    return open("/dev/tty", "r+b", buffering=0)


def is_in_foreground() -> bool:
    """Return whether we own a terminal. A prompt would stop a background job."""
    try:
        with _open_terminal() as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except failed_call():
        return False


async def log_in_with_prompts(launcher: Launcher, host: str) -> bool:
    """Give `launcher` a master for `host`, unless the user has been asked for that one before.

    Return whether the login has succeeded.
    """
    async with TERMINAL.reserve():
        # The job may have moved to the background while it waited.
        if not launcher.has_prompted(host) and is_in_foreground():
            await _start_master(launcher, host)
    return launcher.has_master(host)


async def _start_master(launcher: Launcher, host: str) -> None:
    command, socket = launcher.prepare_master(host)
    with _open_terminal() as terminal, explain_process_limits():
        # Some prompts do not name the host, and others have only its address.
        terminal.write(f"logging in to {host}\n".encode())
        # The instructions for a second factor go to stderr, even if ours is redirected.
        ssh = await trio.run_process(
            command, stdout=subprocess.DEVNULL, stderr=terminal, check=False
        )
    if ssh.returncode == 0:
        launcher.use_master(host, socket)
