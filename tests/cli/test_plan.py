"""Tests for `plan`, including a comparison of its estimates with the simulator."""

from __future__ import annotations

import pytest

from gossipcache.cli.forecast import Broadcast, estimate_broadcast
from gossipcache.errors import UsageError
from sim.scenarios.broadcast import LINK_BYTES_PER_S, ZONES
from tests.cli.conftest import RunCli
from tests.sim.scenarios.test_broadcast import run_checked

GIB = 2**30


def test_plan_scales_bound_by_measured_factors(run: RunCli) -> None:
    options = "--nodes 800 --size 100GiB --link 1GiB/s --node-rate 1GiB/s --zones 4"
    assert run("--json", "plan", *options.split()).json == pytest.approx(
        {
            "bound_s": 100,
            "safe_after_s": 119,
            "half_s": 122,
            "last_s": 126,
            "last_without_zone_s": 122,
            "one_server_s": 80_000,
            "sent_by_publisher_bytes": 122 * GIB,
            "into_a_zone_bytes": 104 * GIB,
            "between_zones_bytes": 416 * GIB,
        },
        rel=0.002,
    )


def test_plan_succeeds_when_nodes_are_fewer_than_default_zones(run: RunCli) -> None:
    assert run("plan", "--nodes", "2", "--size", "1GiB", "--link", "1Gbit").code == 0


@pytest.mark.soak
def test_forecast_matches_simulator() -> None:
    nodes = 30
    expected = estimate_broadcast(Broadcast(nodes, GIB, LINK_BYTES_PER_S, len(ZONES)))
    healthy = run_checked("broadcast-zones", nodes, 1).metrics
    degraded = run_checked("broadcast-zone-dies", nodes, 1).metrics
    assert healthy["bound s"] == pytest.approx(expected.bound_s, rel=0.001)
    for simulated, estimate in (
        (healthy["first s"], expected.safe_after_s),
        (healthy["p50 s"], expected.half_s),
        (healthy["last s"], expected.last_s),
        (degraded["last s"], expected.last_without_zone_s),
        (healthy["copies sent by the seed"] * GIB, expected.sent_by_publisher_bytes),
        (healthy["copies into a zone at most"] * GIB, expected.into_a_zone_bytes),
    ):
        assert simulated == pytest.approx(estimate, rel=0.1)


def test_forecast_has_no_cross_zone_traffic_when_single_zone() -> None:
    assert estimate_broadcast(Broadcast(800, GIB, GIB, zones=1)).between_zones_bytes == 0


def test_bound_counts_rounds_when_file_is_one_piece() -> None:
    """A single piece cannot be pipelined, so 1,024 nodes take ten rounds."""
    assert Broadcast(1024, 2**20, 2**20, zones=1).min_duration_s == 10


@pytest.mark.parametrize(
    "broadcast", [Broadcast(1, 1, 1, 1), Broadcast(2, 0, 1, 1), Broadcast(2, 1, 1, 3)]
)
def test_forecast_is_refused_when_broadcast_is_invalid(broadcast: Broadcast) -> None:
    with pytest.raises(UsageError):
        estimate_broadcast(broadcast)
