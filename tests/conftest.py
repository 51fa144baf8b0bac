"""How all tests run."""

from __future__ import annotations

import gc
import logging
import os
import signal
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

# The same examples on every run, however slow the machine is at them.
settings.register_profile(
    "steady", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("steady")

# Real nodes would otherwise evict spare copies whenever the developer's disk is nearly full.
os.environ["GOSSIPCACHE_STORE_MIN_FREE"] = "0"

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # A shell has programs in the background ignore Ctrl-C, and the programs of tests would too.
    signal.signal(signal.SIGINT, signal.default_int_handler)


class _Bugs(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.found: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.found.append(self.format(record))


@pytest.fixture(autouse=True)
def bugs() -> Iterator[list[str]]:
    """What failed in the background of a test, where the supervisor keeps the node running: each
    bug fails the test. A test that plants one takes it off this list."""
    handler, logger = _Bugs(), logging.getLogger("gossipcache.system.concurrency")
    logger.addHandler(handler)
    yield handler.found
    logger.removeHandler(handler)
    assert not handler.found, handler.found[0]


def pytest_collection_finish() -> None:
    """Leaves all that is imported by now out of later garbage collections: they are quicker."""
    gc.collect()
    gc.freeze()
