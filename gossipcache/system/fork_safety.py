"""Descriptors that a forked child closes at once.

A child shares each open descriptor with its parent. Without this module a lock would last until the
last child ends, a port would stay taken, and a node would not notice that its client was killed.
"""

from __future__ import annotations

import os
from contextlib import suppress
from threading import RLock
from typing import Protocol
from weakref import WeakSet

fork_lock = RLock()
"""Other threads cannot fork while this lock is held. Hold the lock from the opening of a
descriptor to `close_in_children`, where no child may ever get a copy."""


class Detachable(Protocol):
    """An object that owns a descriptor, such as a socket."""

    def detach(self) -> int:
        """Gives up the descriptor and returns it; -1 if the object is closed."""


_close_after_fork: WeakSet[Detachable] = WeakSet()


def close_in_children(owner: Detachable) -> None:
    """From now on each forked child closes its copy of the descriptor. `owner` is then closed in
    the child, and stays as it is in this process."""
    _close_after_fork.add(owner)


def _close_all() -> None:
    for owner in list(_close_after_fork):
        descriptor = owner.detach()
        with suppress(OSError):  # -1, or closed behind the back of its owner
            os.close(descriptor)
    _close_after_fork.clear()
    fork_lock.release()


os.register_at_fork(
    before=fork_lock.acquire, after_in_parent=fork_lock.release, after_in_child=_close_all
)
