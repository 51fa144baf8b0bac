"""Tests for interleaved runs and their statistics."""

import pytest

from bench.measure import (
    MIB,
    Sample,
    compute_speedup,
    run_interleaved,
    summarize_samples,
    time_concurrent_commands,
)


def test_interleaving_runs_contenders_equally_often_in_shuffled_order() -> None:
    order: list[str] = []

    def contender(name: str) -> Sample:
        order.append(name)
        return Sample(1.0, 0.5)

    names = ["a", "b", "c"]
    contenders = {name: lambda name=name: contender(name) for name in names}
    samples = run_interleaved(contenders, 5, lambda _: None, warm_bytes=MIB)
    assert {name: len(found) for name, found in samples.items()} == dict.fromkeys(names, 5)
    rounds = [order[at : at + 3] for at in range(0, 18, 3)]
    assert all(sorted(each) == names for each in rounds)
    assert len({tuple(each) for each in rounds}) > 1


def test_speedup_is_median_of_paired_runs() -> None:
    samples = {
        "ours": [Sample(seconds, 0) for seconds in (1.0, 2.0, 4.0)],
        "theirs": [Sample(seconds, 0) for seconds in (2.0, 2.0, 12.0)],
    }
    assert compute_speedup(samples, "ours", "theirs") == 2.0


def test_summary_reports_medians_and_peak_memory() -> None:
    runs = [
        Sample(1.0, 3.0, sender_peak_mib=10),
        Sample(2.0, 1.0, sender_peak_mib=30),
        Sample(4.0, 2.0, sender_peak_mib=20),
    ]
    (summary,) = summarize_samples({"name": runs}, 8 * MIB)
    assert (summary.min_mib_per_s, summary.mib_per_s, summary.max_mib_per_s) == (2.0, 4.0, 8.0)
    assert (summary.cpu_s, summary.sender_peak_mib, summary.receiver_peak_mib) == (2.0, 30, 0)


def test_run_concurrently_raises_when_any_command_fails() -> None:
    assert time_concurrent_commands([["true"], ["true"]]).seconds > 0
    with pytest.raises(RuntimeError, match="false: exit 1"):
        time_concurrent_commands([["false"], ["true"]])
