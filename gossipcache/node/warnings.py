"""Warnings that a command raises on the way, and that its caller reports with the result.

A name is resolved deep inside a command, but only the caller knows how to reach the user: through a
field of the result, or through an HTTP header.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_Collector = tuple[dict[str, None], Callable[[str], str]]
"""The warnings that were found, and the function that renders each."""
_collectors: ContextVar[tuple[_Collector, ...]] = ContextVar("warnings", default=())


@contextmanager
def collect_warnings(render: Callable[[str], str] = str) -> Iterator[dict[str, None]]:
    """Yield an ordered set that receives the warnings of this task and of those it starts.

    Each is passed through `render`.
    """
    found: dict[str, None] = {}
    token = _collectors.set((*_collectors.get(), (found, render)))
    try:
        yield found
    finally:
        _collectors.reset(token)


def warn(message: str) -> None:
    """Add a warning to every enclosing `collect_warnings` block."""
    for found, render in _collectors.get():
        found[render(message)] = None
