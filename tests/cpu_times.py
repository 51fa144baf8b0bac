"""Record the CPU time of each test, with that of its processes, and print the dearest tests.

A test also pays for the shared fixtures that it is the first to set up, or the last to tear down.
`pytest --cache-show cpu_times` has the latest time of every test.
"""

import os
from contextlib import suppress
from pathlib import Path

import pytest

DEAREST_COUNT = 30
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def measure_cpu_s(pid: int) -> float:
    """Return the CPU time of a process and its descendants, including those that have ended.

    `os.times` would miss the nodes, which are children of the fork server. This misses only a
    process that has outlived its parent.
    """
    cpu_s = 0.0
    with suppress(FileNotFoundError, ProcessLookupError):  # It has ended, and its parent counts it.
        fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        cpu_s = sum(map(int, fields[11:15])) / _TICKS_PER_S  # From utime to cstime; see proc(5).
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(FileNotFoundError, ProcessLookupError):
                children = Path(f"/proc/{pid}/task/{thread}/children").read_bytes().split()
                cpu_s += sum(measure_cpu_s(int(child)) for child in children)
    return cpu_s


class CpuTimes:
    """A plugin. Under xdist, the workers measure, and their reports reach the controller."""

    def __init__(self) -> None:
        self._measured_s = 0.0
        self._times: dict[str, float] = {}

    def pytest_collection_finish(self) -> None:
        self._measured_s = measure_cpu_s(os.getpid())

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call):
        report = yield
        if call.when == "teardown":
            before_s, self._measured_s = self._measured_s, measure_cpu_s(os.getpid())
            report.cpu_s = round(max(0.0, self._measured_s - before_s), 2)
        return report

    def pytest_runtest_logreport(self, report) -> None:
        if hasattr(report, "cpu_s"):
            self._times[report.nodeid] = report.cpu_s

    def pytest_terminal_summary(self, terminalreporter, config) -> None:
        if hasattr(config, "workerinput") or not self._times:
            return
        if hasattr(config, "cache"):
            config.cache.set("cpu_times", config.cache.get("cpu_times", {}) | self._times)
        if len(self._times) <= DEAREST_COUNT:
            return
        total_s = sum(self._times.values())
        terminalreporter.section(f"the {DEAREST_COUNT} dearest tests, of {total_s:.0f} CPU seconds")
        for name in sorted(self._times, key=self._times.get, reverse=True)[:DEAREST_COUNT]:
            terminalreporter.line(f"{self._times[name]:7.2f} s  {name}")
