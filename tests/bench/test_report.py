"""Tests for the Markdown and JSON output of benchmarks."""

from bench.measure import MIB, Sample, summarize_samples
from bench.report import Figure, Report

REPORT = Report(
    [
        Figure("ours to theirs", 0.5, "times", at_least=1.0),
        Figure("memory", 90, "MiB", at_most=130),
        Figure("copies", 1.25),
    ],
    summarize_samples({"ours": [Sample(2.0, 0.5, 40, 90), Sample(1.0, 0.7, 41, 80)]}, 3 * MIB),
)


def test_tables_mark_missed_goals() -> None:
    assert REPORT.to_markdown().splitlines() == [
        "| | MiB/s (min to max) | CPU s | peak MiB, sender / receiver |",
        "|---|---|---|---|",
        "| ours | 2 (2 to 3) | 0.6 | 41 / 90 |",
        "",
        "| | measured | goal | |",
        "|---|---|---|---|",
        "| ours to theirs | 0.5 times | at least 1 | **missed** |",
        "| memory | 90 MiB | at most 130 | reached |",
        "| copies | 1.25 |  |  |",
    ]


def test_json_keys_figures_by_name() -> None:
    found = REPORT.as_json()
    assert found["ours to theirs"] == 0.5
    assert found["missed"] == ["ours to theirs"]
