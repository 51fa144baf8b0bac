"""Make the system calls of `gossipcache.system.disk` fail, one line of that module at a time."""

import fcntl
import os
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from gossipcache.system import disk

_CALLS_WITH_PATH = "chmod listdir lstat mkdir open readlink replace rmdir stat statvfs unlink"
_OTHER_CALLS = (
    "fchmod fchown fdatasync fstat fsync ftruncate getxattr ioctl link lseek posix_fadvise"
    " posix_fallocate pread preadv pwrite rename sendfile setxattr symlink utime write"
)


class FailingCalls:
    """Replacements for the names through which the module reaches the kernel.

    Attributes:
        lines: The lines that have made a call.
        failing_line: The line whose calls fail with `errno`.
    """

    def __init__(self, failing_line: int = 0, errno: int = 0) -> None:
        self.lines: set[int] = set()
        self.failing_line = failing_line
        self.errno = errno

    def install(self, set_attribute: Callable[[object, str, object], None]) -> None:
        names = f"{_CALLS_WITH_PATH} {_OTHER_CALLS}".split()
        for module in (os, fcntl):
            calls = {name: self._wrap(call) for name, call in vars(module).items() if name in names}
            set_attribute(disk, module.__name__, SimpleNamespace(**vars(module) | calls))
        set_attribute(disk, "_call_libc", self._wrap(disk._call_libc))

    def _wrap(self, call: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(*arguments: Any, **options: Any) -> Any:
            line = sys._getframe(1).f_lineno
            self.lines.add(line)
            if line != self.failing_line:
                return call(*arguments, **options)
            # Like Python, report the argument as it was given, even if it is only a relative name.
            filename = [str(arguments[0])] if call.__name__ in _CALLS_WITH_PATH.split() else []
            raise OSError(self.errno, os.strerror(self.errno), *filename)

        return wrapper
