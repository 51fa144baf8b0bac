"""Slow down the clocks of other processes, so that a few cores can stand for many machines.

This is the time dilation of Gupta et al., "To Infinity and Beyond: Time-Warped Network Emulation"
(NSDI 2006), in a preloaded library instead of a hypervisor. A process whose clocks run ten times
slower finds every CPU, disk and link ten times faster.
"""

import mmap
import struct
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

# These two mirror `struct shared_clock` in dilation.c.
_CURRENT_INDEX = struct.Struct("q")
_PERIOD = struct.Struct("3q")
_FILE_BYTES = _CURRENT_INDEX.size + 2 * _PERIOD.size


class DilatedClock:
    """The clock of all processes that have `variables` in their environment.

    It starts at the real time, with a factor of 1. Our own clocks are not affected.
    """

    def __init__(self, memory: mmap.mmap, variables: list[str]) -> None:
        self.variables = variables
        """Assignments of the form `NAME=VALUE`."""
        self.factor = 1
        """The real seconds that one second of this clock takes."""
        self._memory = memory
        self._index = 0
        self._real_start_ns = 0
        self._dilated_start_ns = 0
        self._publish_period()

    def set_factor(self, factor: int) -> None:
        """Change the clock's pace without making it jump."""
        now_ns = time.monotonic_ns()
        self._dilated_start_ns += (now_ns - self._real_start_ns) // self.factor
        self._real_start_ns = now_ns
        self.factor = factor
        self._publish_period()

    def sleep(self, duration_s: float) -> None:
        """Wait until this clock has advanced by `duration_s`."""
        time.sleep(duration_s * self.factor)

    def _publish_period(self) -> None:
        self._index = 1 - self._index
        offset = _CURRENT_INDEX.size + self._index * _PERIOD.size
        period = (self._real_start_ns, self._dilated_start_ns, self.factor)
        _PERIOD.pack_into(self._memory, offset, *period)
        # `pack_into` clears its target first, which would briefly select the wrong period.
        self._memory[: _CURRENT_INDEX.size] = _CURRENT_INDEX.pack(self._index)


@contextmanager
def create_dilated_clock(directory: Path) -> Iterator[DilatedClock]:
    """Compile the library with `cc`, and keep it and the clock's file in `directory`."""
    source = Path(__file__).with_name("dilation.c")
    library = directory / "dilation.so"
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    path = directory / "clock"
    path.write_bytes(bytes(_FILE_BYTES))
    with path.open("r+b") as file, mmap.mmap(file.fileno(), _FILE_BYTES) as memory:
        yield DilatedClock(memory, [f"LD_PRELOAD={library}", f"DILATION_FILE={path}"])
