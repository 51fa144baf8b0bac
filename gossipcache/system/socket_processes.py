"""Find the process that has a socket open, as `ss -p` does: by searching /proc/PID/fd.

The result only decides who shares a turn in a queue, so we give up where a search would be costly.
The descriptors of other users are hidden, unless we are root.
"""

import os
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain

import trio
from cachetools import LRUCache

from gossipcache.system.concurrency import ThreadStartError, run_in_thread

MAX_SOCKETS = 4096
MAX_RECENT_PROCESSES = 64
MAX_SEARCH_S = 0.5
PAUSE_PER_SEARCH = 10
"""A search is followed by a pause of this many times its CPU time."""


class SocketProcessTable:
    """The processes of sockets, by inode. Concurrent lookups share one search."""

    def __init__(self) -> None:
        self._pids = LRUCache[int, int | None](MAX_SOCKETS)
        self._recent_pids: list[int] = []
        """These are searched first, because a client opens many connections."""
        self._wanted: set[int] = set()
        self._search_ended: trio.Event | None = None
        self._next_search_at = 0.0

    async def find_pid(self, inode: int) -> int | None:
        """Return a process that has the socket `inode` open, or None if that is unknown."""
        while inode not in self._pids:
            self._wanted.add(inode)
            if self._search_ended is not None:
                await self._search_ended.wait()
                continue
            self._search_ended = ended = trio.Event()
            try:
                await self._search_wanted()
            finally:
                self._search_ended = None
                ended.set()
        return self._pids[inode]

    async def _search_wanted(self) -> None:
        await trio.sleep_until(self._next_search_at)
        wanted, self._wanted = self._wanted, set()
        found: dict[int, int] = {}
        with suppress(ThreadStartError, OSError):
            found, cpu_s = await run_in_thread(partial(_search, wanted, self._recent_pids))
            self._next_search_at = trio.current_time() + PAUSE_PER_SEARCH * cpu_s
        self._pids.update({inode: found.get(inode) for inode in wanted})
        self._wanted -= wanted
        recent_pids = dict.fromkeys([*found.values(), *self._recent_pids])
        self._recent_pids = list(recent_pids)[:MAX_RECENT_PROCESSES]


def _search(inodes: Collection[int], first_pids: list[int]) -> tuple[dict[int, int], float]:
    """Return the pid of each of `inodes` that was found in time, and the CPU time. This blocks."""
    deadline, cpu_s = time.monotonic() + MAX_SEARCH_S, time.thread_time()
    targets = {f"socket:[{inode}]": inode for inode in inodes}
    newest = sorted((int(name) for name in os.listdir("/proc") if name.isdecimal()), reverse=True)
    found: dict[int, int] = {}
    for pid, target in chain.from_iterable(map(_iter_fds, dict.fromkeys(first_pids + newest))):
        if target in targets:
            found[targets.pop(target)] = pid
        if not targets or time.monotonic() > deadline:
            break
    return found, time.thread_time() - cpu_s


def _iter_fds(pid: int) -> Iterator[tuple[int, str]]:
    """Yield `pid` with the target of each of its descriptors."""
    try:
        names = os.listdir(f"/proc/{pid}/fd")
    except FileNotFoundError, ProcessLookupError, PermissionError:
        return
    for name in names:
        try:
            target = os.readlink(f"/proc/{pid}/fd/{name}")
        except FileNotFoundError, ProcessLookupError:
            continue
        except PermissionError:
            return
        yield pid, target
