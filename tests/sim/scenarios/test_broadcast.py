"""Tests for the broadcast scenarios at small sizes. `make soak` runs larger ones."""

import pytest

from sim.harness.registry import RunReport, run_scenario
from sim.runner.discovery import find_scenario


def run_checked(name: str, nodes: int, seed: int) -> RunReport:
    report = run_scenario(find_scenario(name), seed, nodes)
    assert report.violations == []
    assert not report.vacuous
    return report


@pytest.mark.slow
def test_seed_uploads_about_one_copy_when_peers_are_staggered() -> None:
    report = run_checked("broadcast-crowd", 9, 1)
    assert report.metrics["copies sent by the seed"] <= 1.5
    assert report.metrics["wasted %"] <= 1.0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "nodes", "seed"),
    [("broadcast-crashes", 10, 4), ("broadcast-slow", 10, 5)],
)
def test_endgame_wastes_under_one_percent(name: str, nodes: int, seed: int) -> None:
    assert run_checked(name, nodes, seed).metrics["wasted %"] <= 1.0


@pytest.mark.slow
def test_broadcast_completes_with_one_upload_slot() -> None:
    assert run_checked("broadcast-one-slot", 20, 1).metrics["copies sent by the seed"] <= 1.5


@pytest.mark.slow
def test_broadcast_stays_efficient_when_owner_dies() -> None:
    metrics = run_checked("broadcast-owner-dies", 10, 1).metrics
    assert metrics["ratio"] <= 1.2
    assert metrics["wasted %"] <= 1.0


def test_seed_uploads_one_copy_when_owner_stalls() -> None:
    assert run_checked("broadcast-owner-stalls", 5, 1).metrics["copies sent by the seed"] <= 1.03


@pytest.mark.slow
@pytest.mark.parametrize("name", ["broadcast-zones", "broadcast-zones-crashes"])
def test_file_enters_each_zone_about_once(name: str) -> None:
    metrics = run_checked(name, 18, 1).metrics
    assert metrics["copies into a zone at most"] <= 1.2
    assert metrics["ratio"] <= 1.5


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [10, pytest.param(60, marks=pytest.mark.soak)])
def test_broadcast_time_is_near_lower_bound(nodes: int) -> None:
    metrics = run_checked("broadcast", nodes, 1).metrics
    assert metrics["ratio"] <= 1.2
    assert metrics["wasted %"] <= 1.0


@pytest.mark.slow
@pytest.mark.parametrize("name", ["broadcast-small-files", "broadcast-small-directories"])
def test_seed_uploads_about_one_copy_when_content_is_small(name: str) -> None:
    metrics = run_checked(name, 9, 1).metrics
    assert max(metrics[f"{size_mib} MiB: copies"] for size_mib in (1, 4, 16)) <= 1.3
