"""Tests for finding out that a host's output is the source."""

from pathlib import Path

from gossipcache.sending.markers import MarkerSearch, plant_markers
from tests.fakes.outages import fail_calls


def test_source_is_found_to_be_the_output_when_it_cannot_be_listed(tmp_path: Path) -> None:
    source = tmp_path / "model"
    source.mkdir()
    with (
        plant_markers(tmp_path, ["model"], "token"),
        fail_calls("listdir", tmp_path),
        fail_calls("listdir", source),
    ):
        assert MarkerSearch("token", ["model"], str(tmp_path)).is_own_output("model", source)
