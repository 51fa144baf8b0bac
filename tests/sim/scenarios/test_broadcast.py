"""The broadcasts, at sizes that take some seconds; `make soak` plays larger ones."""

from __future__ import annotations

import pytest

from sim.harness.registry import RunReport, run_scenario
from sim.runner.discovery import find


def played(name: str, nodes: int, seed: int) -> RunReport:
    report = run_scenario(find(name), seed, nodes)
    assert report.violations == []
    assert not report.vacuous
    return report


def test_a_seed_sends_little_more_than_a_copy_to_eight_that_start_one_by_one() -> None:
    report = played("broadcast-crowd", 9, 1)
    assert report.metrics["copies sent by the seed"] <= 1.5
    assert report.metrics["wasted %"] <= 1.0


@pytest.mark.soak
@pytest.mark.parametrize(
    ("name", "nodes", "seed"),
    [("broadcast-crashes", 10, 4), ("broadcast-slow", 10, 5)],
)
def test_the_endgame_wastes_less_than_a_hundredth(name: str, nodes: int, seed: int) -> None:
    assert played(name, nodes, seed).metrics["wasted %"] <= 1.0


@pytest.mark.soak
def test_one_upload_slot_serves_all() -> None:
    assert played("broadcast-one-slot", 20, 1).metrics["copies sent by the seed"] <= 1.5


@pytest.mark.soak
def test_a_swarm_outlives_its_owner_and_fetches_nothing_twice() -> None:
    metrics = played("broadcast-owner-dies", 10, 1).metrics
    assert metrics["ratio"] <= 1.2
    assert metrics["wasted %"] <= 1.0


@pytest.mark.soak
@pytest.mark.parametrize("name", ["broadcast-zones", "broadcast-zones-crashes"])
def test_a_file_crosses_into_a_zone_about_once_by_several_children(name: str) -> None:
    metrics = played(name, 18, 1).metrics
    assert metrics["copies into a zone at most"] <= 1.2
    assert metrics["ratio"] <= 1.5


@pytest.mark.parametrize("nodes", [10, pytest.param(60, marks=pytest.mark.soak)])
def test_a_broadcast_takes_little_more_than_the_bound(nodes: int) -> None:
    metrics = played("broadcast", nodes, 1).metrics
    assert metrics["ratio"] <= 1.2
    assert metrics["wasted %"] <= 1.0
