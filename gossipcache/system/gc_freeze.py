"""Keep the garbage collector away from the modules that a process imports at startup."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def freeze_gc_after_imports() -> Iterator[None]:
    """Suspend garbage collection while importing a node's modules, then freeze the objects.

    They live as long as the process, so scanning them would only slow down startup and shutdown.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
