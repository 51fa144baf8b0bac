"""Close selected file descriptors in forked children.

A child inherits every open descriptor. That would keep locks held and ports bound until the last
child exits, and would prevent a node from noticing that its client was killed.
"""

import os
from threading import RLock
from typing import Protocol
from weakref import WeakSet

from gossipcache.system.os_errors import suppress_failed_call

fork_lock = RLock()
"""A lock that blocks fork() in other threads.

To guarantee that no child inherits a descriptor, hold this lock while opening the descriptor and
passing it to `close_in_forked_children`. Every connection to a node needs it too, so never hold it
while waiting for a disk; compare `get_fork_count` instead.
"""
_fork_count = 0


class Detachable(Protocol):
    """An object that owns a descriptor, such as a socket."""

    def detach(self) -> int:
        """Release ownership of the descriptor and return it, or -1 if already closed."""


_close_after_fork: WeakSet[Detachable] = WeakSet()


def close_in_forked_children(owner: Detachable) -> None:
    """Close `owner` in every child forked from now on, leaving it open in this process."""
    _close_after_fork.add(owner)


def get_fork_count() -> int:
    """Return how many times this process has forked. It stays the same under `fork_lock`."""
    return _fork_count


def _finish_fork() -> None:
    global _fork_count
    _fork_count += 1
    fork_lock.release()


def _close_inherited_descriptors() -> None:
    for owner in list(_close_after_fork):
        descriptor = owner.detach()
        # The descriptor is -1, or was closed without its owner knowing.
        with suppress_failed_call():
            os.close(descriptor)
    _close_after_fork.clear()
    fork_lock.release()


os.register_at_fork(
    before=fork_lock.acquire,
    after_in_parent=_finish_fork,
    after_in_child=_close_inherited_descriptors,
)
