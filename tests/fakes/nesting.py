"""Nodes that publish names inside directories, as the two sides of a split can."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, patch

from gossipcache import testing
from gossipcache.node.names import publisher


@contextmanager
def allow_nested_names() -> Iterator[None]:
    """Remove the checks from this process, and for good from each `LocalNode` that it starts."""
    with (
        patch.object(publisher, "check_outside_directories"),
        patch.object(publisher, "check_no_names_inside", AsyncMock()),
        patch("gossipcache.testing.subprocess", SimpleNamespace(Popen=_start_node)),
    ):
        yield


def _start_node(command: list[str], **options: Any) -> subprocess.Popen[bytes]:
    home = command[-1]
    return subprocess.Popen([sys.executable, "-P", __file__, home], **options)


if __name__ == "__main__":
    with allow_nested_names():
        testing._main()
