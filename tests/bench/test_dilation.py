"""Tests for the clock that slows other processes down."""

import shutil
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from bench.dilation import DilatedClock, create_dilated_clock

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("cc") is None, reason="requires a C compiler"),
]

FACTOR = 10
WAIT_S = 0.02
WAIT_SCRIPT = """
import select, threading, time
started = time.monotonic()
{wait}
print(time.monotonic() - started)
"""


@pytest.fixture(scope="module")
def clock(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DilatedClock]:
    with create_dilated_clock(tmp_path_factory.mktemp("clock")) as clock:
        clock.set_factor(FACTOR)
        yield clock


def run_python(clock: DilatedClock, script: str) -> float:
    """Run `script` on `clock`, and return the number that it prints."""
    command = ["env", *clock.variables, sys.executable, "-ISc", script]
    return float(subprocess.check_output(command))


@pytest.mark.parametrize(
    "wait",
    [
        f"time.sleep({WAIT_S})",
        f"select.epoll().poll({WAIT_S})",
        f"select.poll().poll({1000 * WAIT_S})",
        f"threading.Event().wait({WAIT_S})",
    ],
)
def test_wait_is_stretched_by_the_factor(clock: DilatedClock, wait: str) -> None:
    started = time.monotonic()
    dilated_s = run_python(clock, WAIT_SCRIPT.format(wait=wait))
    real_s = time.monotonic() - started
    assert WAIT_S <= dilated_s <= real_s / FACTOR


def test_clock_does_not_jump_when_the_factor_changes(clock: DilatedClock) -> None:
    script = "import time; print(time.monotonic())"
    started = time.monotonic()
    before = run_python(clock, script)
    clock.set_factor(2 * FACTOR)
    after = run_python(clock, script)
    clock.set_factor(FACTOR)
    assert 0 < after - before <= (time.monotonic() - started) / FACTOR
