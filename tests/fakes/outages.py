"""Make one kind of system call fail for one path, as a disk does during an outage."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch


@contextmanager
def fail_calls(name: str, path: Path, code: int = errno.EIO) -> Iterator[None]:
    """Have `os.<name>` raise the errno `code` if it is given `path`, or a descriptor of it."""
    call = getattr(os, name)

    def fail_or_call(target: Any, *arguments: Any, **options: Any) -> Any:
        location = os.readlink(f"/proc/self/fd/{target}") if isinstance(target, int) else target
        if os.fsdecode(location) == str(path):
            raise OSError(code, os.strerror(code), str(path))
        return call(target, *arguments, **options)

    with patch.object(os, name, fail_or_call):
        yield
