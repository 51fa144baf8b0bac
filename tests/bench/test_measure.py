"""Tests for interleaved runs and their statistics."""

from __future__ import annotations

import pytest

from bench.measure import (
    MIB,
    Sample,
    interleave,
    ratio,
    run_together,
    summarise,
)


def test_each_contender_runs_as_often_and_in_changing_order() -> None:
    order: list[str] = []

    def contender(name: str) -> Sample:
        order.append(name)
        return Sample(1.0, 0.5)

    names = ["a", "b", "c"]
    contenders = {name: lambda name=name: contender(name) for name in names}
    samples = interleave(contenders, 5, lambda _: None, warm_bytes=MIB)
    assert {name: len(found) for name, found in samples.items()} == dict.fromkeys(names, 5)
    rounds = [order[at : at + 3] for at in range(0, 18, 3)]
    assert all(sorted(each) == names for each in rounds)
    assert len({tuple(each) for each in rounds}) > 1


def test_a_ratio_is_the_median_over_the_pairs() -> None:
    samples = {
        "ours": [Sample(seconds, 0) for seconds in (1.0, 2.0, 4.0)],
        "theirs": [Sample(seconds, 0) for seconds in (2.0, 2.0, 12.0)],
    }
    assert ratio(samples, "ours", "theirs") == 2.0


def test_a_summary_has_medians_and_the_highest_memory() -> None:
    runs = [Sample(1.0, 3.0, up_mib=10), Sample(2.0, 1.0, up_mib=30), Sample(4.0, 2.0, up_mib=20)]
    (summary,) = summarise({"name": runs}, 8 * MIB)
    assert (summary.lowest, summary.mib_per_s, summary.highest) == (2.0, 4.0, 8.0)
    assert (summary.cpu_s, summary.up_mib, summary.down_mib) == (2.0, 30, 0)


def test_commands_run_together_fail_together() -> None:
    assert run_together([["true"], ["true"]]).seconds > 0
    with pytest.raises(RuntimeError, match="false: exit 1"):
        run_together([["false"], ["true"]])
