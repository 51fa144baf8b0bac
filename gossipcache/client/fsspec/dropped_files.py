"""Decide when a file that nobody closes is published, and whether an exception has cut it short.

DuckDB leaves files open, and relies on fsspec to close them once they are dropped. But a file is
also dropped when its writer fails, and must not replace a whole one then. `sys.exception()` cannot
tell the two apart, because a traceback keeps the file alive until the exception is over. So we ask
`sys.monitoring` for the exceptions that leave a function.
"""

import atexit
import gc
import io
import os
import sys
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from types import CodeType, FrameType
from typing import Protocol
from weakref import ref

UNASSIGNED_TOOL_IDS = (3, 4)
"""See PEP 669. The others are for debuggers, profilers and the like."""
_WRAPPING_PACKAGES = ("fsspec", "gossipcache")

_Call = tuple[int, CodeType]
"""Identifies a running function. Its frame would keep the file alive."""


class DroppableFile(Protocol):
    def settle_unclosed(self) -> None:
        """Publish the file, or discard it and say so."""


class DropWatch:
    """Follows an open file until `end` is called.

    Attributes:
        needed: What publishing needs. The collector would otherwise close it along with the file.
    """

    def __init__(self, file: DroppableFile, *needed: object) -> None:
        self.needed = list(needed)
        self._file = ref(file)
        self._pid, self._thread = os.getpid(), threading.current_thread()
        self._openers = frozenset(_iter_callers())
        self._is_abandoned = not _install_hooks()
        _watches[self] = None

    @property
    def may_publish(self) -> bool:
        """Whether the file is ours rather than a parent process's, and nothing has cut it short."""
        return self._pid == os.getpid() and not self._is_abandoned

    def abandon(self) -> None:
        self._is_abandoned = True

    def end(self) -> None:
        _watches.pop(self, None)
        self.needed.clear()

    def note_unwind(self, frame: FrameType) -> None:
        """Abandon the file if an exception leaves its opener, or a callee that was given it."""
        if _identify(frame) in self._openers:
            self.abandon()
        elif frame.f_back is not None and _identify(frame.f_back) in self._openers:
            given = _iter_with_wrapped(frame.f_locals.values())
            if id(self._file()) in map(id, given):
                self.abandon()

    def settle_at_exit(self) -> None:
        file = self._file()
        if file is None:
            return
        if self._thread is not threading.current_thread() and self._thread.is_alive():
            self.abandon()  # A daemon thread may be in the middle of it.
        try:
            if self.may_publish:
                _close_wrappers(file, seen={id(file)})
        except Exception:
            self.abandon()
            raise
        finally:
            file.settle_unclosed()


_watches: dict[DropWatch, None] = {}
_collected: dict[int, list[DroppableFile]] = {}
"""By the thread that is collecting reference cycles, the files that it has found."""


def settle_dropped(file: DroppableFile) -> None:
    """Settle a file from its `__del__`, but only after the wrappers that may have data for it.

    The objects of a reference cycle are finalized in any order, so it waits for the last of them.
    """
    waiting = _collected.get(threading.get_ident())
    if waiting is None:
        file.settle_unclosed()
    else:
        waiting.append(file)


@cache
def _install_hooks() -> bool:
    """Return whether we will hear of exceptions."""
    gc.callbacks.append(_note_collection)
    atexit.register(_settle_all)
    for tool_id in UNASSIGNED_TOOL_IDS:
        with suppress(ValueError):  # It is in use.
            sys.monitoring.use_tool_id(tool_id, "gossipcache")
            sys.monitoring.register_callback(tool_id, sys.monitoring.events.PY_UNWIND, _note_unwind)
            sys.monitoring.set_events(tool_id, sys.monitoring.events.PY_UNWIND)
            atexit.register(sys.monitoring.free_tool_id, tool_id)
            return True
    return False


def _note_unwind(_code: CodeType, _offset: int, error: BaseException) -> None:
    is_success = isinstance(error, SystemExit) and not error.code
    if _watches and not is_success:
        frame = sys._getframe(1)
        for watch in list(_watches):
            watch.note_unwind(frame)


def _note_collection(phase: str, _info: object) -> None:
    if phase == "start":
        _collected[threading.get_ident()] = []
        return
    for file in _collected.pop(threading.get_ident(), ()):
        file.settle_unclosed()


def _settle_all() -> None:
    for watch in list(_watches):
        with suppress(Exception):  # The file has reported its loss, and the others must go on.
            watch.settle_at_exit()


def _identify(frame: FrameType) -> _Call:
    return id(frame), frame.f_code


def _iter_callers() -> Iterator[_Call]:
    """Yield the running functions of the program that uses fsspec."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in _WRAPPING_PACKAGES:
            yield _identify(frame)
        frame = frame.f_back


def _iter_with_wrapped(values: Iterable[object]) -> Iterator[object]:
    """Yield the files among `values`, and those that they wrap."""
    pending, seen = list(values), set[int]()
    while pending:
        value = pending.pop()
        if issubclass(type(value), io.IOBase) and id(value) not in seen:
            seen.add(id(value))
            yield value
            pending += [*gc.get_referents(value), *getattr(value, "__dict__", {}).values()]


def _close_wrappers(file: object, seen: set[int]) -> None:
    """Close what holds `file` and would close itself when dropped, starting from the outside."""
    holders = gc.get_referrers(file)
    attributes = [holder for holder in holders if type(holder) is dict]
    for holder in (*holders, *gc.get_referrers(*attributes)):
        is_wrapper = hasattr(type(holder), "__del__") and hasattr(type(holder), "close")
        is_writer = hasattr(type(holder), "write")
        if is_wrapper and is_writer and id(holder) not in seen:
            seen.add(id(holder))
            _close_wrappers(holder, seen)
            holder.close()
