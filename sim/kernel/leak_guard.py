"""Detect production code that bypasses `Env` inside a simulated node.

Using real time, randomness, threads, sockets or files raises an error, and is also recorded in case
the error is swallowed. Third-party libraries are exempt. A call is attributed to the first stack
frame outside the standard library and Trio.

Calls from C code or through `from time import monotonic` cannot be intercepted;
`tests/test_layers.py` forbids such imports.
"""

import builtins
import io
import os
import random
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import Any
from unittest import mock

import trio

from gossipcache.system.build import compute_build_id
from sim.kernel.process import CURRENT_PROCESS

PROJECT_PACKAGE = "gossipcache"
_EXEMPT_MODULES = frozenset({"logging"})
"""Standard library modules that are exempt even when production code calls them."""
_WRAPPER_MODULES = frozenset({"sim.kernel.leak_guard", "sim.kernel.entropy"})
_FORBIDDEN_CALLS: tuple[tuple[Any, str, str], ...] = (
    *((time, name, f"time.{name}") for name in ("monotonic", "monotonic_ns", "perf_counter")),
    *((time, name, f"time.{name}") for name in ("perf_counter_ns", "process_time", "sleep")),
    *((random, name, f"random.{name}") for name in ("random", "randint", "randrange", "choice")),
    *((random, name, f"random.{name}") for name in ("shuffle", "sample", "uniform", "choices")),
    *((random, name, f"random.{name}") for name in ("getrandbits", "randbytes", "gauss")),
    (threading.Thread, "start", "a thread"),
    (socket.socket, "__init__", "a real socket"),
    (builtins, "open", "a real file"),
    (io, "open", "a real file"),
    (os, "open", "a real file"),
)
"""Calls that production code must not make: (owner, attribute, description)."""


class NondeterminismLeak(AssertionError):
    """Simulated code used a real, nondeterministic resource."""


class LeakGuard:
    """A guard that detects forbidden calls by production code in simulated nodes."""

    def __init__(self) -> None:
        self.leaks: list[str] = []
        self.on_leak: Callable[[str], None] = lambda leak: None

    def check_caller(self, resource: str) -> None:
        """Raise `NondeterminismLeak` if the caller is production code in a simulated node."""
        process = CURRENT_PROCESS.get()
        caller = None if process is None else _find_project_caller()
        if process is not None and caller is not None:
            leak = f"{caller} on {process.name} bypassed Env to use {resource}"
            self.leaks.append(leak)
            self.on_leak(leak)
            raise NondeterminismLeak(leak)

    @contextmanager
    def patch_forbidden_calls(self) -> Iterator[None]:
        """Wrap each forbidden call with `check` for the duration of the context."""
        compute_build_id()  # The report of a bug needs it, and only the first call reads files.
        with ExitStack() as stack:
            has_changed = "gossipcache.system.bug_report.has_installation_changed"
            stack.enter_context(mock.patch(has_changed, return_value=False))  # It reads files too.
            for owner, name, resource in _FORBIDDEN_CALLS:
                checked = self._wrap_with_check(getattr(owner, name), resource)
                stack.enter_context(mock.patch.object(owner, name, checked))
            yield

    def _wrap_with_check(self, real: Callable[..., Any], resource: str) -> Callable[..., Any]:
        def checked(*args: Any, **options: Any) -> Any:
            self.check_caller(resource)
            return real(*args, **options)

        return checked


def _find_project_caller() -> str | None:
    """Return `module:line` of the calling production code, or None for any other caller."""
    frame: FrameType | None = sys._getframe(2)
    while frame is not None:
        module = str(frame.f_globals.get("__name__", ""))
        top = module.partition(".")[0]
        if top == PROJECT_PACKAGE:
            return f"{module}:{frame.f_lineno}"
        is_intermediate = (
            module in _WRAPPER_MODULES or top == "trio" or top in sys.stdlib_module_names
        )
        if top in _EXEMPT_MODULES or not is_intermediate:
            return None
        frame = frame.f_back
    return None


class ForbiddenSocketFactory(trio.abc.SocketFactory):
    """A socket factory that rejects every caller."""

    def __init__(self, guard: LeakGuard) -> None:
        self._guard = guard

    def socket(self, *_: object, **__: object) -> trio.socket.SocketType:
        self._guard.check_caller("a real socket")
        raise NondeterminismLeak("simulated code opened a real socket")
