"""Measure the latency of `stat`, and of `import` and `export` of a 4 KiB file."""

import http.client
import os
import socket
import time
from collections.abc import Callable
from itertools import count
from pathlib import Path

from bench.nodes import run_node_pair
from bench.report import BenchmarkParams, Figure, Report
from gossipcache import Cache

SMALL_FILE_BYTES = 4096
FAST_CALLS_PER_RUN = 200
SLOW_CALLS_PER_RUN = 20


def measure_latency(job: BenchmarkParams) -> Report:
    """Measure the median and p99 latency of small operations."""
    file, output = job.directory / "small", job.directory / "output"
    file.write_bytes(os.urandom(SMALL_FILE_BYTES))
    with run_node_pair(job.directory / "nodes") as (one, other):
        one.run_command("import", "-i", "small", str(file))
        sender, receiver = Cache(one.home, start=False), Cache(other.home, start=False)
        numbers = count()

        def new_content() -> str:
            number = next(numbers)
            file.write_bytes(number.to_bytes(4, "big") * (SMALL_FILE_BYTES // 4))
            return str(number)

        def export(by: Callable[[], object]) -> None:
            by()
            output.unlink()
            # Both nodes are on one machine, so the sender's copy does not count as another.
            receiver.delete("small", local=True, force=True)

        export_command = ("export", "-i", "small", "-O", str(output))
        calls: dict[str, tuple[int, Callable[[], object]]] = {
            "GET /health": (FAST_CALLS_PER_RUN, lambda: _request_health_endpoint(other.home)),
            "stat, library": (FAST_CALLS_PER_RUN, lambda: receiver.stat("small")),
            "stat, command": (SLOW_CALLS_PER_RUN, lambda: other.run_command("stat", "-i", "small")),
            "import, library": (
                SLOW_CALLS_PER_RUN,
                lambda: sender.import_file(file, new_content()),
            ),
            "import, command": (
                SLOW_CALLS_PER_RUN,
                lambda: one.run_command("import", "-i", new_content(), str(file)),
            ),
            "export and delete, library": (
                SLOW_CALLS_PER_RUN,
                lambda: export(lambda: receiver.export("small", output)),
            ),
            "export and delete, command": (
                SLOW_CALLS_PER_RUN,
                lambda: export(lambda: other.run_command(*export_command)),
            ),
        }
        figures, medians_ms = [], {}
        for name, (times, operation) in calls.items():
            operation()
            ranked_ms = sorted(_time_call_ms(operation) for _ in range(times * job.runs))
            medians_ms[name] = ranked_ms[len(ranked_ms) // 2]
            figures.append(Figure(f"{name}: median", medians_ms[name], "ms"))
            figures.append(Figure(f"{name}: p99", ranked_ms[int(0.99 * len(ranked_ms))], "ms"))
            job.log(f"{name:<28} {medians_ms[name]:8.2f} ms")
    to_health = medians_ms["stat, library"] / medians_ms["GET /health"]
    return Report(
        [*figures, Figure("library stat vs GET /health", to_health, "times", at_most=3.0)]
    )


def _time_call_ms(operation: Callable[[], object]) -> float:
    started = time.perf_counter()
    operation()
    return 1000 * (time.perf_counter() - started)


class _UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: Path) -> None:
        super().__init__("localhost")
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.connect(str(self._path))


def _request_health_endpoint(home: Path) -> None:
    connection = _UnixConnection(home / "control.sock")
    connection.request("GET", "/health")
    connection.getresponse().read()
    connection.close()
