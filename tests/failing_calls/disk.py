"""A directory whose file system calls fail on request, for the processes that it supervises."""

import ctypes
import errno
import os
import select
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.failing_calls.seccomp import Notification, answer_notification, receive_notification
from tests.failing_calls.system_calls import SYSTEM_CALLS, Effect, SystemCall

_AT_FDCWD = -100
_PATH_MAX = 4096


@dataclass(frozen=True)
class Fault:
    """A way in which a disk fails."""

    name: str
    error: int
    effects: frozenset[Effect] = frozenset(Effect)
    """The calls that it can hit."""
    is_lasting: bool = True
    """Whether the later calls fail too."""

    @property
    def cause_pattern(self) -> str:
        """A regular expression for a message that names this fault."""
        if self.error == errno.ENOSPC:
            return "(?i)space|full|no room"
        # Another machine learns that a holder's disk fails, but not with which error.
        return f"(?i){os.strerror(self.error)}|cannot read its disk"


EIO_ONCE = Fault("eio-once", errno.EIO, is_lasting=False)
DENIED_ONCE = Fault("denied-once", errno.EACCES, is_lasting=False)
DEAD = Fault("dead", errno.EIO)
STALE = Fault("stale", errno.ESTALE)
UNREADABLE = Fault("unreadable", errno.EIO, frozenset({Effect.READ}))
FULL = Fault("full", errno.ENOSPC, frozenset({Effect.ALLOCATE}))
READ_ONLY = Fault("read-only", errno.EROFS, frozenset({Effect.CHANGE, Effect.ALLOCATE}))
FAULTS = (EIO_ONCE, DENIED_ONCE, DEAD, STALE, UNREADABLE, FULL, READ_ONLY)


class FailingDisk:
    """Counts the calls below `root` that `fault` can hit, and fails number `position`, from 1.

    If `position` is None, nothing fails.
    """

    def __init__(self, root: Path, fault: Fault, position: int | None) -> None:
        self.fault = fault
        self.first_failure: str | None = None
        """The name and the path of the first call that has failed."""
        self.is_used = False
        """Whether any call has reached the disk while it was armed."""
        self._root = root.resolve()
        self._position = position
        self._count = 0
        self._is_armed = False
        self._uses: defaultdict[int | None, list[SystemCall]] = defaultdict(list)
        for call in SYSTEM_CALLS:
            self._uses[call.number].append(call)

    @contextmanager
    def arm(self) -> Iterator[None]:
        """Count and fail calls for the duration of the block. Outside it, the disk is healthy."""
        self._is_armed = True
        try:
            yield
        finally:
            self._is_armed = False

    @contextmanager
    def supervise(self, listener: int) -> Iterator[None]:
        """Answer the calls of a seccomp listener in a thread, which closes it at the end."""
        stop = os.eventfd(0)
        thread = threading.Thread(target=self._answer_calls, args=(listener, stop))
        thread.start()
        try:
            yield
        finally:
            os.eventfd_write(stop, 1)
            thread.join()
            os.close(stop)

    def _answer_calls(self, listener: int, stop: int) -> None:
        poller = select.poll()
        poller.register(listener, select.POLLIN)
        poller.register(stop, select.POLLIN)
        try:
            # Any other event means that we must stop, or that the last process has exited.
            while poller.poll() == [(listener, select.POLLIN)]:
                notification = receive_notification(listener)
                if notification is not None:
                    answer_notification(listener, notification, self._count_call(notification))
        finally:
            os.close(listener)

    def _count_call(self, notification: Notification) -> int | None:
        """Count a call if the fault can hit it, and return its error if it must fail."""
        if not self._is_armed:
            return None
        for call in self._uses[notification.number]:
            path = _find_path(call, notification)
            if path is None or not f"{path}/".startswith(f"{self._root}/"):
                continue
            self.is_used = True
            if _resolve_effect(call, notification, path) not in self.fault.effects:
                continue
            self._count += 1
            if self._count == self._position:
                self.first_failure = f"{call.name} {os.path.relpath(path, self._root)}"
                return self.fault.error
            if self.first_failure is not None and self.fault.is_lasting:
                return self.fault.error
        return None


def _find_path(call: SystemCall, notification: Notification) -> str | None:
    """Return the file that a call is about, or None if the descriptor or the caller is gone."""
    process, arguments = f"/proc/{notification.thread_id}", notification.arguments
    fd = _AT_FDCWD if call.fd is None else ctypes.c_int(arguments[call.fd]).value
    address = 0 if call.path is None else arguments[call.path]
    try:
        name = _read_string(process, address) if address else ""
        if os.path.isabs(name):
            return name
        start = os.readlink(f"{process}/cwd" if fd == _AT_FDCWD else f"{process}/fd/{fd}")
    except FileNotFoundError, ProcessLookupError:
        return None
    return os.path.normpath(os.path.join(start, name))


def _read_string(process: str, address: int) -> str:
    with open(f"{process}/mem", "rb", buffering=0) as memory:
        data = os.pread(memory.fileno(), _PATH_MAX, address)
    return os.fsdecode(data.partition(b"\0")[0])


def _resolve_effect(call: SystemCall, notification: Notification, path: str) -> Effect:
    """Return what this call asks of the disk, given its flags and what exists."""
    if call.effect is Effect.CREATE:
        return Effect.LOOKUP if os.path.lexists(path) else Effect.ALLOCATE
    if call.effect is not Effect.OPEN:
        return call.effect
    flags = notification.arguments[2]
    if flags & os.O_TMPFILE == os.O_TMPFILE:
        return Effect.ALLOCATE
    if flags & os.O_CREAT and not os.path.lexists(path):
        return Effect.ALLOCATE
    return Effect.CHANGE if flags & os.O_ACCMODE else Effect.LOOKUP
