"""Benchmark parameters, and results formatted as Markdown or JSON."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from bench.measure import Sample, Summary

MEMORY_GOAL_MIB = 200.0
"""The goal for a node on two CPUs, independent of the file size."""


@dataclass(frozen=True)
class BenchmarkParams:
    """Parameters of one benchmark invocation."""

    directory: Path
    """An empty working directory."""
    size_bytes: int
    """Size of the file to transfer."""
    runs: int
    log: Callable[[str], None]
    """Called with each progress message."""
    task_count: int
    """The number of tasks in a large store."""
    baseline: Path | None = None
    """A checkout of another commit to compare with."""
    data: Path | None = None
    """A directory of real data to use instead of synthetic data."""
    parts: Sequence[str] = ()
    """The parts of the benchmark to run; empty for all."""
    rates_mbit: Sequence[int] = ()
    """The link rates to measure, where 0 is unlimited; empty for the benchmark's defaults."""
    host_count: int = 3
    """The number of hosts that receive a model."""


@dataclass(frozen=True)
class Figure:
    """A measured value with an optional goal."""

    name: str
    value: float
    unit: str = ""
    at_least: float | None = None
    at_most: float | None = None

    @property
    def goal(self) -> str:
        """The goal as text, or an empty string."""
        if self.at_least is not None:
            return f"at least {self.at_least:g}"
        return "" if self.at_most is None else f"at most {self.at_most:g}"

    @property
    def misses_goal(self) -> bool:
        return (self.at_least is not None and self.value < self.at_least) or (
            self.at_most is not None and self.value > self.at_most
        )


def build_memory_figure(samples: Mapping[str, Sequence[Sample]], ours: Sequence[str]) -> Figure:
    """Report the highest memory use of any node in the runs of the contenders `ours`."""
    peak_mib = max(
        max(run.sender_peak_mib, run.receiver_peak_mib) for name in ours for run in samples[name]
    )
    return Figure("peak memory of a node", peak_mib, "MiB", at_most=MEMORY_GOAL_MIB)


@dataclass(frozen=True)
class Report:
    """The results of one benchmark."""

    figures: Sequence[Figure]
    contenders: Sequence[Summary] = ()

    def as_json(self) -> dict[str, object]:
        """Return the figures by name, the contenders, and the names of missed goals."""
        return {
            **{figure.name: round(figure.value, 3) for figure in self.figures},
            "contenders": [asdict(summary) for summary in self.contenders],
            "missed": [figure.name for figure in self.figures if figure.misses_goal],
        }

    def to_markdown(self) -> str:
        """Format the results as Markdown tables, with missed goals in bold."""
        lines = []
        if self.contenders:
            lines += ["| | MiB/s (min to max) | CPU s | peak MiB, sender / receiver |"]
            lines += ["|---|---|---|---|"]
        for summary in self.contenders:
            low, high = summary.min_mib_per_s, summary.max_mib_per_s
            rates = f"{summary.mib_per_s:.0f} ({low:.0f} to {high:.0f})"
            peaks = " / ".join(
                f"{mib:.0f}" if mib else ""
                for mib in (summary.sender_peak_mib, summary.receiver_peak_mib)
            )
            lines.append(f"| {summary.name} | {rates} | {summary.cpu_s:.1f} | {peaks} |")
        if self.contenders and self.figures:
            lines.append("")
        if self.figures:
            lines += ["| | measured | goal | |", "|---|---|---|---|"]
        for figure in self.figures:
            value = f"{figure.value:.3g} {figure.unit}".rstrip()
            verdict = ("**missed**" if figure.misses_goal else "reached") if figure.goal else ""
            lines.append(f"| {figure.name} | {value} | {figure.goal} | {verdict} |")
        return "\n".join(lines)
